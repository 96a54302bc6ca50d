"""Start three-member clusters of etcd and ZooKeeper on loopback, with real disks.

Both keep their default durability settings, which sync each write to disk. PySyncObj is a library without servers, and
is run by `peer_member`.
"""

import asyncio
import importlib.util
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from benchmarks.harness.benchmark import BenchmarkError, Options
from copycat.testing.processes import free_ports

LOOPBACK = "127.0.0.1"
STARTUP_TIMEOUT_S = 60.0
POLL_S = 0.1
ZOOKEEPER_JAR = Path("/usr/share/java/zookeeper.jar")
ZOOKEEPER_MAIN = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
MEMBER_COUNT = 3


@dataclass(frozen=True, slots=True)
class PeerSystem:
    """Another system that Copycat is compared with.

    Attributes:
        library: The module name of its Python client.
        package: The Debian package that provides its servers.
        programs: The executables and files that its servers need.
        accelerators: The optional modules that its users install for speed, without which a comparison is unfair.
    """

    name: str
    library: str
    package: str
    programs: tuple[str, ...]
    accelerators: tuple[str, ...] = ()

    def skip_reason(self) -> str | None:
        """Return a sentence that explains why this system cannot be measured on this machine, or None if it can."""
        for module in (self.library, *self.accelerators):
            if importlib.util.find_spec(module) is None:
                return f"{self.name} was left out: {module} is not installed (`pip install -e '.[peers]'`)."
        absent = [each for each in self.programs if shutil.which(each) is None and not Path(each).exists()]
        if absent:
            return f"{self.name} was left out: {absent[0]} is not there (Debian's package {self.package})."
        return None


ETCD = PeerSystem("etcd", "aetcd", "etcd-server", ("etcd",))
ZOOKEEPER = PeerSystem("ZooKeeper", "kazoo", "zookeeper", ("java", str(ZOOKEEPER_JAR)))
PYSYNCOBJ = PeerSystem("PySyncObj", "pysyncobj", "", ())
PEERS = (ETCD, ZOOKEEPER, PYSYNCOBJ)
REDIS = PeerSystem("Redis", "redis", "redis-server", ("redis-server",), ("hiredis",))
"""Redis is not replicated here, and `hosts` starts it. Its client uses hiredis whenever that is installed."""

REDIS_CLIENT_NOTE_PREFIX = "Redis's client was measured"
HIREDIS_NOTE = f"{REDIS_CLIENT_NOTE_PREFIX} with hiredis."


def can_measure_redis(notes: list[str]) -> bool:
    """Return whether Redis can be measured, and add a note that says how, or why not."""
    reason = REDIS.skip_reason()
    notes.append(reason or HIREDIS_NOTE)
    return reason is None


@dataclass(frozen=True, slots=True)
class PeerCluster:
    """A running etcd or ZooKeeper cluster: its client addresses, and the process ID of each member."""

    addresses: list[str]
    process_ids: dict[str, int]


@asynccontextmanager
async def running_peer_cluster(peer: PeerSystem, options: Options) -> AsyncIterator[PeerCluster]:
    """Start three members of etcd or ZooKeeper, and yield the cluster once they accept connections."""
    with tempfile.TemporaryDirectory(prefix=f"{peer.library}-benchmark-", dir=options.directory) as name:
        directory = Path(name)
        clients, commands = (configure_etcd if peer is ETCD else configure_zookeeper)(directory)
        processes: list[subprocess.Popen[bytes]] = []
        try:
            processes += [start_member(command, directory, number) for number, command in enumerate(commands)]
            await wait_until_listening(clients, processes, directory)
            yield PeerCluster(clients, {str(number): process.pid for number, process in enumerate(processes)})
        finally:
            for process in processes:
                process.kill()
                process.wait()


def start_member(command: list[str], directory: Path, number: int) -> "subprocess.Popen[bytes]":
    """Start a member process, and redirect its output to a log file."""
    with (directory / f"{number}.log").open("wb") as log:
        return subprocess.Popen(command, stdout=log, stderr=log, cwd=directory)


def configure_etcd(directory: Path) -> tuple[list[str], list[list[str]]]:
    """Return the client addresses and the start commands of an etcd cluster. etcd syncs every write by default."""
    ports = free_ports(2 * MEMBER_COUNT)
    clients = ports[:MEMBER_COUNT]
    others = ports[MEMBER_COUNT:]
    cluster = ",".join(f"m{number}=http://{LOOPBACK}:{port}" for number, port in enumerate(others))
    commands = []
    for number, (client, other) in enumerate(zip(clients, others, strict=True)):
        settings = {
            "--name": f"m{number}",
            "--data-dir": str(directory / f"m{number}"),
            "--listen-client-urls": f"http://{LOOPBACK}:{client}",
            "--advertise-client-urls": f"http://{LOOPBACK}:{client}",
            "--listen-peer-urls": f"http://{LOOPBACK}:{other}",
            "--initial-advertise-peer-urls": f"http://{LOOPBACK}:{other}",
            "--initial-cluster": cluster,
        }
        commands.append(["etcd", *(word for pair in settings.items() for word in pair)])
    return [f"{LOOPBACK}:{port}" for port in clients], commands


def configure_zookeeper(directory: Path) -> tuple[list[str], list[list[str]]]:
    """Write the configuration of a ZooKeeper cluster, and return its client addresses and start commands.

    ZooKeeper syncs every transaction by default (forceSync).
    """
    ports = free_ports(3 * MEMBER_COUNT)
    clients = ports[:MEMBER_COUNT]
    lines = ["tickTime=2000", "initLimit=10", "syncLimit=5", "admin.enableServer=false", "maxClientCnxns=0"]
    lines += [
        f"server.{number}={LOOPBACK}:{ports[MEMBER_COUNT + number]}:{ports[2 * MEMBER_COUNT + number]}"
        for number in range(MEMBER_COUNT)
    ]
    commands = []
    for number, port in enumerate(clients):
        data = directory / f"m{number}"
        data.mkdir()
        (data / "myid").write_text(f"{number}\n")
        settings = directory / f"m{number}.cfg"
        settings.write_text(
            "\n".join([*lines, f"dataDir={data}", f"clientPort={port}", f"clientPortAddress={LOOPBACK}"])
        )
        commands.append(["java", "-Xmx512m", "-cp", f"{ZOOKEEPER_JAR}", ZOOKEEPER_MAIN, str(settings)])
    return [f"{LOOPBACK}:{port}" for port in clients], commands


async def wait_until_listening(
    addresses: Sequence[str], processes: Sequence[subprocess.Popen[bytes]], directory: Path
) -> None:
    """Wait until all addresses accept connections.

    Raises:
        BenchmarkError: If a process exits, or if the wait times out.
    """
    began = time.monotonic()
    for address in addresses:
        host, _, port = address.rpartition(":")
        while True:
            try:
                socket.create_connection((host, int(port)), timeout=1.0).close()
                break
            except OSError:
                ended = [number for number, process in enumerate(processes) if process.poll() is not None]
                if ended or time.monotonic() - began > STARTUP_TIMEOUT_S:
                    log = (directory / f"{(ended or [0])[0]}.log").read_bytes()[-1000:].decode(errors="replace")
                    raise BenchmarkError(
                        f"{address} does not accept connections; a server log ends with:\n{log}"
                    ) from None
                await asyncio.sleep(POLL_S)


async def wait_for_leader(peer: PeerSystem, addresses: Sequence[str]) -> str:
    """Wait until the cluster has a leader, and return the leader's address.

    Raises:
        TimeoutError: If there is no leader within `STARTUP_TIMEOUT_S`.
    """
    async with asyncio.timeout(STARTUP_TIMEOUT_S):
        while True:
            for address in addresses:
                if await (is_etcd_leader if peer is ETCD else is_zookeeper_leader)(address):
                    return address
            await asyncio.sleep(POLL_S)


async def is_etcd_leader(address: str) -> bool:
    """Return whether the etcd member at `address` reports that it is the leader."""
    import aetcd

    host, _, port = address.rpartition(":")
    try:
        async with aetcd.Client(host=host, port=int(port), timeout=5) as client:
            leader = (await client.status()).leader
            return leader is not None and any(url.endswith(address) for url in leader.client_urls)
    except aetcd.ClientError:
        return False


async def is_zookeeper_leader(address: str) -> bool:
    """Return whether the ZooKeeper server at `address` reports that it is the leader."""
    host, _, port = address.rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    try:
        writer.write(b"srvr")
        return b"Mode: leader" in await reader.read()
    finally:
        writer.close()
        await writer.wait_closed()
