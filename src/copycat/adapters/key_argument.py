"""Decides whether a key on the command line, such as `7`, is text or JSON.

The servers do not know the key type that programs use for a resource. Without `--key-json`, a command therefore infers
the type from an existing key, and tells the user when it had to guess.
"""

import json
import shlex
from collections.abc import AsyncIterator

import msgspec

from copycat.adapters.base import CliArguments, MissingEntryError, format_inline_value, parse_json_or_text
from copycat.adapters.json_form import key_from_json, key_to_json
from copycat.errors import CopycatError, DecodeError
from copycat.util.typedefs import JsonValue


async def parse_key_argument(
    arguments: CliArguments, text: str, keys: AsyncIterator[JsonValue], *, reports_guess: bool = False
) -> JsonValue:
    """Convert a key from the command line to the type that the user most likely intended.

    A quoted JSON string is unquoted. Text such as `42` could mean a string or a number, so the resource's first
    existing key decides: the text is parsed as JSON only if that key exists and is not a string.

    Args:
        text: The key as the user typed it.
        keys: The resource's existing keys.
        reports_guess: Whether to tell the user if no key exists to decide.
    """
    if arguments.is_key_json:
        return parse_json_key(text)
    parsed: JsonValue = parse_json_or_text(text)
    if isinstance(parsed, str):
        return parsed
    first = await anext(keys, None)
    if first is None and reports_guess and is_ambiguous(text):
        arguments.notify(f"{arguments.path!r} is empty, so {describe_choice(text, text)}")
    return text if first is None or isinstance(first, str) else parsed


def parse_key_alone(text: str, *, is_key_json: bool) -> JsonValue:
    """Return the key that `text` means if no existing key shows another type."""
    if is_key_json:
        return parse_json_key(text)
    return unquoted if isinstance(unquoted := parse_json_or_text(text), str) else text


def parse_json_key(text: str) -> JsonValue:
    """Parse a key in the notation of an export, and return its canonical form. Raise CopycatError if it is invalid."""
    try:
        parsed = msgspec.json.decode(text)
    except (msgspec.DecodeError, UnicodeEncodeError):
        raise DecodeError(f"the key {text!r} is not JSON: for text, leave --key-json out") from None
    return key_to_json(key_from_json(parsed))


def is_ambiguous(text: str) -> bool:
    """Return whether `text` is also the JSON of a key that is not a string."""
    try:
        return not isinstance(parse_json_key(text), str)
    except CopycatError:
        return False


def describe_choice(text: str, key: JsonValue) -> str:
    """Say that the ambiguous argument `text` was read as `key`, and how to ask for its other meaning."""
    shown = format_inline_value(text)
    if isinstance(key, str):
        return f"{shown} was read as text: for a number or another type, add --key-json"
    return f"{shown} was read as JSON: for text, write {shlex.quote(json.dumps(text))}"


def missing_key_error(arguments: CliArguments, key: JsonValue, noun: str = "key") -> MissingEntryError:
    """Return the error for a key that does not exist, with a hint if the user may have meant a key of another type."""
    message = f"{arguments.path!r} has no {noun} {format_inline_value(key)}"
    if arguments.key is not None and not arguments.is_key_json and is_ambiguous(arguments.key):
        message += f" ({describe_choice(arguments.key, key)})"
    return MissingEntryError(message)
