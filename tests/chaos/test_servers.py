"""Tests of detecting a server that exits by itself, and whether a disk fault explains the exit.

Stub programs replace the servers.
"""

import sys
from pathlib import Path
from random import Random

import pytest

from copycat.raft.server.storage.disk import EXIT_STATUS
from copycat_trials.chaos.servers import ChaosServers


class StdinBoundServers(ChaosServers):
    """A server that ends when its stdin does."""

    status = EXIT_STATUS

    def command(self, name: str) -> list[str]:
        words = "print('serving'); print('its last words')"
        return [sys.executable, "-S", "-c", f"import sys; sys.stdin.read(); {words}; sys.exit({self.status})"]

    def end(self) -> None:
        process = self._processes["a"]
        assert process.stdin is not None
        process.stdin.close()
        process.wait()


@pytest.fixture
def servers(tmp_path: Path) -> StdinBoundServers:
    servers = StdinBoundServers(tmp_path, 1, 0, random=Random(1))
    servers.start()
    return servers


@pytest.mark.parametrize("status", [EXIT_STATUS, 1])
def test_member_exit_during_a_disk_fault_is_expected(tmp_path: Path, status: int) -> None:
    servers = StdinBoundServers(tmp_path, 1, 0, random=Random(1))
    servers.status = status
    servers.start()
    servers.allow_exit_from_disk_fault("a")
    servers.end()

    assert (servers.reap_exited(), servers.unexpected_exits, servers.disk_fault_exit_count) == (["a"], [], 1)


def test_delayed_member_exit_after_a_disk_fault_is_still_expected(servers: StdinBoundServers) -> None:
    servers.allow_exit_from_disk_fault("a")
    servers.allow_exit_from_disk_fault("a", is_over=True)
    servers.end()

    assert (servers.reap_exited(), servers.unexpected_exits, servers.disk_fault_exit_count) == (["a"], [], 1)


def test_exit_of_a_restarted_member_is_reported_with_its_last_output(servers: StdinBoundServers) -> None:
    servers.allow_exit_from_disk_fault("a")
    servers.allow_exit_from_disk_fault("a", is_over=True)
    servers.take_down(["a"])
    servers.start()
    servers.end()

    assert servers.reap_exited() == ["a"]
    assert servers.unexpected_exits == [f"a ended by itself with exit status {EXIT_STATUS}: its last words"]
    assert servers.disk_fault_exit_count == 0
