"""Fixtures for the previous release, whose processes still work with the working tree, and for all stored data."""

import pytest
from tools.release.commits import COMMITS, PREVIOUS_COMMIT
from tools.release.keep import ReleaseArchive
from tools.release.released import Release, released

RELEASE_PARAMS = [
    pytest.param(each, id=name, marks=[pytest.mark.long] * (each != PREVIOUS_COMMIT)) for each, name in COMMITS.items()
]


@pytest.fixture
def old() -> Release:
    """The previous release. Skips the test if the git history is missing."""
    return released(PREVIOUS_COMMIT)


@pytest.fixture(scope="module", params=RELEASE_PARAMS)
def kept(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> ReleaseArchive:
    """The archived data of each release."""
    return ReleaseArchive(request.param, tmp_path_factory.mktemp("kept"))
