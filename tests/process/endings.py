"""Repeats something that ends, and checks that nothing accumulates: `python endings.py gevent|threads ENDING`.

It works in the current directory. Each ending is a generator that yields after each repetition.
"""

import sys
from importlib import import_module

mode, ending = sys.argv[1:]
if mode == "gevent":
    import_module("gevent.monkey").patch_all()

# ruff: noqa: E402  # gevent must patch first
import asyncio
import errno
import gc
import logging
import os
import socket
import ssl
import subprocess
import time
import tracemalloc
import weakref
from collections import Counter
from contextlib import closing, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from itertools import chain, count, repeat
from pathlib import Path

import psutil

import copycat
from copycat import StateMachine, blocking
from copycat.cli.authority import CertificateAuthority
from copycat.errors import CopycatError, LockLostError
from copycat.io.storage.segment import Segment
from copycat.io.transport.tcp import TcpTransport
from copycat.io.transport.transport import Role
from copycat.plugins import Location, get_generation
from copycat.resource import command
from copycat.shared.opening import import_server
from copycat.testing.processes import free_ports
from copycat.util.address import Address
from copycat.web import Collector
from copycat.web.overview import ClientBackend
from copycat.web.serving import EtcdServer, HttpServer

WARM_UP_ROUNDS = 3
ROUNDS = 8
ADDRESS = f"localhost:{free_ports(1)[0]}"


def wait_until(condition, describe=lambda: "timed out"):
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline, describe()
        time.sleep(0.05)


@contextmanager
def other_process(arguments):
    program = f"import sys, copycat.blocking as b; cc = b.open({arguments}); print(flush=True); sys.stdin.read()"
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline()
        yield


def new_server():
    return other_process(f"id='a', members='a={ADDRESS}'")


def use(cc):
    with (
        closing(cc.create("values", blocking.DistributedMap)) as values,
        closing(cc.create("lock", blocking.DistributedLock)) as lock,
        values.on_update(lambda _change: None),
        lock.hold(),
    ):
        values.put("key", "value")


def open_and_close(*arguments, **options):
    while True:
        with blocking.open(*arguments, **options) as cc:
            use(cc)
        del cc
        yield


def closed_member():
    yield from open_and_close("data", id="a", members=f"a={ADDRESS}")


def closed_client():
    with new_server():
        yield from open_and_close(f"copycat://{ADDRESS}")


def closed_directory():
    while True:
        with blocking.open("data", shared=True) as cc:
            use(cc)
            state = weakref.ref(cc._awaited.server.driver.executor)
        gc.collect()
        assert state() is None, "a closed Copycat keeps its data"
        yield


def handover():
    gc.set_threshold(0)  # as in a quiet process, only Copycat starts a collection
    for number in count():
        directory = f"data{number // 2}"  # the data is written in one round, and loaded in the next
        with blocking.open(directory, shared=True) as cc:
            if number % 2 == 0:
                for key in range(10):
                    cc.create("large", blocking.DistributedMap).put(key, bytes(300_000))
            state = weakref.ref(cc._awaited.server.driver.executor)
            with other_process(f"{directory!r}, shared=True"):
                wait_until(lambda state=state: state() is None, lambda: "the first process keeps its data")
                use(cc)
        yield


def scrape_of_own_server():
    with blocking.open("data", shared=True) as cc:
        collector = Collector(cc)
        while True:
            wait_until(lambda: list(collector.collect()))
            yield


def scrape_of_other_process():
    os.environ["COPYCAT_KEEPER"] = "0"
    with other_process("'data', shared=True"):
        yield from scrape_of_own_server()


def lost_session():
    with new_server(), blocking.open(f"copycat://{ADDRESS}") as cc, blocking.open(f"copycat://{ADDRESS}") as operator:
        lock = cc.create("lost", blocking.DistributedLock)
        cc.create("values", blocking.DistributedMap).on_update(lambda _change: None)
        while True:
            with suppress(LockLostError), lock.hold() as held:
                end_session = ClientBackend(operator._awaited._client).end_session
                operator._bridge.wait(end_session, cc._awaited._client.session_id)
                wait_until(lambda: held.lost)
            use(cc)
            yield


def replaced_cluster():
    location = Location(f"copycat://{ADDRESS}", {"session_timeout": 2}, setting="test")
    for generation in count():
        with new_server():
            wait_until(lambda generation=generation: get_generation(location) == generation)
            location.handle("counter", blocking.DistributedCounter).add()
            yield


# -- failed starts ----------------------------------------------------------------------------------------------------

DATA_BYTES = 6_000_000
ALONE = {"id": "a", "members": f"a={ADDRESS}"}


class Pages(StateMachine, name="test.pages"):
    pages: list[bytes]

    def __init__(self):
        self.pages = []

    @command
    def add(self, page: bytes) -> None:
        self.pages.append(page)


class EditedPages(StateMachine, name="test.pages"):
    """This class would misread the stored pages."""

    pages: dict[int, bytes]

    def __init__(self):
        self.pages = {}

    @command
    def add(self, page: bytes, number: int) -> None:
        self.pages[number] = page


def write_data(members=f"a={ADDRESS}", *, has_snapshot=True):
    """Fill a directory for each member, named after its id. The last resource needs the class `Pages`."""

    async def write():
        names = [each[0] for each in members.split(",")]
        replicas = [copycat.open(name, id=name, members=members, resources=[Pages]) for name in names]
        async with copycat.open_all(*replicas):
            large = await replicas[0].create("large", copycat.collections.DistributedMap)
            for key in range(10):
                await large.put(key, os.urandom(DATA_BYTES // 10))
            await (await replicas[0].create("pages", Pages)).add(b"page")

    asyncio.run(write())
    for path in () if has_snapshot else Path("a").glob("*.snapshot"):
        path.unlink()


def failed_starts(reason, *, resources=(Pages,), **options):
    """Repeat an `open` that fails, and check that the copies of the data do not accumulate."""
    logging.disable()
    gc.set_threshold(700, 10, 1 << 30)  # as in a large application, full collections are rare
    tracemalloc.start()
    for attempts in chain([6], repeat(1)):  # the caller collects all garbage between the rounds
        for _ in range(attempts):
            message = describe_failed_open(resources=resources, **options)
            assert reason in message, message
            # The latest attempt may still have its state, its log's cache, and the bytes that it has read.
            used, _ = tracemalloc.get_traced_memory()
            assert used < 4 * DATA_BYTES, f"{used:,} bytes are in use"
        tracemalloc.stop()
        yield


def describe_failed_open(**options):
    try:
        blocking.open("a", **options).close()
    except CopycatError as error:
        gc.collect(1)  # in a busy application, whatever the error refers to reaches the oldest generation
        return str(error)
    return "it has opened"


def start_at_busy_port(**options):
    write_data()
    with socket.create_server(("127.0.0.1", Address.parse(ADDRESS).port)):
        yield from failed_starts("in use", **ALONE, **options)


def shared_start_at_busy_port():
    yield from start_at_busy_port(shared=True)


def start_without_quorum():
    members = f"a={ADDRESS},b=localhost:{free_ports(1)[0]}"
    write_data(members)
    yield from failed_starts("no leader", id="a", members=members, timeout=0.05)


def start_on_full_disk(*, has_snapshot=True):
    def refuse(*_arguments, **_options):
        raise OSError(errno.ENOSPC, "No space left on device")

    write_data(has_snapshot=has_snapshot)
    Segment.create = refuse
    yield from failed_starts("space", **ALONE)


def replay_on_full_disk():
    yield from start_on_full_disk(has_snapshot=False)


def start_with_damaged_log():
    write_data(has_snapshot=False)
    with max(Path("a").glob("*.log"), key=os.path.getsize).open("r+b") as segment:
        segment.seek(DATA_BYTES * 5 // 6)
        segment.write(b"damaged")
    yield from failed_starts("damaged", **ALONE)


def start_without_class(*, has_snapshot=True):
    write_data(has_snapshot=has_snapshot)
    yield from failed_starts("test.pages", **ALONE, resources=[])


def replay_without_class():
    yield from start_without_class(has_snapshot=False)


def start_with_edited_class(*, has_snapshot=True):
    write_data(has_snapshot=has_snapshot)
    yield from failed_starts("pages", **ALONE, resources=[EditedPages])


def replay_with_edited_class():
    yield from start_with_edited_class(has_snapshot=False)


# -- closed TLS connections -------------------------------------------------------------------------------------------


@contextmanager
def member_with_tls():
    logging.disable()
    # asyncio would keep up to 100 cancelled timers, which look like growth.
    asyncio.base_events._MIN_SCHEDULED_TIMER_HANDLES = 0
    asyncio.base_events._MIN_CANCELLED_TIMER_HANDLES_FRACTION = 0
    issued = datetime.now(UTC) - timedelta(days=3)
    authority = CertificateAuthority.new(issued)
    Path("member.pem").write_bytes(authority.issue(Role.MEMBER, "a", issued))
    Path("valid.pem").write_bytes(authority.issue(Role.USER, "ann", issued))
    Path("expired.pem").write_bytes(authority.issue(Role.USER, "ann", issued, days=1))
    Path("foreign.pem").write_bytes(CertificateAuthority.new(issued).issue(Role.USER, "ann", issued))
    with blocking.open(**ALONE, tls="member.pem") as cc:
        gc.collect()
        gc.set_threshold(0)  # the collector does not see the size of OpenSSL's buffers, so it comes too late
        yield cc


def wait_until_tls_is_freed():
    wait_until(
        lambda: ssl.SSLObject not in map(type, gc.get_objects()), lambda: "a closed connection keeps its buffers"
    )


def client_context(name):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.load_verify_locations(name)
    context.load_cert_chain(name)
    return context


def closed_connections(port):
    """End connections before, during and after their handshakes."""
    request = b"GET /version HTTP/1.1\r\nhost: localhost\r\n\r\n"  # a protocol error on a member's port
    start_of_handshake = b"\x16\x03"
    while True:
        for data in (b"", start_of_handshake, request):
            with socket.create_connection(("127.0.0.1", port)) as plain:
                plain.sendall(data)
        for name in ("expired.pem", "foreign.pem", "valid.pem"):
            with (
                socket.create_connection(("127.0.0.1", port)) as plain,
                suppress(OSError),
                client_context(name).wrap_socket(plain) as secure,
            ):
                secure.sendall(request)
                secure.recv(1)
        wait_until_tls_is_freed()
        yield


def handshakes_of_member():
    with member_with_tls():
        yield from closed_connections(Address.parse(ADDRESS).port)


def handshakes_of_etcd():
    with member_with_tls() as cc, EtcdServer(cc, "127.0.0.1:0", tls="member.pem") as server:
        yield from closed_connections(server.address.port)


def handshakes_of_etcd_without_uvloop():
    sys.modules["uvloop"] = None
    yield from handshakes_of_etcd()


def handshakes_of_http():
    async def application(_scope, _receive, send):
        await send({"type": "http.response.start", "status": 204})
        await send({"type": "http.response.body"})

    with member_with_tls():
        server = HttpServer(application, "127.0.0.1:0", tls="member.pem")
        server.start()
        yield from closed_connections(server.address.port)


def handshakes_of_client():
    async def dial(tls, port):
        transport = TcpTransport(tls=tls)
        with suppress(CopycatError):
            await transport.connect(Address("127.0.0.1", port), b"no hello", print, timeout=0.1)
        await transport.close()

    member_port = Address.parse(ADDRESS).port
    with member_with_tls(), socket.create_server(("127.0.0.1", 0)) as silent, socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        while True:
            for tls in ("foreign.pem", client_context("foreign.pem"), client_context("expired.pem")):
                asyncio.run(dial(tls, member_port))
            for port in (member_port, silent.getsockname()[1], refusing.getsockname()[1]):
                asyncio.run(dial("valid.pem", port))
            wait_until_tls_is_freed()
            yield


# -- the check --------------------------------------------------------------------------------------------------------


def count_all():
    gc.collect()
    process = psutil.Process()
    objects = Counter(type(each).__qualname__ for each in gc.get_objects())
    return Counter(objects, threads=process.num_threads(), descriptors=process.num_fds())


def find_growth(before):
    """Return the kinds that have grown by about one for each round. Timers and calls in flight vary by less."""
    return {kind: growth for kind, growth in (count_all() - before).items() if growth >= ROUNDS - 1}


import_server()  # otherwise a background thread imports these modules at some point between the counts
counts = Counter()
with closing(globals()[ending]()) as rounds:
    for _ in range(WARM_UP_ROUNDS):
        next(rounds)
        counts |= count_all()  # a listener that is being registered again lacks several objects
    for _ in range(ROUNDS):
        next(rounds)
    wait_until(lambda: not find_growth(counts), lambda: find_growth(counts))
