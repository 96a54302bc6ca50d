"""The interface to the serializer, for the packages that must not import it."""

from collections.abc import Callable, Generator, Iterator
from typing import (
    Any,
    Protocol,
)

from copycat.raft.protocol.exact import ExactCodec
from copycat.util.typedefs import Decoder, Encoder, TypeHint


class ValueCodec(Protocol):
    """The methods of `Serializer` that are needed for user-defined operations and for state machine snapshots.

    The codec is injected because the `raft` package must not import the serializer.
    """

    _is_exact: Callable[[], bool]
    """Returns whether the rules of `Level.EXACT_STATE` apply."""

    _may_have_lost_zone: Callable[[], bool]
    """Returns False if the latest value that the caller has encoded certainly has no zone that needs its name."""

    def _at_level(
        self, allows_models: Callable[[], bool], is_exact: Callable[[], bool], renames: Callable[[], bool], /
    ) -> "ValueCodec":
        """Return a codec whose rules depend on the active feature levels.

        The three functions return whether MODELS_IN_MACHINES, EXACT_STATE and PLAIN_RESULTS are active, respectively.
        """

    def _exact(self, hints: tuple[TypeHint, ...], modules: tuple[str, ...] = (), /) -> ExactCodec:
        """Return the exact encoding for the classes in some annotations and modules."""

    def _convert(self, value: Any, kind: TypeHint, data: bytes, /) -> Any:
        """Convert `value`, which is the result of `decode_value(data, Any)`, to `kind`."""

    def _tuple_length(self, data: bytes, /) -> int:
        """Return the length of an encoded tuple without decoding it, or -1 for other data."""

    def encode_value(self, value: Any) -> bytes: ...

    def decode_value(self, data: bytes, kind: TypeHint, /) -> Any: ...

    def value_encoder(self, kind: TypeHint, /) -> Encoder:
        """Return a version of `encode_value` specialized for values of type `kind`."""

    def value_decoder(self, kind: TypeHint, /) -> Decoder:
        """Return a version of `decode_value` specialized for values of type `kind`."""

    def encode_row(self, row: tuple[bool | int | str | bytes | None, ...], /) -> bytes:
        """Encode a tuple that contains only None, bool, int, str and bytes values, as `encode_value` would."""

    def row_decoder(self, kind: TypeHint, otherwise: Decoder, /) -> Decoder:
        """Return a function that decodes the output of `encode_row` as the tuple type `kind`.

        The function falls back to `otherwise` for data that does not match.
        """

    def decode_key(self, data: bytes, kind: TypeHint, /) -> Any: ...

    def _encode_result(self, value: Any, /) -> bytes:
        """Encode a result like `encode_value`. A value that is far too large is rejected without being encoded."""

    def _encode_plain_within(self, value: Any, size_max: int, is_depth_limited: bool, /) -> bytes | int:
        """Encode a value of MessagePack's native types, or return only its encoded size if that exceeds `size_max`.

        Raises:
            SerializationError: If `is_depth_limited` is true and the value is nested too deeply for some Python
                versions to decode.
        """

    def encode_by_type(self, value: Any, kind: TypeHint, /) -> bytes | None:
        """Encode a value that contains unregistered Enums, using the type annotation `kind` to identify them.

        This is a fallback for `encode_value`, which refuses Enums that are not registered with the serializer.

        Returns:
            The encoded value, or None if the annotation does not name the value's Enum classes.
        """

    def encode_state(self, value: Any) -> bytes:
        """Encode a value for a snapshot. It may have any size, and may be None.

        Raises:
            SerializationError: If the value cannot be encoded.
        """

    def encode_attribute(self, value: Any, *, to_compare: bool = False) -> Generator[None, None, bytes]:
        """Incrementally encode a state machine's attribute, which will be decoded according to its annotation.

        The encoding is that of `encode_state`, or of `encode_comparable` if `to_compare` is true. The value must not
        change until the generator finishes.
        """

    def copy_attribute(self, value: Any, /) -> Generator[None, None, Iterator[bytes]]:
        """Copy a state machine's attribute in small steps, so that the copy can be encoded later.

        Returns:
            An iterator that encodes the copy piece by piece. Some pieces are already encoded during the copying. Joined
            together, the pieces equal the result of `encode_attribute`.
        """

    def encode_comparable(self, value: Any) -> bytes:
        """Encode a value for comparing the states of members. The result is never decoded.

        The encoding is that of `encode_state`, except that a field of an object is omitted if it has its default value.
        """

    def encode_lasting(self, value: Any, kind: TypeHint, /) -> bytes:
        """Encode a value that will be stored and later decoded as type `kind`.

        A field of an object is omitted if it has its default value.
        """

    def decode_state(self, data: bytes, kind: TypeHint = Any, /) -> Any:
        """Decode the output of `encode_state` as type `kind`.

        Raises:
            DecodeError: If the data is malformed or does not match the type.
        """
