"""Restores the attributes that the exact encoding does not store exactly, to see whether a snapshot loses data.

A hook such as `__post_init__` may rebuild what the writer omits, so only a restore can tell. A restore and a comparison
take ten times as long as a capture, and commands must not wait for them. The trial therefore runs while the snapshot is
written. Each step encodes, restores and compares one *slice* of the live objects, and commands run between the steps.
Whatever does not fit into a slice is cut, and tried in later slices.

A cut must never fail a snapshot. If the hooks of objects outside a slice could explain a difference, one restore of the
whole state decides.

Source: docs/decisions/0025-the-exact-encoding.md.
"""

from collections import ChainMap, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice
from types import FunctionType
from typing import Any, Final, NamedTuple

from copycat.errors import SerializationError
from copycat.io.comparison import Difference, Mismatch, differences, outline_of_function
from copycat.io.exact.objects import (
    MAPPINGS,
    SEQUENCES,
    RecordClass,
    contents_of,
    has_fields,
    has_identity,
    record_class,
)
from copycat.io.exact.reader import ExactReader, Strictness, describe_attribute
from copycat.io.exact.shapes import ANY, SHARED_PART, KnownClasses, Shape, shape_of
from copycat.io.exact.writer import Attribute, Capture, CopyFactory, ExactWriter
from copycat.io.values import ValueEncoding
from copycat.util import loss_rules
from copycat.util.loss_rules import FindHookEffect, HookEffect
from copycat.util.typedefs import TypeHint

SLICE_OBJECTS: Final = 200  # records and items of containers; about 5 ms
RECORD_OBJECTS_MAX: Final = 2000  # in a record with hooks, which may read all of its contents
CUT_ITEMS: Final = 8  # what a slice keeps of a container that is too large, and of a chain of shared records

_MISMATCHES_WITHOUT_LOSS: Final = (Mismatch.TIME_ZONE, Mismatch.ADDED_ATTRIBUTE, Mismatch.SHARING)

_Attributes = Sequence[tuple[str, Any, TypeHint]]
_Place = tuple[tuple[type, str], ...]
"""The class and the name of each attribute that is not a field, on the path to a difference."""


class _Loss(NamedTuple):
    place: _Place
    text: str
    evidence: str = ""  # the sentence of `text` that names what differs


class _Column(NamedTuple):
    """Values that remain to be tried, and whether a record with hooks contains them."""

    values: list[Any]
    shape: Shape
    is_below_hooks: bool


class _Progress(NamedTuple):
    """The objects that need not be handled again, however they are reached, by id."""

    cut: dict[int, object]  # their contents are in a column
    compared: dict[int, object]  # only large containers, and the records of a state that has shared objects


class TrialRestore:
    """Implements `copycat.raft.protocol.exact.LossGuard` for one state machine.

    Args:
        machine: The class of the state machine.
        with_advice: Completes the report of a loss.
    """

    def __init__(
        self,
        encoding: ValueEncoding,
        classes: KnownClasses,
        machine: Any,
        factories: Mapping[str, Any],
        with_advice: Callable[[str], str],
        find_effect: FindHookEffect,
    ) -> None:
        self.starts_at_once = True
        self._encoding = encoding
        self._classes = classes
        self._machine = machine
        self._factories = factories
        self._with_advice = with_advice
        self._find_effect = find_effect
        self._omitted_columns: set[tuple[type, str, type]] = set()  # what each slice omits, even if it can be stored
        self._lossy_attribute = ""  # of the latest trial
        self._shared_ids: set[int] = set()  # an outdated id only causes a needless reference
        self._proven_places: set[_Place] = set()

    def start(self, attributes: _Attributes, writer: ExactWriter, pieces: dict[str, Iterator[bytes]]) -> None:
        """Start the trial of the attributes that `writer` has just captured, and add its other steps to `pieces`."""
        self._lossy_attribute = ""
        doubtful = [Attribute(*each) for each in attributes if each[0] in self._doubts_of(writer)]
        self._shared_ids = (writer.shared_ids or set()) if doubtful else set()
        trials = [self._try_attribute(each, attributes) for each in doubtful]
        for attribute, steps in zip(doubtful, trials, strict=True):
            if attribute.name in writer.drops:
                raise self._failure(attribute, writer.drops[attribute.name])
            if self.starts_at_once:
                next(steps)
        if doubtful:  # each step becomes an empty piece, so that commands can run between the steps
            pieces[doubtful[0].name] = chain((b"" for _ in chain(*trials)), pieces[doubtful[0].name])

    def _doubts_of(self, writer: ExactWriter) -> dict[str, str]:
        return writer.guesses | writer.doubts if self._machine._pickles else writer.doubts

    def repeat_failed_trial(self, attributes: _Attributes) -> Iterator[None]:
        for each in attributes:
            if each[0] == self._lossy_attribute:
                yield from self._try_attribute(Attribute(*each), attributes)

    def _try_attribute(self, attribute: Attribute, attributes: _Attributes) -> Iterator[None]:
        """Try one slice of an attribute in each step, and raise LossySnapshotError for the first proven loss."""
        # This is a breadth-first search. A slice takes some values from the first column in the queue, and its writer
        # appends a column for each container or record that it has cut.
        progress = _Progress({}, {})
        columns = deque([_Column([attribute.value], shape_of(attribute.hint), is_below_hooks=False)])
        while columns:
            column = columns.popleft()
            left = (each for each in column.values if id(each) not in progress.compared)
            count = 1  # the size of the values is not known yet
            while values := [*islice(left, count)]:
                writer = _SliceWriter(self, progress, is_below_hooks=column.is_below_hooks)
                hint: Any = list[column.shape.hint]  # type: ignore[name-defined]  # built at run time
                loss = self._find_loss([Attribute(attribute.name, values, hint)], attribute.name, writer)
                if writer.drops:
                    raise self._failure(attribute, writer.drops[attribute.name])
                if loss is not None:
                    self._fail_unless_refuted(loss, attribute, attributes, writer)
                    yield
                    return  # the whole attribute was restored without a loss
                progress.cut.update(writer.progress.cut)
                progress.compared.update(writer.progress.compared)
                columns += writer.cut_columns
                # The next slice aims at half of the limit, so that larger values are seldom cut.
                fitting = count * SLICE_OBJECTS // (2 * writer.object_count)
                # Shared records may fill a slice however few values it has.
                count = max(fitting, CUT_ITEMS if writer.link_count else 1)
                yield

    def _fail_unless_refuted(
        self, loss: _Loss, attribute: Attribute, attributes: _Attributes, writer: "_SliceWriter"
    ) -> None:
        """Raise LossySnapshotError, unless a restore of the whole state loses nothing of the attribute."""
        other_hooks_may_matter = writer.hides_objects_from_hooks or bool(self._shared_ids)
        if other_hooks_may_matter and loss.place not in self._proven_places:
            # This restore pauses commands, so each place is proven only once.
            whole = [Attribute(*each) for each in attributes] if self._shared_ids else [attribute]
            whole_writer = ExactWriter(self._encoding, self._classes, self._factories, keeps_identity=True)
            if (proven := self._find_loss(whole, attribute.name, whole_writer)) is None:
                return
            loss = proven
            self._proven_places.add(loss.place)
        raise self._failure(attribute, loss.text, loss.evidence)

    def _find_loss(self, attributes: list[Attribute], name: str, writer: ExactWriter) -> _Loss | None:
        """Restore the attributes in one step, and return the first loss of data in the attribute `name`."""
        try:
            parts = writer.encode_parts(attributes)
            if name not in self._doubts_of(writer):
                return None
            # A possible loss of data is worth a counter that advances, but a guess about a function is not. And a copy
            # must never replace a record in an index, because later commands would then change that copy.
            effect_max = HookEffect.CHANGES_GLOBAL if name in writer.doubts else HookEffect.NONE
            copy = self._restore(attributes, parts, effect_max)[name]
            original = next(each.value for each in attributes if each.name == name)
            differing = differences(original, copy, with_closures=self._machine._pickles, with_hidden_contents=True)
            found = [*filter(self._is_loss, differing)]
        except _SkippedHookError:
            return None
        except Exception as error:  # users' hooks and their `__eq__` may raise anything
            return _Loss((), f"{writer.doubts.get(name, 'it has changed')}. A trial restore has failed: {error!r}")
        if isinstance(writer, _SliceWriter):
            found = [*writer.discount_cuts(found)]
        return _describe_loss(found[0], writer, self._doubts_of(writer)[name]) if found else None

    def _is_loss(self, found: Difference) -> bool:
        return _loses_data(found, self._machine)

    def _restore(self, attributes: list[Attribute], parts: dict[str, bytes], effect_max: HookEffect) -> dict[str, Any]:
        reader = _TrialReader(
            self._encoding,
            self._classes,
            Strictness.STATE,
            is_exact=True,
            factories=self._factories,
            shared=parts.get(SHARED_PART),
        )
        reader.may_run_hooks = lambda cls: self._find_effect(cls) <= effect_max
        values = {name: reader.read(parts[name], shape_of(hint)) for name, _, hint in attributes}
        reader.finish()
        return values

    def _failure(self, attribute: Attribute, loss: str, evidence: str = "") -> loss_rules.LossySnapshotError:
        self._lossy_attribute = attribute.name
        where = describe_attribute(self._machine.__name__, attribute.name, attribute.hint)
        problem = self._with_advice(f"{where} is not restored exactly: {loss}")
        if evidence not in problem:  # pickling may have failed for another object than the one that would be lost
            problem += f". {evidence}"
        return loss_rules.proven_loss(problem)


class _SkippedHookError(Exception):
    """A trial has met a record whose hooks it must not run."""


class _TrialReader(ExactReader):
    may_run_hooks: Callable[[type], bool]

    def _fill_record(self, record: Any, kind: RecordClass, form: dict[str, Any], shape: Shape) -> None:
        if kind.hooks and not self.may_run_hooks(kind.cls):
            raise _SkippedHookError
        super()._fill_record(record, kind, form, shape)

    def _on_refusal(self, record: Any, refusal: Exception) -> None:
        """Ignore a hook's exception, which a shortened container may cause. The comparison finds any loss."""


class _SliceWriter(ExactWriter):
    """Writes a list of values up to a limited size. It shortens further containers, and writes further records as None.

    Args:
        earlier: The progress of the earlier slices.

    Attributes:
        cut_columns: What later slices must try.
        hides_objects_from_hooks: Whether a cut separates a record with hooks from some of its contents.
    """

    def __init__(self, trial: TrialRestore, earlier: _Progress, *, is_below_hooks: bool) -> None:
        super().__init__(trial._encoding, trial._classes, trial._factories, keeps_identity=True)
        self.shared_ids = trial._shared_ids  # a search would go through the whole state
        self.progress = _Progress({}, {})
        self.cut_columns: list[_Column] = []
        self.object_count = 0
        self.hides_objects_from_hooks = self._is_below_hooks = is_below_hooks
        self.link_count = 0
        self._earlier = earlier
        self._omitted_by_snapshot = trial._omitted_columns
        self._is_in_hooked_record = False

    def discount_cuts(self, found: Iterable[Difference]) -> Iterator[Difference]:
        """Skip the differences that shortening the slice has caused, and queue the uncompared values for later."""
        for each in found:
            is_stored_container = type(each.original) in (*MAPPINGS, *SEQUENCES) and not _place_of(each)
            if is_stored_container and self.progress.cut:
                self.progress.compared.clear()
                if self._cut(each.original):  # a set or a dict, some of whose keys have become None
                    self.cut_columns.append(_Column([*contents_of([each.original])], ANY, is_below_hooks=True))
            elif id(each.original) not in self.progress.cut:
                yield each

    def _has_room(self, count: int) -> bool:
        return self.object_count + count <= (RECORD_OBJECTS_MAX if self._is_in_hooked_record else SLICE_OBJECTS)

    def _capture_class(self, column: list[Any], cls: Any, shape: Shape, depth: int) -> Capture:
        # The values of the slice, at depth 1, are never cut, so that the trial ends.
        if depth > 1 and has_fields(cls) and has_identity(cls):
            new_ids = {*map(id, column)}.difference(self._numbers)
            is_link = not new_ids.isdisjoint(self.shared_ids or ())  # it may lead to the whole state
            self.link_count += is_link
            if (is_link and self.link_count > CUT_ITEMS) or (new_ids and not self._has_room(len(self._uncaptured))):
                self._postpone([*filter(self._cut, column)], shape)
                return [None] * len(column)
        return (yield from super()._capture_class(column, cls, shape, depth))

    def _capture_records(self, column: list[Any], kind: RecordClass, shape: Shape, depth: int) -> Capture:
        self.object_count += len(column)
        if self.shared_ids:
            self.progress.compared.update(zip(map(id, column), column, strict=True))
        was_in_hooked_record = self._is_in_hooked_record
        self._is_in_hooked_record |= bool(kind.hooks)
        try:
            return (yield from super()._capture_records(column, kind, shape, depth))
        finally:
            self._is_in_hooked_record = was_in_hooked_record

    def _capture_other_attribute(self, values: list[Any], kind: RecordClass, name: str, depth: int) -> Capture:
        # One list of functions makes the snapshot omit the lists of the neighbouring records, too, even the empty ones.
        if (kind.cls, name, type(values[0])) in self._omitted_by_snapshot:
            raise SerializationError("it cannot be stored for another record")
        return super()._capture_other_attribute(values, kind, name, depth)

    def _capture_contents(self, column: list[Any], cls: Any, shape: Shape, depth: int) -> Capture:
        if depth == 0:
            self.object_count += len(column[0])
        elif (cls in MAPPINGS or cls in SEQUENCES) and cls is not ChainMap:  # the maps of a ChainMap are cut instead
            column = [self._shorten(each, shape) for each in column]
        return super()._capture_contents(column, cls, shape, depth)

    def _shorten(self, container: Any, shape: Shape) -> Any:
        """Return a container itself if it fits into the slice, and otherwise its first items."""
        cls: Any = type(container)
        shapes = shape.items(cls)
        is_large = len(container) > SLICE_OBJECTS
        fits = self._has_room(len(container)) and not (is_large and id(container) in self._earlier.compared)
        has_fixed_items = (cls is tuple and len(shapes) > 1) or (cls is dict and shape.fields(dict))
        if fits or has_fixed_items or len(container) <= CUT_ITEMS:
            self.object_count += len(container)
            if is_large:
                self.progress.compared[id(container)] = container
            return container
        self.object_count += CUT_ITEMS
        if self._cut(container):
            self._postpone(container, shapes[0])
            self._postpone(container.values() if cls in MAPPINGS else (), shapes[-1])
        if cls not in MAPPINGS:
            items = islice(container, CUT_ITEMS)
            return deque(items, container.maxlen) if cls is deque else cls(items)
        entries = dict(islice(container.items(), CUT_ITEMS))
        return defaultdict(container.default_factory, entries) if cls is defaultdict else cls(entries)

    def _cut(self, value: object) -> bool:
        """Record that this slice omits contents of `value`. Return True if the caller must still queue them."""
        self.hides_objects_from_hooks |= self._is_in_hooked_record
        is_new = id(value) not in self.progress.cut and id(value) not in self._earlier.cut
        self.progress.cut[id(value)] = value
        return is_new

    def _postpone(self, values: Iterable[Any], shape: Shape) -> None:
        column = [*values]
        if not ANY.plain_classes.issuperset(map(type, column)):
            self.cut_columns.append(_Column(column, shape, self._is_below_hooks or self._is_in_hooked_record))


def _loses_data(found: Difference, machine: Any) -> bool:
    """Return whether a difference between the state and its restored copy is a reason to keep the log."""
    if found.change in _MISMATCHES_WITHOUT_LOSS or isinstance(found.copy, CopyFactory):
        return False
    if found.change is Mismatch.CLASS and loss_rules.equals_its_copy(found.original, found.copy):
        # A SortedDict also equals a dict, but a dict does not stay sorted.
        is_special_container = found.original.__hash__ is None and type(found.original) not in (*MAPPINGS, *SEQUENCES)
        return bool(machine._pickles) and is_special_container
    if loss_rules.is_decimal_bookkeeping(found.original):
        return False
    if not (place := _place_of(found)):
        return found.change is not Mismatch.HIDDEN  # a field is stored, so that object has a serializer of its own
    if found.change is Mismatch.HIDDEN and loss_rules.is_stateless(found.original):
        return False
    if any(has_fields(cls) and name in record_class(cls).cached_hash_names for cls, name in place):
        return False
    # The owners count, too, because the attributes of a `threading` object belong to the threads of one process.
    if any(map(loss_rules.is_disposable, (type(found.original), *(cls for cls, _ in place[1:])))):
        return False
    return not _is_same_function_defined_twice(found.original, found.copy)


def _is_same_function_defined_twice(first: object, second: object) -> bool:
    """Return whether two functions have the same code, and capture the same immutable values.

    For example, `__post_init__` and a setter may each contain a copy of one lambda.
    """
    if not (isinstance(first, FunctionType) and isinstance(second, FunctionType)):
        return False
    outlines = []
    for function in (first, second):
        _code, module, _name, *variables = outline_of_function(function)
        outlines.append([function.__code__.replace(co_firstlineno=1, co_linetable=b""), module, variables])
    return outlines[0] == outlines[1]


def _place_of(found: Difference) -> _Place:
    place = []
    for cls, name in found.attributes:
        is_field = has_fields(cls) and name in record_class(cls).stored_names
        if not is_field:
            place.append((cls, name))
    return tuple(place)


def _describe_loss(found: Difference, writer: ExactWriter, doubt: str) -> _Loss:
    """Describe a loss by the attribute that differs. The writer's first report may concern another attribute."""
    place = _place_of(found)
    reason = next((writer.omissions[each] for each in place if each in writer.omissions), doubt)
    part = f"a {type(found.original).__qualname__}"
    if place:
        part = f"`{'.'.join([place[0][0].__name__, *(name for _, name in place)])}`"
    outcome = found.change.value.format(type(found.copy).__qualname__)
    evidence = f"A trial restore has shown that {part} {outcome}"
    return _Loss(place, f"{reason}. {evidence}", evidence)
