"""Tests of choosing faults from a seed, injecting them into real processes and links, and undoing them."""

import asyncio
from collections.abc import Awaitable, Callable
from itertools import islice
from pathlib import Path
from random import Random
from typing import Any

import pytest

from copycat.testing.recorder import Recorder
from copycat_trials.chaos import faults
from copycat_trials.chaos.faults import (
    FAULTS_BY_CATEGORY,
    ProcessFaultTarget,
    cycle_fault_names,
    find_unsupported_faults,
)
from copycat_trials.chaos.servers import ChaosServers, TracingError, client_name
from copycat_trials.nemesis import FaultArgumentPicker

MEMBERS = ["a", "b", "c"]
CLIENTS = 2
ALL = [f"{kind}: {what}" for kind, choices in FAULTS_BY_CATEGORY.items() for what in choices]


def drawn(seed: int, count: int, kinds: list[str] | None = None, **more: Any) -> list[str]:
    return list(islice(cycle_fault_names(Random(seed), kinds or list(FAULTS_BY_CATEGORY), **more), count))


class Watched(ChaosServers):
    """Servers to which nothing is done: what should be is written down."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, len(MEMBERS), CLIENTS, random=Random(1))
        self.done: list[tuple[Any, ...]] = []
        self.up = set(MEMBERS)

    def is_up(self, name: str) -> bool:
        return name in self.up

    async def bring_up(self, names: Any) -> None:
        self.done.append(("up", *names))

    def take_down(self, names: Any) -> None:
        self.done.append(("down", *names))

    def pause(self, name: str) -> None:
        self.done.append(("pause", name))

    def resume(self, name: str) -> None:
        self.done.append(("resume", name))

    def reap_exited(self) -> list[str]:
        return []

    def limit_file_size(self, name: str, size: int | None) -> None:
        self.done.append(("limit", name, size))

    async def trace(self, name: str, injection: str) -> None:
        self.done.append(("trace", name, injection))

    def untrace(self, name: str) -> None:
        self.done.append(("untrace", name))

    def shift_clock(self, name: str, seconds: int) -> None:
        self.done.append(("clock", name, seconds))


class WatchedClients:
    def __init__(self) -> None:
        self.count = CLIENTS
        self.done: list[tuple[str, int]] = []

    def kill(self, slot: int) -> None:
        self.done.append(("kill", slot))

    async def restart(self, slot: int) -> None:
        self.done.append(("restart", slot))

    def pause(self, slot: int) -> None:
        self.done.append(("pause", slot))

    def resume(self, slot: int) -> None:
        self.done.append(("resume", slot))


@pytest.fixture
def servers(tmp_path: Path) -> Watched:
    return Watched(tmp_path)


@pytest.fixture
def clients() -> WatchedClients:
    return WatchedClients()


@pytest.fixture
async def ground(servers: Watched, clients: WatchedClients) -> ProcessFaultTarget:
    return ProcessFaultTarget(servers, clients, Recorder(), lambda: "b")


Undo = Callable[[], Awaitable[None]]


async def suffer(ground: ProcessFaultTarget, name: str, **arguments: Any) -> Undo:
    """Begin this fault; the result ends it."""
    kind, _, what = name.partition(": ")
    end = FAULTS_BY_CATEGORY[kind][what].begin(ground, **arguments)

    async def settle() -> None:
        await ground.run_serially(asyncio.sleep(0))

    async def undo() -> None:
        if end is not None:
            end()
        await settle()

    await settle()
    return undo


# -- what comes when ---------------------------------------------------------------------------------------------------


def test_fault_sequence_is_determined_by_the_seed() -> None:
    assert drawn(1, 30) == drawn(1, 30)
    assert drawn(1, 30) != drawn(2, 30)


@pytest.mark.parametrize("seed", range(20))
def test_every_fault_kind_is_drawn_before_any_kind_repeats(seed: int) -> None:
    assert {each.partition(":")[0] for each in drawn(seed, len(FAULTS_BY_CATEGORY))} == set(FAULTS_BY_CATEGORY)


def test_every_variant_of_a_fault_kind_is_drawn_before_any_variant_repeats() -> None:
    for kind, choices in FAULTS_BY_CATEGORY.items():
        assert sorted(drawn(1, len(choices), [kind])) == sorted(f"{kind}: {what}" for what in choices)


def test_unavailable_faults_are_never_drawn() -> None:
    names = drawn(1, 100, excluded={"clock": "no", "disk: full": "no", "disk: sync error": "no"})

    assert {each for each in ALL if each.startswith(("clock", "disk"))} & {*names} == {"disk: slow sync"}


@pytest.mark.parametrize("name", ALL)
async def test_faults_target_only_existing_members_and_clients(name: str, ground: ProcessFaultTarget) -> None:
    kind, _, what = name.partition(": ")
    fault = FAULTS_BY_CATEGORY[kind][what]
    known = {*MEMBERS, *map(client_name, range(CLIENTS))}
    for seed in range(20):
        arguments = fault.draw(FaultArgumentPicker(ground, Random(seed), 6.0))
        assert arguments is not None
        assert tuple(arguments) == fault.argument_names
        words = [value for value in arguments.values() if not isinstance(value, float)]
        assert words
        assert known.issuperset(each for word in words for each in ([word] if isinstance(word, str) else word))


def test_pause_of_a_busy_leader_lasts_longer_than_an_election() -> None:
    assert FAULTS_BY_CATEGORY["pause"]["leader at work"].duration_min >= faults.LEADER_PAUSE_SECONDS_MIN


def test_faults_unavailable_on_this_host_are_reported_with_a_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(faults, "strace_unavailable_reason", lambda: "strace is not installed")

    found = find_unsupported_faults(["kill", "clock", "disk"], "there is no C compiler")

    assert found["clock"] == "there is no C compiler"
    assert found["disk: sync error"] == found["disk: slow sync"] == "strace is not installed"
    assert "kill" not in found
    assert find_unsupported_faults(["kill"], "there is no C compiler") == {}
    assert find_unsupported_faults(["clock"]) == {}


# -- doing it ----------------------------------------------------------------------------------------------------------


async def test_kill_fault_stops_the_member_and_undo_restarts_the_member(
    ground: ProcessFaultTarget, servers: Watched
) -> None:
    await (await suffer(ground, "kill: leader", members=("b",)))()

    assert servers.done == [("down", "b"), ("up", "b")]


@pytest.mark.parametrize("what", ["one", "leader at work"])
async def test_undoing_a_pause_fault_resumes_the_process(
    ground: ProcessFaultTarget, servers: Watched, what: str
) -> None:
    await (await suffer(ground, f"pause: {what}", host="a"))()

    assert servers.done == [("pause", "a"), ("resume", "a")]


@pytest.mark.long
@pytest.mark.parametrize(
    ("what", "arguments", "call"),
    [
        ("full", {"free": 1024.0}, ("limit", "a", 1024)),
        ("sync error", {}, ("trace", "a", "fdatasync:error=EIO:when=1")),
        ("slow sync", {"seconds": 0.25}, ("trace", "a", "fdatasync:delay_enter=250000")),
    ],
)
async def test_undoing_a_disk_fault_repairs_the_disk_and_restarts_the_member(
    ground: ProcessFaultTarget, servers: Watched, what: str, arguments: dict[str, float], call: tuple[Any, ...]
) -> None:
    await (await suffer(ground, f"disk: {what}", member="a", **arguments))()

    assert servers.done == [call, ("untrace", "a"), ("limit", "a", None), ("up", "a")]


async def test_heal_resets_the_clock_after_a_clock_jump(ground: ProcessFaultTarget, servers: Watched) -> None:
    await suffer(ground, "clock: jump", host="a", seconds=-10_000.0)
    await ground.heal()

    assert [each for each in servers.done if each[:2] == ("clock", "a")] == [("clock", "a", -10_000), ("clock", "a", 0)]


async def test_undoing_client_faults_restarts_killed_clients_and_resumes_paused_clients(
    ground: ProcessFaultTarget, clients: WatchedClients
) -> None:
    await (await suffer(ground, "client: kill", members=("client-1",)))()
    await (await suffer(ground, "client: pause", host="client-0"))()

    assert clients.done == [("kill", 1), ("restart", 1), ("pause", 0), ("resume", 0)]


def held(servers: ChaosServers) -> set[str]:
    """From whom to whom nothing passes."""
    ways = set()
    for (near, far), link in servers.links.items():
        for direction, lane in link._directions.items():
            if lane.blocking_fault_count:
                ways.add(f"{near}→{far}" if direction.value == "forward" else f"{far}→{near}")
    return ways


def both(*pairs: str) -> set[str]:
    return {f"{one}→{other}" for pair in pairs for one, other in (pair.split(), reversed(pair.split()))}


@pytest.mark.parametrize(
    ("name", "arguments", "ways"),
    [
        pytest.param(
            "partition: leader",
            {"host": "b"},
            both("a b", "c b", "client-0 b", "client-1 b"),
            id="a leader that is cut off reaches neither members nor clients",
        ),
        pytest.param(
            "partition: leader with clients",
            {"side": ("b",), "other": ("a", "c")},
            both("a b", "c b"),
            id="a leader that is cut off with its clients still hears them",
        ),
        pytest.param(
            "partition: halves",
            {"side": ("a", "client-0"), "other": ("b", "c")},
            both("a b", "a c", "client-0 b", "client-0 c"),
            id="halves do not reach each other",
        ),
        pytest.param(
            "partition: one way", {"side": ("a",), "other": ("b", "c")}, {"a→b", "a→c"}, id="one way is one way"
        ),
        pytest.param("partition: bridge", {"side": ("a",), "other": ("c",)}, both("a c"), id="a bridge is the one way"),
        pytest.param("network: stall", {"source": "b", "target": "client-1"}, {"b→client-1"}, id="a link stalls"),
    ],
)
async def test_partition_blocks_links_until_it_is_undone(
    ground: ProcessFaultTarget, servers: Watched, name: str, arguments: dict[str, Any], ways: set[str]
) -> None:
    undo = await suffer(ground, name, **arguments)
    assert held(servers) == ways
    await undo()
    assert held(servers) == set()


async def test_undoing_a_slow_link_fault_restores_latency_and_bandwidth(
    ground: ProcessFaultTarget, servers: Watched
) -> None:
    undo = await suffer(ground, "network: slow", source="client-0", target="a", latency=0.2, rate=20_000.0)
    link = servers.links["client-0", "a"]
    assert (link.delay, link.bytes_per_second) == (0.2, 20_000.0)
    await undo()
    assert (link.delay, link.bytes_per_second) == (0.0, None)


@pytest.mark.slow
async def test_injected_faults_are_recorded_in_the_history_and_counted(
    servers: Watched, clients: WatchedClients, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(faults, "FAULT_INTERVAL_SECONDS", 0.01)
    recorder = Recorder()
    ground = ProcessFaultTarget(servers, clients, recorder, lambda: "b")
    await ground.inject_faults(1, 0.6, ["clock"])
    await ground.heal()

    *events, last = recorder.history.events
    begins, ends = (dict(event.value) for event in events[:2])
    assert (begins["state"], begins["kind"], begins["what"]) == ("begins", "clock", "jump")
    assert (ends["state"], ends["number"], ends["whom"]) == ("ends", begins["number"], begins["whom"])
    assert ground.fault_counts == {"clock: jump": len(events) // 2}
    assert last.f == "heal"


@pytest.mark.slow
async def test_fault_refused_by_strace_is_reported_and_not_counted(
    servers: Watched, clients: WatchedClients, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(name: str, injection: str) -> None:
        raise TracingError("Operation not permitted")

    monkeypatch.setattr(servers, "trace", refuse)
    monkeypatch.setattr(faults, "FAULT_INTERVAL_SECONDS", 0.01)
    recorder = Recorder()
    ground = ProcessFaultTarget(servers, clients, recorder, lambda: "b")
    await ground.inject_faults(1, 0.6, ["disk"], excluded={"disk: full": "no"})
    await ground.heal()

    assert set(ground.failed_injections.values()) == {"Operation not permitted"}
    assert not ground.fault_counts
    assert {event.f for event in recorder.history.events} == {"heal"}


async def test_heal_clears_all_faults_and_restarts_all_members(ground: ProcessFaultTarget, servers: Watched) -> None:
    servers.links["a", "b"].hold()
    servers.links["a", "c"].delay = 1.0
    await ground.heal()

    assert held(servers) == set()
    assert servers.links["a", "c"].delay == 0.0
    for name in MEMBERS:
        assert {("resume", name), ("limit", name, None), ("untrace", name), ("clock", name, 0)} <= set(servers.done)
    assert servers.done[-1] == ("up", *MEMBERS)
