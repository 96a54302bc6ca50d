"""What the tests of this folder take: each runs for every released state, at every change for the latest of them."""

import pytest
from tools.release.keep import ReleaseArchive

from tests.releases.commits import COMMITS
from tests.releases.released import Release, released

STATES = [
    pytest.param(each, id=name, marks=[pytest.mark.long] * (each != [*COMMITS][-1])) for each, name in COMMITS.items()
]


@pytest.fixture(params=STATES)
def old(request: pytest.FixtureRequest) -> Release:
    """A released state. Skips the test without a history."""
    return released(request.param)


@pytest.fixture(scope="module", params=STATES)
def kept(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> ReleaseArchive:
    """What a released state has stored."""
    return ReleaseArchive(request.param, tmp_path_factory.mktemp("kept"))
