"""Tests of the tables that say which levels and built-in types each release has."""

import pytest

from copycat.raft.protocol import levels
from copycat.raft.protocol.levels import cap_levels, is_type_newer_than, serving_levels

SUPPORTED = {"copycat": 38, "copycat.map": 9, "copycat.novel": 3, "acme.bank": 40}


@pytest.fixture(autouse=True)
def two_earlier_releases(monkeypatch):
    rows = {34: {"copycat.map": 5}, 36: {"copycat.map": 7, "copycat.novel": 2}}
    monkeypatch.setattr(levels, "TYPE_VERSIONS_BY_LEVEL", rows)


def test_serving_levels_include_only_copycat_and_the_types_of_release_0_18():
    assert serving_levels(SUPPORTED) == {"copycat": 34, "copycat.map": 5}


def test_serving_levels_never_exceed_what_the_member_supports():
    assert serving_levels({"copycat": 35}) == {"copycat": 34}
    assert serving_levels({"copycat": 34, "copycat.map": 4}) == {"copycat": 34, "copycat.map": 4}


@pytest.mark.parametrize(
    ("level", "newer"),
    [(1, ["novel", "latest"]), (34, ["novel", "latest"]), (35, ["latest"]), (36, ["latest"]), (37, [])],
)
def test_builtin_type_is_newer_than_the_levels_of_the_releases_that_lack_it(level, newer):
    assert [name for name in ("map", "novel", "latest") if is_type_newer_than(f"copycat.{name}", level)] == newer
    assert not is_type_newer_than("acme.bank", level)


@pytest.mark.parametrize(
    ("level_max", "capped"),
    [
        pytest.param(0, [38, 9, 3, 40], id="no cap"),
        pytest.param(2, [2, 2, 1, 2], id="a cap that only a member of 0.18 announces"),
        pytest.param(34, [34, 5, 1, 34], id="the level of a release"),
        pytest.param(35, [35, 7, 2, 35], id="a level within a release"),
        pytest.param(37, [37, 9, 3, 37], id="a level of this release"),
    ],
)
def test_level_max_caps_builtin_types_at_the_first_release_with_that_level(level_max, capped):
    assert cap_levels(SUPPORTED, level_max) == dict(zip(SUPPORTED, capped, strict=True))
