"""Decides whether a key on the command line, such as `7`, is text or JSON.

The servers do not know the key type that programs use for a resource. Without `--key-json`, a command therefore infers
the type from the existing keys, and tells the user when it had to guess. It writes no key of a type that the resource
does not have yet, because a single such key makes every listing of a typed handle fail.
"""

import json
import shlex
from asyncio import Future
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final
from uuid import UUID

import msgspec

from copycat.adapters.base import CliArguments, MissingEntryError, format_inline_value, parse_json_or_text
from copycat.adapters.json_form import key_from_json, key_to_json
from copycat.collections.watching import KeyPage, paginate
from copycat.errors import CopycatError, DecodeError, SerializationError
from copycat.util.typedefs import JsonValue

QueryKeys = Callable[[bytes, bytes], Future[KeyPage]]
"""Queries a page of a resource's encoded keys, given their prefix and the last key of the previous page."""

# The first byte of an encoded key is the tag of its type.
_TEXT_TAG: Final = b"s"
_UUID_TAG: Final = b"u"
_BOOL_TAGS: Final = (b"f", b"t")


async def parse_key_argument(
    arguments: CliArguments, text: str, query_keys: QueryKeys, *, reports_guess: bool = False
) -> JsonValue:
    """Convert a key from the command line to the type that the user most likely intended.

    A quoted JSON string is unquoted. Text such as `42` or a UUID could also mean a string, so the resource's first
    existing key decides: the text is converted only if that key exists and is not a string.

    Args:
        text: The key as the user typed it.
        reports_guess: Whether to tell the user if no key exists to decide.
    """
    if _names_its_type(arguments, text):
        return parse_key_alone(text, is_key_json=arguments.is_key_json)
    parsed: JsonValue = parse_json_or_text(text)
    uuid = _parse_uuid(text)
    if parsed == text and (uuid is None or not arguments.may_read):
        return text
    first = await _find_first_key(query_keys)
    if first is None and reports_guess:
        report_guess(arguments, text)
    if first is None or first.startswith(_TEXT_TAG):
        return text
    return uuid if uuid is not None and first.startswith(_UUID_TAG) else parsed


async def parse_key_to_write(arguments: CliArguments, text: str, query_keys: QueryKeys) -> JsonValue:
    """Convert a key as `parse_key_argument` does, and check its type unless the user has chosen it."""
    key = await parse_key_argument(arguments, text, query_keys, reports_guess=True)
    if arguments.may_read and not _names_its_type(arguments, text):
        await require_known_key_type(arguments, text, key, query_keys)
    return key


async def require_known_key_type(arguments: CliArguments, text: str, key: JsonValue, query_keys: QueryKeys) -> bool:
    """Check that the resource has a key of the same type as `key`, and return False if it has no key to compare.

    Raises:
        SerializationError: If all existing keys have other types.
    """
    tag = key_from_json(key)[:1]
    for each in _BOOL_TAGS if tag in _BOOL_TAGS else (tag,):
        if await _find_first_key(query_keys, each) is not None:
            return True
    first = await _find_first_key(query_keys)
    if first is None or first.startswith(tag):  # another process may have written since the query above
        return first is not None
    raise SerializationError(
        f"{format_inline_value(text)} has another type than the keys of {arguments.path!r}, so its programs could not "
        f"read it, and nothing was written. Pass --key-json, and write the key like {_quote_json(key_to_json(first))}; "
        f"to add a key of another type all the same, like {_quote_json(key)}"
    )


def report_guess(arguments: CliArguments, text: str) -> None:
    """Tell the user that `text` was read as a string, if it could also mean a key of another type."""
    if is_ambiguous(text):
        arguments.notify(f"{arguments.path!r} is empty, so {describe_choice(text, text)}")
    elif (uuid := _parse_uuid(text)) is not None and str(UUID(text)) == text.lower():  # a bare digest is no guess
        arguments.notify(
            f"{arguments.path!r} is empty, so {text} was read as text: for a UUID, write {_quote_json(uuid)} --key-json"
        )


def _names_its_type(arguments: CliArguments, text: str) -> bool:
    """Return whether the user has chosen the key's type, with --key-json or with the quotes of a JSON string."""
    parsed = parse_json_or_text(text)
    return arguments.is_key_json or (isinstance(parsed, str) and parsed != text)


async def _find_first_key(query_keys: QueryKeys, tag: bytes = b"") -> bytes | None:
    return await anext(paginate(partial(query_keys, tag), lambda page: page[:1]), None)


def _parse_uuid(text: str) -> JsonValue:
    with suppress(ValueError):
        return {"$uuid": str(UUID(text))}
    return None


def _quote_json(key: JsonValue) -> str:
    return shlex.quote(json.dumps(key))


def parse_key_alone(text: str, *, is_key_json: bool) -> JsonValue:
    """Return the key that `text` means if no existing key shows another type."""
    if is_key_json:
        return parse_json_key(text)
    return unquoted if isinstance(unquoted := parse_json_or_text(text), str) else text


def parse_json_key(text: str) -> JsonValue:
    """Parse a key in the notation of an export, and return its canonical form. Raise CopycatError if it is invalid."""
    try:
        parsed = msgspec.json.decode(text)
    except msgspec.DecodeError, UnicodeEncodeError:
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
    return f"{shown} was read as JSON: for text, write {_quote_json(text)}"


def missing_key_error(arguments: CliArguments, key: JsonValue, noun: str = "key") -> MissingEntryError:
    """Return the error for a key that does not exist, with a hint if the user may have meant a key of another type."""
    message = f"{arguments.path!r} has no {noun} {format_inline_value(key)}"
    if arguments.key is not None and not arguments.is_key_json and is_ambiguous(arguments.key):
        message += f" ({describe_choice(arguments.key, key)})"
    return MissingEntryError(message)
