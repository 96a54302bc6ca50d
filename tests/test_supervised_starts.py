"""Members meet, whatever their timeouts and their times of start, and read their data only once meanwhile."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack
from functools import partial

import pytest

import copycat
from copycat import blocking, builtin_resources, opening, replica
from copycat.atomic import DistributedCounter
from copycat.errors import ConnectError, NoLeaderError, UnavailableError
from copycat.plugins import Location, _redirect_locations
from copycat.raft.client.client import RaftClient
from copycat.raft.server.server import RaftServer
from copycat.testing.processes import free_ports
from copycat.testing.simulator.disk import FaultyDisk, SimulatedWorker
from copycat.testing.simulator.loop import Host, RandomStreams, VirtualLoop
from copycat.testing.simulator.network import SimulatedNetwork
from copycat.testing.simulator.node import DEFAULT_DISK_LATENCY_RANGE, SmallSegmentStorage
from tests.support.supervisors import ask, running, until

START_SECONDS_MAX = 90
SERVE_SECONDS_MAX = 15


@pytest.fixture
def starts(monkeypatch):
    """How often each member has started its server, and thus read its data."""
    counts, start = Counter(), RaftServer._start

    def count_and_start(server):
        counts[server.member.id] += 1
        return start(server)

    monkeypatch.setattr(RaftServer, "_start", count_and_start)
    return counts


def use_simulated_hosts(monkeypatch, streams):
    """Give each replica that `copycat.open` creates a simulated disk, and the clock of the current host."""
    disks, make_server = {}, builtin_resources.make_server

    def create_replica(_directory, options):
        host = Host.current()
        disk, random = disks.setdefault(host.name, FaultyDisk()), streams[host.name]
        job_seconds = partial(random.uniform, *DEFAULT_DISK_LATENCY_RANGE)

        def make_worker(*_):
            return SimulatedWorker(host, disk, job_seconds, lambda: None)

        server = partial(make_server, clock=host.clock, worker=make_worker)
        client = partial(RaftClient, clock=host.clock, random=random, nonces=random.randbytes)
        monkeypatch.setattr(builtin_resources, "make_server", server)
        monkeypatch.setattr(replica, "RaftClient", client)
        storage = SmallSegmentStorage(host.name, disk=disk, free_space_min=0)
        return copycat.CopycatReplica(**options, storage=storage, random=random, thread=False)

    monkeypatch.setattr(opening, "_create_replica", create_replica)


async def start_at_random_times(streams):
    """Start three supervised members, and require that the `work` of each writes soon after the last start."""
    loop, random = asyncio.get_running_loop(), streams["starts"]
    network = SimulatedNetwork(loop, streams["network"])
    delays = {name: random.uniform(0, START_SECONDS_MAX) for name in "abc"}
    timeouts = {name: 30 ** random.random() for name in "abc"}  # from 1 to 30 seconds, and half of them below 5.5
    members = [f"{name}={name}:5001" for name in "abc"]
    supervisors, counts, is_over = [], [], asyncio.Event()

    async def work(cc):
        counts.append(await (await cc.create("served", DistributedCounter)).add())

    async def run(name):
        await asyncio.sleep(delays[name])
        transport = network.transport(Host.current())
        options = {"id": name, "members": members, "listen": f"{name}:5001", "transport": transport}
        async with copycat.Supervisor(timeout=timeouts[name], work=work, **options) as supervisor:
            supervisors.append(supervisor)
            await is_over.wait()

    tasks = [Host(loop, name).start(run(name)) for name in "abc"]
    try:
        await asyncio.sleep(max(delays.values()) + SERVE_SECONDS_MAX)
        assert sorted(counts) == [1, 2, 3], f"the cluster does not serve: {delays=}, {timeouts=}"
        assert [(await each.health()).ready for each in supervisors] == [True] * 3
    finally:
        is_over.set()
        await asyncio.gather(*tasks)


@pytest.mark.simulation
@pytest.mark.long
@pytest.mark.nightly_after(5)
@pytest.mark.parametrize("seed", range(200))
def test_cluster_serves_soon_after_its_last_member_starts(seed, starts, monkeypatch):
    streams = RandomStreams(seed)
    use_simulated_hosts(monkeypatch, streams)
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(start_at_random_times(streams))
    assert starts == {"a": 1, "b": 1, "c": 1}


@pytest.fixture
def members():
    return ",".join(f"{name}=127.0.0.1:{port}" for name, port in zip("ab", free_ports(2), strict=True))


@pytest.mark.nightly_after(3)
@pytest.mark.long
@pytest.mark.parametrize("shared", [False, True], ids=["alone", "shared"])
@pytest.mark.parametrize("api", [copycat, blocking])
async def test_member_outlasts_its_timeouts_before_and_after_its_cluster_has_formed(
    api, shared, members, starts, tmp_path, caplog
):
    supervisor = api.Supervisor(tmp_path / "a", id="a", members=members, shared=shared, timeout=0.05)
    for count in (1, 2):
        caplog.clear()
        async with running(supervisor), AsyncExitStack() as stack:
            await until(lambda: "cannot open, and keeps trying" in caplog.text)
            assert "within 0.05 s" in caplog.text
            health = await ask(supervisor.health)
            assert (health.live, health.ready) == (True, False)
            await stack.enter_async_context(copycat.open(tmp_path / "b", id="b", members=members))
            cc = await ask(supervisor.opened, timeout=30)
            assert (cc if api is copycat else cc._awaited)._timeout == 0.05
        assert starts == {"a": count, "b": count}


@pytest.mark.long
@pytest.mark.posix
@pytest.mark.parametrize("shared", [False, True], ids=["alone", "shared"])
async def test_waiting_member_opens_a_volume_that_is_mounted_late(shared, members, starts, tmp_path):
    data, volume = tmp_path / "a", tmp_path / "volume"
    peer = partial(copycat.open, tmp_path / "b", id="b", members=members)
    async with copycat.open_all(cc := copycat.open(volume, id="a", members=members), peer()):
        await cc.create("served", DistributedCounter)
    async with copycat.Supervisor(data, id="a", members=members, shared=shared, timeout=0.05) as supervisor:
        await until(lambda: starts["a"] == 2)
        data.rename(tmp_path / "aside")
        volume.rename(data)
        await until(lambda: starts["a"] == 3)
        async with peer():
            assert await (await supervisor.opened(timeout=30)).exists("served", timeout=30)


@pytest.mark.long
@pytest.mark.parametrize(("patience", "error"), [(None, UnavailableError), (0.01, ConnectError)])
def test_member_of_a_location_keeps_running_while_its_callers_time_out(patience, error, members, starts, tmp_path):
    options = {"id": "a", "members": members, "timeout": 0.05}
    place = Location(tmp_path / "a", options, setting="PLACE", patience=patience)
    for _ in range(3):
        with pytest.raises(error, match=r"^PLACE: (?!PLACE)"):
            place.handle("served", blocking.DistributedCounter)
    with blocking.open(tmp_path / "b", id="b", members=members):  # it finds a leader although `place` is not in use
        asyncio.run(until(lambda: place.is_open))
        assert place.copycat.paths(timeout=30) == []
        place.copycat.close()
    assert starts == {"a": 1, "b": 1}


@pytest.mark.long
def test_fixture_stops_the_waiting_member_of_a_location(members, tmp_path):
    place = Location(tmp_path / "a", {"id": "a", "members": members, "timeout": 0.05}, setting="PLACE")
    with pytest.raises(UnavailableError):
        place.handle("served", blocking.DistributedCounter)
    with _redirect_locations(str(tmp_path / "fixture")), pytest.raises(NoLeaderError):  # not DirectoryInUseError
        blocking.open(tmp_path / "a", id="a", members=members, timeout=0.05)
