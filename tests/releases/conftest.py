"""Fixtures that run a test once per release. All releases but the latest are marked `long`."""

import pytest
from tools.release.commits import COMMITS
from tools.release.keep import ReleaseArchive
from tools.release.released import Release, released

RELEASE_PARAMS = [
    pytest.param(each, id=name, marks=[pytest.mark.long] * (each != [*COMMITS][-1])) for each, name in COMMITS.items()
]


@pytest.fixture(params=RELEASE_PARAMS)
def old(request: pytest.FixtureRequest) -> Release:
    """An earlier release. Skips the test if the git history is missing."""
    return released(request.param)


@pytest.fixture(scope="module", params=RELEASE_PARAMS)
def kept(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> ReleaseArchive:
    """The archived data of an earlier release."""
    return ReleaseArchive(request.param, tmp_path_factory.mktemp("kept"))
