"""Each mistake and each first guess works, or is answered with the call to write."""

import json
from functools import cache

import pytest
from tools.release.keep import run_python

from tests.releases import mistakes
from tests.releases.released import HERE, ROOT


@cache
def answers() -> dict[str, str]:
    found: dict[str, str] = json.loads(run_python(HERE, ROOT, mistakes.__file__))
    return found


@pytest.mark.long
@pytest.mark.parametrize(("line", "answer"), (mistakes.MISTAKES | mistakes.GUESSES).items())
def test_a_line_is_answered(line: str, answer: str) -> None:
    assert answer in answers()[line]
