"""Tests of allocating server ports exclusively, so that a restarted server finds its port free."""

import socket
import subprocess
import sys

import pytest

from copycat.testing import processes
from copycat.testing.processes import LOOPBACK, PORTS, PORTS_PER_PROCESS, ClusterError, free_ports

UNUSED = range(18_000, 20_000)
"""Ports that no test connects to."""

OTHER = "from copycat.testing.processes import free_ports; print(*free_ports(100))"


@pytest.mark.long
def test_no_two_processes_are_given_the_same_ports() -> None:
    others = [subprocess.Popen([sys.executable, "-c", OTHER], stdout=subprocess.PIPE, text=True) for _ in range(2)]
    given = [free_ports(100), *(list(map(int, other.communicate()[0].split())) for other in others)]

    assert len(set(given[0])) == len(given[0]) == 100
    assert all(port in PORTS for ports in given for port in ports)
    assert set(given[0]).isdisjoint(given[1] + given[2])  # the others may have ended one before the other


def test_port_is_reused_only_after_all_other_ports_and_never_while_in_use(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(processes, "PORTS", UNUSED)  # of the usual ones some rest, for a minute after a connection
    ports = processes._ReservedPortRange()

    first, *rest = ports.take(PORTS_PER_PROCESS // 2)
    with socket.create_server((LOOPBACK, first)):
        again = ports.take(PORTS_PER_PROCESS // 2) + ports.take(PORTS_PER_PROCESS // 2 - 1)

    assert first not in again
    assert set(again[: PORTS_PER_PROCESS // 2]).isdisjoint(rest)
    assert ports.take(1) != [again[-1]]


def test_port_allocator_raises_when_ports_or_process_slots_run_out(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ClusterError, match=f"there are fewer than {PORTS_PER_PROCESS + 1} free ports"):
        free_ports(PORTS_PER_PROCESS + 1)

    monkeypatch.setattr(processes, "PORTS", range(PORTS.start, PORTS.start + PORTS_PER_PROCESS))
    with socket.socket(type=socket.SOCK_DGRAM) as other:
        try:
            other.bind((LOOPBACK, PORTS.start))
        except OSError:
            pass  # another process has that
        with pytest.raises(ClusterError, match="1 processes use the ports"):
            processes._ReservedPortRange()
