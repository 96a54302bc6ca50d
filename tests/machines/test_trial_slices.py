"""The trial restore runs in slices while commands continue, and agrees with a restore of the whole state."""

from collections import OrderedDict, defaultdict, deque
from dataclasses import dataclass
from random import Random
from typing import Any

import pytest

from copycat.errors import SnapshotError
from copycat.io.exact import trial
from copycat.raft.machine.snapshot import capture_in_steps
from copycat.raft.machine.tables import run_to_completion
from copycat.resource import StateMachine
from tests.machines.members import Members


class Helper:
    built = 0

    def __init__(self, *items):
        self.items = [*items]
        Helper.built += 1


@dataclass(eq=False)
class Leaf:
    number: int
    link: Any = None

    def __post_init__(self):
        self.helper = Helper(self.number)


@dataclass(eq=False)
class Folder:
    content: Any


@dataclass(eq=False)
class Indexed:
    """Its hook builds one helper from all of its contents."""

    content: Any

    def __post_init__(self):
        self.index = Helper(len(self.content))
        self.helper = Helper()


@dataclass(eq=False)
class Checked:
    """Its hook refuses a part of its contents."""

    content: Any
    size: int

    def __post_init__(self):
        if len(self.content) != self.size:
            raise ValueError
        self.helper = Helper()


@dataclass(eq=False)
class Parent:
    """Its hook gives other records their helpers."""

    children: list[Folder]

    def __post_init__(self):
        for each in self.children:
            each.helper = Helper()


class Store(StateMachine):
    content: Any = None


def capture(content):
    cluster = Members(Store)
    cluster.machines[0].content = content
    return run_to_completion(capture_in_steps(cluster.members[0].executor))


CONTAINERS = [
    list,
    tuple,
    lambda items: deque(items, 99),
    lambda items: dict(enumerate(items)),
    lambda items: OrderedDict(enumerate(items)),
    lambda items: defaultdict(list, enumerate(items)),
]


def generate(random, owners, depth, shares):
    if not depth:
        if shares and owners and random.random() < 0.2:
            return random.choice(owners)
        owners.append(Leaf(len(owners), random.choice(owners) if shares and owners else None))
        return owners[-1]
    items = [generate(random, owners, random.randrange(depth), shares) for _ in range(random.choice([1, 3, 7]))]
    content = random.choice([*CONTAINERS, *[set, dict.fromkeys] * (depth == 1)])(items)
    kind = random.choice([None, None, Folder, Indexed, Checked, Parent])
    if kind is Parent:
        owners += (children := [*map(Folder, items)])
        return Parent(children)
    if kind in (Indexed, Checked):
        owners.append(Indexed(content) if kind is Indexed else Checked(content, len(content)))
        return owners[-1]
    return Folder(content) if kind else content


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(60))
def test_tiny_slices_find_each_changed_helper_and_nothing_else(seed, monkeypatch, caplog):
    random = Random(seed)
    monkeypatch.setattr(trial, "SLICE_OBJECTS", random.choice([4, 12]))
    monkeypatch.setattr(trial, "RECORD_OBJECTS_MAX", random.choice([12, 30]))
    monkeypatch.setattr(trial, "CUT_ITEMS", 2)
    content = generate(random, owners := [], 3, shares=seed % 2)
    list(capture(content))
    assert not caplog.text

    random.choice(owners).helper.items.append("data")
    with pytest.raises(SnapshotError, match="A trial restore has shown"):
        list(capture(content))


def with_links_back(leaves):
    folder = Folder(leaves)
    for each in leaves:
        each.link = folder
    return folder


def chained(leaves):
    for each in leaves:
        each.link = leaves[each.number - 1]
    return leaves


@pytest.mark.long
@pytest.mark.parametrize(
    "arrange",
    [list, Folder, with_links_back, chained, lambda leaves: [leaves, dict(enumerate(leaves))]],
)
def test_no_step_restores_more_than_a_slice(arrange):
    content = arrange([*map(Leaf, range(2500))])
    Helper.built = 0
    records = capture(content)
    counts = [0, Helper.built, *(Helper.built for _ in records)]

    assert max(map(int.__sub__, counts[1:], counts)) <= 2 * trial.SLICE_OBJECTS
    assert 2500 <= Helper.built < 3 * 2500


@pytest.mark.slow
def test_helper_that_a_hook_builds_from_more_than_a_slice_is_compared(monkeypatch):
    monkeypatch.setattr(trial, "RECORD_OBJECTS_MAX", 20)
    content = Indexed([*map(Leaf, range(50))])
    list(capture(content))

    content.index.items[0] += 1
    with pytest.raises(SnapshotError, match=r"`Indexed\.index\.items`"):
        list(capture(content))


@pytest.mark.slow
def test_commands_between_the_steps_cause_no_failure():
    leaves = dict(enumerate(map(Leaf, range(600))))
    for step, _ in enumerate(capture(Folder(leaves))):
        leaves[1000 + step] = leaves.pop(step)
        for each in leaves.values():
            each.helper.items[0] = each.number = step

    assert step > 10


def test_later_command_cannot_hide_the_loss_of_a_small_state():
    leaves = [*map(Leaf, range(40))]
    leaves[-1].helper.items.append("data")

    with pytest.raises(SnapshotError):
        capture(leaves)


@pytest.mark.slow
def test_loss_is_found_in_a_record_that_a_later_command_removes():
    leaves = [*map(Leaf, range(600))]
    leaves[-1].helper.items.append("data")
    records = capture(leaves)
    leaves.clear()

    with pytest.raises(SnapshotError):
        list(records)
