"""Each common mistake either works, or produces a message that shows the correct call."""

import json
from functools import cache

import pytest
from tools.release.keep import run_python
from tools.release.released import HERE, ROOT

from tests.releases import mistakes


@cache
def answers() -> dict[str, str]:
    found: dict[str, str] = json.loads(run_python(HERE, ROOT, mistakes.__file__))
    return found


@pytest.mark.long
@pytest.mark.parametrize(("line", "answer"), (mistakes.MISTAKES | mistakes.GUESSES).items())
def test_mistake_produces_expected_message(line: str, answer: str) -> None:
    assert answer in answers()[line]
