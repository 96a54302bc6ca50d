"""The records that the layers exchange to check an edited state machine class. See `copycat.resource.checks.edits`."""

from collections.abc import Callable
from enum import Enum, auto
from typing import Final, TypeAlias
from zlib import crc32

from msgspec import Struct

from copycat.util.typedefs import TypeHint

ACCEPT_EDITS_ENV_VAR: Final = "COPYCAT_ACCEPT_EDITS"
REPEAT_EDITED_ENV_VAR: Final = "COPYCAT_REPEAT_EDITED"

ROLLBACK_ADVICE: Final = (
    "To go back to an earlier release, first take the calling programs back. Then start this member with the later "
    "release, let it catch up, shut it down gracefully, and start the earlier release"
)
"""How to get past logged calls that only a later release can apply. The snapshot of the shutdown covers them."""

PICKLE_PART: Final = "$pickle"
"""The part of a snapshot that holds the pickled attributes of a class with `pickle=True`."""

CODE_SUFFIX: Final = " (code)"
"""The end of the type name under which the log records the digests of a class's methods."""

HAS_PEERS: Final = "peers"
"""The fact that other members or processes may still log calls with the earlier class."""

CALL: Final = "call "
"""The prefix of the evidence that the log holds calls of a command, as in "call deposit"."""

DroppedValues: TypeAlias = dict[str, set[str]]
"""The digests of some stored values that a class does not read, by facts such as "field Order.refund"."""


class Effect(Enum):
    """What an edit does to the data that it affects."""

    MISREAD = auto()
    """The data gets another meaning."""

    LOST_FIELD = auto()
    """A field is dropped, and `__renamed__` does not declare that."""

    UNREADABLE = auto()
    """Reading the data fails, with advice of its own."""

    SUSPECTED = auto()
    """Pickled data may get another meaning, but the edit may also be harmless. No stored value is dropped."""

    INTENDED = auto()
    """The data is dropped or changed, presumably on purpose."""


class Finding(Struct, kw_only=True, frozen=True):
    """A difference between a class and a schema.

    Attributes:
        text: What happens, and what to write instead.
        evidence: The facts of which any one shows that data is affected. None means that the schema alone shows it.
            A fact is HAS_PEERS, "call COMMAND", "attribute NAME", "class NAME", "member ENUM.NAME", "tag NAME" for a
            class whose objects are stored with its name, "field CLASS.NAME" for a record's field or attribute that
            holds another value than its default, or "not ANNOTATION" for a container that does not fit.
    """

    effect: Effect
    text: str
    evidence: frozenset[str] | None = None

    @property
    def calls(self) -> set[str]:
        """The names of the commands in `evidence`. A logged call of any of them confirms this finding."""
        return {each.removeprefix(CALL) for each in self.evidence or () if each.startswith(CALL)}


class InitialValue(Struct, kw_only=True, frozen=True):
    """What an attribute holds in a new resource, whether the class body or `__init__` assigns it.

    Attributes:
        kind: The name of its class, or "record" or "member of an Enum".
        text: The start of a scalar's text, for messages. It is empty for other values.
        digest: What state checks hash for the value.
    """

    kind: str
    text: str
    digest: bytes


class Declarations(Struct, kw_only=True, frozen=True, eq=False):
    """The parts of a state machine's class on which its data and its clients depend, by stored name.

    Attributes:
        version: The latest version of the class.
        streams: The attributes that are event streams.
        commands: The parameters of each command. The names of `*args` and `**kwargs` include the stars.
        arguments_min: How many arguments a call of each command must have.
        queries: The parameters of each query.
        results: The result of each command and query.
        methods: The parameters of each method that a timer could call.
        required: How many parameters without a default each of these methods has.
        pickles: Whether the class has `pickle=True`.
        has_varying_default: Returns whether the source gives a record's field another value in each process.
    """

    cls: type
    attributes: dict[str, TypeHint]
    version: int = 1
    streams: list[str] = []
    defaults: dict[str, InitialValue] = {}
    commands: dict[str, dict[str, TypeHint]] = {}
    arguments_min: dict[str, int] = {}
    queries: dict[str, dict[str, TypeHint]] = {}
    results: dict[str, TypeHint] = {}
    methods: dict[str, dict[str, TypeHint]] = {}
    required: dict[str, int] = {}
    pickles: bool = False
    has_varying_default: Callable[[type, str], bool] | None = None


class Omissions:
    """What the hashed form of a resource leaves out. It counts only after an edit: see `raft.machine.lineages`.

    Attributes:
        has_skipped_data: Whether the form lacks data that cannot be compared at all, such as a plain object.
        checksum: Covers the details that the form ignores, such as the classes of records. It does not depend on their
            order, because each process iterates over a set in its own order.
    """

    __slots__ = ("checksum", "has_skipped_data")

    def __init__(self, *, has_skipped_data: bool = False) -> None:
        self.has_skipped_data = has_skipped_data
        self.checksum = 0

    def add(self, detail: bytes, count: int = 1) -> None:
        """Add `count` occurrences of a detail to the checksum."""
        self.checksum = (self.checksum + count * crc32(detail)) & 0xFFFF_FFFF
