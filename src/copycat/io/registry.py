"""The registry of a serializer's user-defined types, and the protocols that such types implement.

A registered type is decoded as its own class, even if the reader specifies no type. Its encoding contains its id, so
all processes that share data must register the same types with the same ids.
"""

import dataclasses
import enum
from typing import TYPE_CHECKING, Any, Final, Protocol, runtime_checkable

import msgspec

from copycat.errors import DecodeError, RegistrationError, SerializationError
from copycat.io.buffer import BufferReader, BufferWriter
from copycat.io.msgpack import CORE_TYPES

if TYPE_CHECKING:
    from copycat.io.serializer import Serializer

ID_MAX: Final = 65_535
RESERVED_IDS: Final = range(128, 1024)


@runtime_checkable
class CopycatSerializable(Protocol):
    """A type that serializes and deserializes itself.

    To decode an object, the serializer calls the constructor without arguments, and then calls `read_object`.
    """

    def write_object(self, buffer: BufferWriter, serializer: "Serializer") -> None:
        """Write every field to `buffer`."""

    def read_object(self, buffer: BufferReader, serializer: "Serializer") -> None:
        """Read the fields in the order they were written."""


class TypeSerializer(Protocol):
    """Serializes and deserializes objects of a type that cannot do so itself. It must be stateless."""

    def write(self, obj: Any, writer: BufferWriter, serializer: "Serializer") -> None:
        """Write `obj` to `writer`."""

    def read(self, type: Any, reader: BufferReader, serializer: "Serializer") -> Any:
        """Create an object of the registered `type`, consuming exactly the bytes that `write` wrote."""


class Resolver(Protocol):
    """An object that registers a group of types with a serializer."""

    def resolve(self, serializer: "Serializer") -> None:
        """Register the types with `serializer`. Doing so twice is harmless."""


class Registration(msgspec.Struct, frozen=True):
    """A class that is registered with a serializer, with its id and its optional custom serializer."""

    kind: Any
    wire_id: int | str  # the id, or "module:qualified name" when it was registered without one
    serializer: TypeSerializer | None


class TypeRegistry:
    """The classes that are registered with a serializer, indexed by class and by id."""

    def __init__(self) -> None:
        self._by_type: dict[Any, Registration] = {}
        self._by_id: dict[int | str, Registration] = {}
        self._inherited: dict[Any, Registration | None] = {}

    def add(self, kind: Any, serializer: TypeSerializer | None, wire_id: int | None) -> None:
        """Register a class. If `wire_id` is None, the class is identified by its module and qualified name.

        Raises:
            RegistrationError: If the class or the id is already registered, the id is out of range, or the class cannot
                be serialized.
        """
        if not isinstance(kind, type):
            raise RegistrationError(f"{kind!r} is not a class")
        if wire_id is not None and (wire_id.__class__ is not int or not 0 <= wire_id <= ID_MAX):
            raise RegistrationError(f"id {wire_id!r} of {type_name(kind)} is not an integer from 0 to {ID_MAX}")
        if kind in CORE_TYPES:
            raise RegistrationError(f"{type_name(kind)} has an encoding of its own and cannot be registered")
        if serializer is None:
            _check_writable(kind)
        carried = f"{kind.__module__}:{kind.__qualname__}" if wire_id is None else wire_id
        if kind in self._by_type:
            raise RegistrationError(f"{type_name(kind)} is registered already, as {self._by_type[kind].wire_id!r}")
        if carried in self._by_id:
            raise RegistrationError(f"id {carried!r} is taken by {type_name(self._by_id[carried].kind)}")
        self._by_type[kind] = self._by_id[carried] = Registration(kind, carried, serializer)
        self._inherited.clear()

    def exact(self, kind: Any) -> Registration | None:
        """Return the registration of this exact class, ignoring its base classes, or None."""
        return self._by_type.get(kind)

    def writer_of(self, kind: Any) -> Registration | None:
        """Return the registration of a class, or else of its nearest base class with a custom serializer."""
        found = self._by_type.get(kind)
        if found is not None or kind in self._inherited:
            return found or self._inherited[kind]
        for ancestor in kind.__mro__[1:]:
            candidate = self._by_type.get(ancestor)
            if candidate is not None and candidate.serializer is not None:
                found = candidate
                break
        self._inherited[kind] = found
        return found

    def by_id(self, wire_id: int | str) -> Registration | None:
        """Return the registration with the id `wire_id`, or None."""
        return self._by_id.get(wire_id)

    def replace(self, other: "TypeRegistry") -> None:
        """Replace all registrations with a copy of the registrations in `other`."""
        self._by_type = dict(other._by_type)
        self._by_id = dict(other._by_id)
        self._inherited.clear()


def is_record(kind: Any) -> bool:
    """Return whether a class is a msgspec Struct or a dataclass."""
    return issubclass(kind, msgspec.Struct) or dataclasses.is_dataclass(kind)


def is_serializable(kind: Any) -> bool:
    """Return whether a class implements the `CopycatSerializable` protocol."""
    return hasattr(kind, "write_object") and hasattr(kind, "read_object")


def type_name(kind: Any) -> str:
    """Return the name of a type for use in error messages."""
    return getattr(kind, "__qualname__", None) or str(kind)


def member_name(member: Any) -> str:
    """Return the canonical name of an Enum member.

    Raises:
        SerializationError: If the member is a combination of flags.
    """
    name = member._name_
    if name is None or name not in member.__class__.__members__:
        raise SerializationError(f"{member!r} is a combination, not a member; store its value")
    return str(name)


def member_named(kind: Any, name: Any) -> Any:
    """Return the Enum member with the given canonical name.

    Raises:
        DecodeError: If the name is unknown or is an alias.
    """
    member = kind.__members__.get(name) if issubclass(kind, enum.Enum) else None
    if member is None or member._name_ != name:  # an alias would be a second encoding
        raise DecodeError(f"{type_name(kind)} has no member {name!r}")
    return member


def _check_writable(kind: Any) -> None:
    if is_serializable(kind) or issubclass(kind, enum.Enum):
        return
    if not is_record(kind):
        raise RegistrationError(
            f"{type_name(kind)} is no Enum, dataclass, Struct or CopycatSerializable: register it with a serializer"
        )
    try:
        msgspec.msgpack.Decoder(kind)
    # Fail at registration, rather than when data that was written years ago must be read.
    except Exception as error:
        raise RegistrationError(f"the fields of {type_name(kind)} cannot be decoded: {error}") from error
