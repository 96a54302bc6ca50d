"""The fixture of the tests of deployments."""

import pytest

from tests.process.deployments.releases import Site


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)
