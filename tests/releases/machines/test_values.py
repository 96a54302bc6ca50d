"""Comparisons match the entries of 0.14, and no update that 0.14 gets right loses or misplaces an unknown field."""

import copy
from contextlib import suppress
from functools import partial
from itertools import product

import pytest
from tools.release.released import released

from copycat import blocking
from copycat.errors import SerializationError
from tests.io.field_edits import EDITS, KINDS, SHAPES, changed, releases
from tests.resource.value_types import TYPES

pytestmark = pytest.mark.long

COMMIT = "d6827e1a"

ALL_EDITS = EDITS | {
    "append": lambda team, new: [*team, new()],
    "reverse": lambda team, _: team[::-1],
    "repeat first": lambda team, _: team + team[:1],
    "shallow copies": lambda team, _: [copy.copy(each) for each in team],
    "copy first": lambda team, _: [changed(each, points=99) for each in team[:1]] + team[1:],
}


def test_comparisons_match_the_entries_of_the_earlier_release(tmp_path):
    old = released(COMMIT).module("blocking")
    with old.open(tmp_path) as cc:
        for name, (kind, a, b) in TYPES.items():
            cc.create(f"value/{name}", old.DistributedAtomicValue[kind]).set(a)
            cc.create(f"map/{name}", old.DistributedMap[int, kind]).as_dict().update({1: a, 2: b})

    with blocking.open(tmp_path) as cc:
        for name, (kind, a, b) in TYPES.items():
            value = cc.get(f"value/{name}", blocking.DistributedAtomicValue[kind])
            entries = cc.get(f"map/{name}", blocking.DistributedMap[int, kind])
            assert [value.compare_and_set(b, a), value.compare_and_set(a, b)] == [False, True], name
            assert [entries.contains_value(a), entries.replace(1, a, b), entries.remove(2, b)] == [True] * 3, name


def apply_edits(names, cls, team):
    for name in names:
        team = ALL_EDITS[name](team, cls)
    return team


@pytest.mark.nightly_after(2)
@pytest.mark.parametrize(("kind", "shape"), [*product(KINDS, SHAPES)])
async def test_update_is_right_or_refused_whenever_the_earlier_release_is_right(kind, shape):
    earlier = released(COMMIT).module("io.serializer").Serializer()
    _, team, old_class, new_class, old, new = await releases(kind, shape)
    stored = earlier.encode_value(team)
    hint = list[old_class]
    right, worse = [], []
    for names in product(ALL_EDITS, repeat=2):
        wanted = apply_edits(names, new_class, copy.deepcopy(team))
        edited = apply_edits(names, old_class, earlier.decode_value(stored, hint))
        written = earlier.stored_encoder(hint)(earlier._preserve_unknown_fields(hint, stored, edited))
        if earlier.decode_value(written, list[new_class]) == wanted:
            await new.put(1, team)
            with suppress(SerializationError):  # the earlier release has guessed
                await old.update(1, partial(apply_edits, names, old_class))
                (right if await new.get(1) == wanted else worse).append(names)

    assert worse == []
    assert len(right) > 30
