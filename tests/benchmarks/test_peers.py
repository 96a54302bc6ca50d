"""Tests of how benchmarks start other systems for comparison, and report those that are not installed."""

import sys
from pathlib import Path

import pytest
from benchmarks.cases.cluster import peers
from benchmarks.harness.benchmark import Options, run
from benchmarks.harness.peer_servers import ETCD, PYSYNCOBJ, ZOOKEEPER, PeerSystem, configure_etcd, configure_zookeeper


def test_peer_system_reports_its_missing_library_or_program() -> None:
    assert PeerSystem("Made-up", "no_such_library", "made-up", ()).skip_reason() == (
        "Made-up was left out: no_such_library is not installed (`pip install -e '.[peers]'`)."
    )
    assert PeerSystem("Made-up", "json", "made-up-server", (sys.executable, "no-such-program")).skip_reason() == (
        "Made-up was left out: no-such-program is not there (Debian's package made-up-server)."
    )
    assert PeerSystem("Made-up", "json", "", (sys.executable,)).skip_reason() is None


def test_etcd_members_are_started_with_the_same_initial_cluster(tmp_path: Path) -> None:
    addresses, started = configure_etcd(tmp_path)

    assert len({*addresses}) == len(started) == 3
    clusters = {command[command.index("--initial-cluster") + 1] for command in started}
    assert len(clusters) == 1
    peer_addresses = [command[command.index("--listen-peer-urls") + 1] for command in started]
    assert clusters == {",".join(f"m{number}={address}" for number, address in enumerate(peer_addresses))}
    assert [command[command.index("--listen-client-urls") + 1] for command in started] == [
        f"http://{address}" for address in addresses
    ]


def test_zookeeper_config_lists_all_servers_and_leaves_fsync_enabled(tmp_path: Path) -> None:
    addresses, started = configure_zookeeper(tmp_path)

    settings = [Path(command[-1]).read_text(encoding="utf-8") for command in started]
    ports = [address.rpartition(":")[2] for address in addresses]
    assert all(f"clientPort={port}\n" in text for port, text in zip(ports, settings, strict=True))
    assert {text.count("server.") for text in settings} == {3}
    assert not [text for text in settings if "forceSync" in text]  # its default is to flush
    assert [(tmp_path / f"m{number}" / "myid").read_text() for number in range(3)] == ["0\n", "1\n", "2\n"]


@pytest.mark.process
@pytest.mark.slow
@pytest.mark.parametrize("peer", [ETCD, ZOOKEEPER, PYSYNCOBJ], ids=lambda peer: peer.name)
async def test_installed_peer_system_is_benchmarked(peer: PeerSystem, tmp_path: Path) -> None:
    if (why := peer.skip_reason()) is not None:
        pytest.skip(why)
    options = Options(directory=tmp_path, rounds=1, seconds=0.05, tiny=True, only=f"{peer.name}: put, 2")

    report = await run(peers.BENCHMARK, options, lambda _: None)

    assert [result["per_second"] > 0 for result in report["results"]] == [True]
