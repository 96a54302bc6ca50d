"""The quick check of a key's type agrees with the full check."""

from typing import Annotated, Any, Literal, NewType

import pytest

from copycat.io import keys

UserId = NewType("UserId", int)

KEYS = ["a", "b", 1, True, b"a", (), ("a",), ("a", 1), ("b", 1), ("a", True), (1, "a"), ("a", 1, 1), ("a", ("a", 1))]
QUICK = [int | str, UserId, Annotated[str, "name"], tuple[str, UserId], tuple[str | int, str | int], tuple[()]]
OTHERS = [Any, tuple, Literal["a"], tuple[Literal["a"], int], tuple[str, ...], tuple[str, tuple[str, int]]]


@pytest.mark.parametrize("annotation", QUICK + OTHERS)
def test_matcher_accepts_the_same_keys_as_matches_type(annotation):
    assert list(map(keys.type_matcher(annotation), KEYS)) == [keys.matches_type(key, annotation) for key in KEYS]


@pytest.mark.parametrize("annotation", QUICK)
def test_matcher_accepts_usual_keys_without_the_full_check(annotation, monkeypatch):
    matching = [key for key in KEYS if keys.matches_type(key, annotation)]
    monkeypatch.delattr(keys, "matches_type")
    assert matching
    assert all(map(keys.type_matcher(annotation), matching))
