"""Convert the keys, values and timeouts that Redis clients accept to those that Copycat stores.

Copycat's serializer is strict, but frameworks pass on whatever applications give them. Plug-ins import these functions
from `copycat.plugins`.
"""

import re
from collections.abc import Callable
from datetime import timedelta
from enum import Enum
from hashlib import sha256
from typing import Any, Final, NamedTuple

from copycat.errors import ConfigurationError, SerializationError
from copycat.io.keys import KEY_SIZE_BYTES_MAX
from copycat.util.clock import CENTURY_SECONDS

KEY_BYTES_MAX: Final = KEY_SIZE_BYTES_MAX - 1
"""The maximum length of a text key in UTF-8 bytes. One byte of an encoded key is used for its type tag."""

# These three define the stored form of a key. If they change, stored keys are no longer found.
_DIGEST_SEPARATOR: Final = "~sha256~"
_DIGEST_SUFFIX_BYTES: Final = len(_DIGEST_SEPARATOR) + 64
_CHARACTER_TO_ESCAPE_PATTERN: Final = re.compile("[\ud800-\udfff\ufffd]")

_ESCAPE_PATTERN: Final = re.compile("\ufffd([0-9a-f]{4})")
_TRUNCATED_ESCAPE_PATTERN: Final = re.compile("\ufffd[0-9a-f]{0,3}\\Z")
_SHORTENED_KEY_PATTERN: Final = re.compile(f"(.*){_DIGEST_SEPARATOR}([0-9a-f]{{64}})", re.DOTALL)
_SCALAR_TYPES: Final = frozenset({str, int, float, bool, bytes, type(None)})


def key_text(key: object) -> str:
    """Convert a key or name to a plain `str`, in the same way as redis-py.

    A subclass of `str`, such as Django's `SafeString` or a member of `TextChoices`, becomes its characters. A number,
    even a member of an `IntEnum`, becomes its `repr`. Bytes are decoded as UTF-8, with invalid bytes as lone
    surrogates. A member of any other enum is converted by its value.

    Raises:
        SerializationError: If the key has another type, such as None or `bool`.
    """
    if isinstance(key, str):
        return str.__str__(key)  # str(key) would be "State.PAID" for some enums, and a SafeString for a SafeString
    if isinstance(key, bytes | bytearray | memoryview):
        return bytes(key).decode(errors="surrogateescape")
    if isinstance(key, int | float) and not isinstance(key, bool):
        return repr(key)
    if isinstance(key, Enum):
        return key_text(key.value)
    raise SerializationError(
        f"a key or name cannot be of type {type(key).__name__}: convert it to str, bytes, int or float"
    )


def stored_key(key: object, limit_bytes: int = KEY_BYTES_MAX) -> str:
    """Convert an application's key or name to a string that Copycat can store as a key.

    Valid text within the size limit is returned unchanged, so converting a result again has no effect. Text that is too
    long, or has lone surrogates, is truncated to fit, and the SHA-256 digest of the whole text is appended. Call this
    on the complete key, after you have added prefixes and suffixes.

    Args:
        key: Any value that `key_text` accepts.
        limit_bytes: The maximum size of the result in UTF-8, at least 72. The default is the limit for map keys.

    Raises:
        SerializationError: If `key_text` does not accept the key.
    """
    text = key if type(key) is str else key_text(key)
    try:
        if len(text if text.isascii() else text.encode()) <= limit_bytes:
            return text
    except UnicodeEncodeError:
        pass  # it has a lone surrogate
    escaped = _CHARACTER_TO_ESCAPE_PATTERN.sub(lambda found: f"\ufffd{ord(found[0]):04x}", text[:limit_bytes])
    beginning = _TRUNCATED_ESCAPE_PATTERN.sub("", _truncate(escaped, limit_bytes - _DIGEST_SUFFIX_BYTES))
    return f"{beginning}{_DIGEST_SEPARATOR}{_digest(text)}"


class OriginalKey(NamedTuple):
    """The key that the application passed, as far as it can be recovered from its stored form."""

    text: str
    """The key, or its beginning if it was shortened."""
    is_complete: bool
    """False if the key was shortened. A pattern can then be matched only against its first 4,000 bytes or so."""


def original_key(stored: str) -> OriginalKey:
    """Reverse `stored_key` as far as possible, to list keys or to match them against a pattern.

    To read or delete the entry of a shortened key, use `stored` itself.
    """
    found = _SHORTENED_KEY_PATTERN.fullmatch(stored) if _DIGEST_SEPARATOR in stored else None
    if found is None:
        return OriginalKey(stored, True)
    text = _ESCAPE_PATTERN.sub(lambda escape: chr(int(escape[1], 16)), found[1])
    return OriginalKey(text, _digest(text) == found[2])


def stored_prefix(prefix: str) -> str:
    """Convert an application's key prefix to the prefix to search for in a map, with `keys(prefix)`.

    `stored_key` shortens long keys and escapes some characters, so the prefix is cut off before any part that may have
    been changed. The search may therefore find extra keys. Filter those out by checking `original_key`.
    """
    return _truncate(
        _CHARACTER_TO_ESCAPE_PATTERN.split(key_text(prefix), maxsplit=1)[0], KEY_BYTES_MAX - _DIGEST_SUFFIX_BYTES
    )


def _truncate(text: str, size_bytes: int) -> str:
    return text.encode()[:size_bytes].decode(errors="ignore")


def _digest(text: str) -> str:
    return sha256(text.encode(errors="surrogatepass")).hexdigest()


def plain_value(value: Any, keep: Callable[[type], bool] | None = None) -> Any:
    """Return a copy of a nested value in which subclasses of built-in types are replaced by those types.

    As in MessagePack, this applies to `str`, `int`, `float`, `bytes`, `dict`, `list` and `tuple`, also as keys of a
    dict, and a `bytearray` or `memoryview` becomes `bytes`. A member of an enum becomes its value. Any other object is
    not copied, and the serializer accepts or refuses it.

    Args:
        value: The value, which is not modified.
        keep: A predicate that returns True for a class whose instances, including those of subclasses, should be left
            unchanged with their contents. Use it for the types that an application has registered. Note that
            `serializer.is_registered` is also True for `OrderedDict` and `bytearray`, which every serializer registers.

    Raises:
        SerializationError: If the value is nested too deeply, or contains itself.
    """
    try:
        return _to_builtin_types(value, keep)
    except RecursionError:
        raise SerializationError("the value is nested too deeply, or contains itself") from None


def _to_builtin_types(value: Any, keep: Callable[[type], bool] | None) -> Any:
    cls = type(value)
    if cls in _SCALAR_TYPES:
        return value
    if keep is not None and cls is not dict and cls is not list and any(map(keep, cls.__mro__)):
        return value
    if isinstance(value, dict):
        return {_to_builtin_types(key, keep): _to_builtin_types(each, keep) for key, each in value.items()}
    if isinstance(value, list):
        return [_to_builtin_types(each, keep) for each in value]
    if isinstance(value, tuple):
        return tuple(_to_builtin_types(each, keep) for each in value)
    if isinstance(value, str):
        return str.__str__(value)
    if isinstance(value, int):
        return int.__int__(value)
    if isinstance(value, float):
        return float.__float__(value)
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(memoryview(value))
    if isinstance(value, Enum):
        return _to_builtin_types(value.value, keep)
    return value


def stored_ttl(timeout: Any) -> float:
    """Convert a timeout to seconds, clamped between 0 and 100 years, which is the longest `ttl` that resources accept.

    A negative timeout becomes 0. Resources do not accept a `ttl` of 0, so the caller must then remove the entry, or not
    write it.

    Args:
        timeout: A `timedelta`, or seconds as anything that `float` accepts. The caller must handle None itself.

    Raises:
        ConfigurationError: If the timeout is not a number.
    """
    try:
        seconds = timeout.total_seconds() if isinstance(timeout, timedelta) else float(timeout)
    except OverflowError:  # an int beyond the range of float
        seconds = CENTURY_SECONDS if timeout > 0 else 0.0
    except TypeError, ValueError:
        seconds = float("nan")
    if seconds != seconds:
        raise ConfigurationError(f"a timeout is a number of seconds or a timedelta, not {timeout!r}")
    return max(0.0, min(seconds, float(CENTURY_SECONDS)))
