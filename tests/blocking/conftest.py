"""A Copycat without await: one in memory, whose calls go through its loop, and one whose threads talk to a server."""

from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from copycat import blocking
from copycat.testing.processes import free_ports


@pytest.fixture(params=["by its loop", "by its threads"])
def cc(request: pytest.FixtureRequest) -> Iterator[blocking.Copycat]:
    with ExitStack() as stack:
        if request.param == "by its loop":
            yield stack.enter_context(blocking.open())
        else:
            address = f"127.0.0.1:{free_ports(1)[0]}"
            stack.enter_context(blocking.open(id="node-1", members=f"node-1={address}"))
            yield stack.enter_context(blocking.open(f"copycat://{address}"))
