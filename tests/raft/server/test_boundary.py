"""Tests that code outside the server asks `RaftServer` or `ServerControl`. Import contracts cannot see attributes."""

import ast
import re
import subprocess
import sys
from pathlib import Path

import pytest

import copycat

PACKAGE = Path(copycat.__file__).parent
ALLOWED = (PACKAGE / "raft" / "server", PACKAGE / "testing")
PRIVATE_ATTRIBUTE = re.compile(r"server(?:\(.*\))?\._[a-z]\w*")


def lines_that_reach_inside(source: str) -> list[int]:
    """Return the lines that read any object's `driver`, or a server's request handler or shutdown."""
    if not re.search(r"driver|server\._(requests|shutdown)\b", source):
        return []  # parsing the whole package would take seconds
    attributes = [each for each in ast.walk(ast.parse(source)) if isinstance(each, ast.Attribute)]
    inside = re.compile(r"(\.driver|server\._requests|server\._shutdown)$")
    return [each.lineno for each in attributes if inside.search(ast.unparse(each))]


def test_only_simulations_use_the_driver_of_a_server():
    files = [each for each in PACKAGE.rglob("*.py") if not any(map(each.is_relative_to, ALLOWED))]

    found = [f"{each}:{line}" for each in files for line in lines_that_reach_inside(each.read_text("utf-8"))]

    assert found == []


@pytest.mark.parametrize("line", ["held.server.driver.wake()", "print(self._server._requests)"])
def test_search_finds_a_use_of_the_driver(line):
    assert lines_that_reach_inside(f"# a driver\n{line}") == [2]


def test_only_the_server_package_uses_private_attributes_of_a_server():
    # The server in cli/etcd.py is that of etcd's port.
    allowed = (PACKAGE / "raft" / "server", PACKAGE / "cli" / "etcd.py")
    files = [each for each in PACKAGE.parent.glob("copycat*/**/*.py") if not any(map(each.is_relative_to, allowed))]

    found = {each: uses for each in files if (uses := PRIVATE_ATTRIBUTE.findall(each.read_text("utf-8")))}

    assert found == {}


@pytest.mark.parametrize("line", ["held.server._executor", "self._make_server((), lambda _error: None)._options"])
def test_search_finds_a_use_of_a_private_attribute(line):
    assert PRIVATE_ATTRIBUTE.search(line)


def test_importing_status_does_not_load_the_request_handler_or_the_driver():
    program = "import sys; from copycat.raft import Status; print(*sys.modules)"

    loaded = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout.split()

    assert "copycat.raft.server.status" in loaded
    assert {"copycat.raft.server.clients", "copycat.raft.server.driver"}.isdisjoint(loaded)
