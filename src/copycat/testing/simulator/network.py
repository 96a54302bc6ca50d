"""A simulated network with slow, broken, partitioned and one-way links, controlled by rules and a seed.

Connections behave like TCP: bytes arrive in order, or the connection ends. Within a connection, nothing is lost or
reordered. But a connection can break in the middle of a frame, bytes in flight may arrive late or never, and often only
one end notices. Messages that this end resends on a new connection can then arrive twice or out of order. A partitioned
link silently drops all traffic until it is healed.

All messages are encoded, framed and decoded by the same code that is used with real sockets.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from operator import itemgetter
from random import Random
from typing import Any

from copycat.io.transport.connection import FramedConnection
from copycat.io.transport.frame import MAX_FRAME
from copycat.io.transport.local import LocalRegistry, LocalServer, LocalTransport, Pipe
from copycat.io.transport.transport import Accept, DialError, FrameHandler, Principal, Role
from copycat.testing.simulator.loop import Host, VirtualLoop
from copycat.util.address import Address

HALF_OPEN_SECONDS = (1.0, 60.0)  # the range of delays before the other end notices a broken connection

REPEAT_SECONDS = 0.2
"""The initial TCP retransmission timeout. It doubles after each attempt, up to two minutes.

Source: Linux, TCP_RTO_MIN and TCP_RTO_MAX in include/net/tcp.h.
"""
REPEAT_SECONDS_MAX = 120.0
# A connection fails after this long without an acknowledgement. TcpTransport configures real sockets likewise.
GIVE_UP_SECONDS = 30.0

ADMIN_CERTIFICATE = Principal(Role.USER, "admin", "1")
"""The default identity of simulated clients."""

TAKEN_BYTES = 16 << 10  # the sender is notified of consumed bytes in batches of this size

PIECE_SECONDS = 0.05  # a slow link delivers data at this interval


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkRule:
    """The latency, bandwidth and failure rates of a link, which is one direction between two hosts.

    Times are in seconds. Probabilities are from 0 to 1, and apply to each write.

    Attributes:
        latency: The minimum and maximum latency.
        stall: The probability that a write and all later writes are delayed by `stall_seconds`, as when lost packets
            are retransmitted.
        cut: The probability that the connection breaks during a write.
        bytes_per_second: The bandwidth. None means no limit.
    """

    latency: tuple[float, float] = (0.0002, 0.002)
    stall: float = 0.0
    stall_seconds: tuple[float, float] = (0.2, 2.0)
    cut: float = 0.0
    bytes_per_second: float | None = None


@dataclass(slots=True)
class Link:
    """The state of one direction between two hosts: its rule, its active faults, and its held-back traffic."""

    source: str
    target: str
    rule: LinkRule | None = None  # None means the network's default rule
    blocks: int = 0
    refusals: int = 0  # the number of active faults that refuse connections
    free_at: float = 0.0  # when a slow link finishes transmitting its backlog
    held: list[tuple[int, "Wire", Callable[..., object], tuple[object, ...]]] = field(default_factory=list)


def _between(groups: Iterable[Iterable[str]], *, one_way: bool = False) -> list[tuple[str, str]]:
    """Return the (source, target) pairs of hosts that are in different groups.

    With `one_way`, return only the pairs that lead from an earlier group to a later group.
    """
    sides = [list(group) for group in groups]
    return [
        pair
        for number, side in enumerate(sides)
        for other in sides[number + 1 :]
        for near in side
        for far in other
        for pair in ([(near, far)] if one_way else [(near, far), (far, near)])
        if near != far
    ]


class SimulatedNetwork:
    """A network of simulated hosts, whose links are created on demand.

    Args:
        rng: The source of random delays and faults.
        rule: The rule for every link that has no rule of its own.
        on_delivery: Called with (source, target, connection, data) for all data that arrives.

    Attributes:
        faults: The number of times that each type of fault has occurred.
    """

    def __init__(
        self,
        loop: VirtualLoop,
        chooser: Random,
        *,
        rule: LinkRule | None = None,
        on_delivery: Callable[[str, str, int, bytes], object] = lambda *_: None,
    ) -> None:
        self.loop = loop
        self.rule = rule if rule is not None else LinkRule()
        self.registry = LocalRegistry()
        self.faults: Counter[str] = Counter()
        self.on_delivery = on_delivery
        self.chooser = chooser
        self._links: dict[tuple[str, str], Link] = {}
        self._places: dict[Address, Host] = {}  # the current or most recent listener at each address
        self._wires: dict[Host, dict[Wire, None]] = {}
        self._numbers = 0
        self._sent = 0
        self._dark: dict[str, None] = {}  # these hosts do not respond, not even with a refusal

    def transport(
        self, host: Host, principal: Principal | None = None, *, max_frame: int = MAX_FRAME
    ) -> "SimulatedTransport":
        """Return a Transport for programs on `host`.

        Args:
            principal: The identity in the programs' certificate, or None if they have no certificate.
        """
        return SimulatedTransport(self, host, principal, max_frame=max_frame)

    # -- links -------------------------------------------------------------------------------------------------------

    def link(self, source: str, target: str) -> Link:
        """Return the link from `source` to `target`, creating it if necessary."""
        link = self._links.get((source, target))
        if link is None:
            link = self._links[source, target] = Link(source, target)
        return link

    def set_rule(self, rule: LinkRule | None, *pairs: tuple[str, str]) -> None:
        """Set the rule of the given (source, target) links, or reset them to the default if `rule` is None.

        Without `pairs`, replace the default rule, and apply it to all existing and future links.
        """
        for source, target in pairs:
            self.link(source, target).rule = rule
        if not pairs:
            self.rule = rule if rule is not None else LinkRule()
            for link in self._links.values():
                link.rule = None

    def is_open(self, source: str, target: str) -> bool:
        """Return whether the link from `source` to `target` is neither blocked nor refusing connections."""
        link = self.link(source, target)
        return not (link.blocks or link.refusals)

    def block(self, source: str, target: str) -> None:
        """Drop all traffic from `source` to `target` until `unblock` has been called once for each `block`."""
        self.link(source, target).blocks += 1

    def unblock(self, source: str, target: str) -> None:
        """Undo one `block`. Held-back data is sent in order, at the next retransmission of its connection."""
        link = self.link(source, target)
        link.blocks = max(0, link.blocks - 1)
        if not link.blocks:
            held = sorted(link.held, key=itemgetter(0))
            link.held = []
            for number, wire, callback, arguments in held:
                wire.silent_until = wire.next_repetition()
                self._schedule(link, number, wire, callback, arguments)

    def mute(self, source: str, target: str) -> None:
        """Drop all further traffic, in both directions, on the existing connections from `source` to `target`.

        This simulates a firewall that has lost its connection state. New connections work normally.
        """
        for wires in self._wires.values():
            for wire in wires:
                if wire.is_dialled and (wire.host.name, wire.other.host.name) == (source, target):
                    wire.is_mute = wire.other.is_mute = True

    def _hold(self, link: Link, number: int, wire: "Wire", *what: Any) -> None:
        """Queue a delivery on a blocked link until the link is unblocked. `what` is the callback and its arguments."""
        link.held.append((number, wire, *what))
        self._lost(wire)

    def _lost(self, wire: "Wire") -> None:
        if wire.lost_at is None:
            wire.lost_at = self.loop.now
            self.loop.call_at_true(self.loop.now + GIVE_UP_SECONDS, self._give_up, wire, wire.lost_at)

    def _give_up(self, wire: "Wire", lost_at: float) -> None:
        """Fail the connection at the sending end, unless some of its data has arrived since `lost_at`."""
        if wire.lost_at == lost_at:
            self.faults["connection given up"] += 1
            wire.break_off(TimeoutError("nothing was acknowledged"))

    def separate(self, *groups: Iterable[str], one_way: bool = False) -> Callable[[], None]:
        """Partition groups of hosts from one another, and return a function that heals the partition.

        With `one_way`, block only the traffic from each group to the later groups.
        """
        cut = _between(groups, one_way=one_way)
        for source, target in cut:
            self.block(source, target)

        def mend() -> None:
            for source, target in cut:
                self.unblock(source, target)
            cut.clear()

        return mend

    def refuse(self, *groups: Iterable[str]) -> Callable[[], None]:
        """Reset all connections between groups of hosts, and refuse new connections, like a rejecting firewall.

        The hosts keep running, and notice the failure immediately.

        Returns:
            A function that heals the partition.
        """
        cut = [self.link(*pair) for pair in _between(groups)]
        for link in cut:
            link.refusals += 1
        for wires in list(self._wires.values()):
            for wire in list(wires):
                if self.link(wire.host.name, wire.other.host.name).refusals:
                    wire.break_off(ConnectionResetError("the network refused"))

        def mend() -> None:
            for link in cut:
                link.refusals = max(0, link.refusals - 1)
            cut.clear()

        return mend

    def heal(self) -> None:
        """Remove all partitions and link faults, and restore the default latency."""
        self.set_rule(replace(self.rule, stall=0.0, cut=0.0, bytes_per_second=None, latency=LinkRule().latency))
        for link in list(self._links.values()):
            link.free_at = 0.0
            link.refusals = 0
            while link.blocks:
                self.unblock(link.source, link.target)

    # -- hosts -------------------------------------------------------------------------------------------------------

    def listens(self, address: Address, host: Host) -> None:
        """Record that `host` listens on `address`."""
        self._places[address] = host

    def went_down(self, host: Host, *, dark: bool) -> None:
        """Remove the listeners and connections of a host that has died.

        Args:
            power_lost: Whether the whole machine failed, so that its peers' connections stay half open. Otherwise the
                operating system resets the connections.
        """
        if dark:
            self._dark[host.name] = None
        for address, place in self._places.items():
            if place is host and (server := self.registry.find(address)) is not None:
                self.registry.unregister(server)
        for wire in self._wires.pop(host, {}):
            wire.is_gone = True
            if not dark:
                self.carry(wire, wire.other._on_end, ConnectionResetError("the process ended"))

    def came_up(self, host: Host) -> None:
        """Record that a host is powered on again. It resets its former connections when a peer writes to them."""
        self._dark.pop(host.name, None)

    # -- traffic -----------------------------------------------------------------------------------------------------

    async def dial(self, source: Host, address: Address) -> tuple[Host, LocalServer]:
        """Return the host and server that listen on `address`, after a simulated round trip.

        Raises:
            DialError: If the connection is refused.
        """
        answer: asyncio.Future[tuple[Host, LocalServer]] = self.loop.create_future()
        place = self._places.get(address)
        target = place.name if place is not None else str(address)

        def ask() -> None:
            host = self._places.get(address)
            server = self.registry.find(address)
            if target in self._dark or self.link(source.name, target).blocks:
                return  # no answer
            if self.link(source.name, target).refusals:
                host = server = None
            self._later(self.link(target, source.name), source, tell, host, server)

        def tell(host: Host | None, server: LocalServer | None) -> None:
            if answer.done() or self.link(target, source.name).blocks:
                return
            if host is None or server is None:
                answer.set_exception(DialError(address, "connection refused", refused=True))
            else:
                answer.set_result((host, server))

        self._later(self.link(source.name, target), None, ask)
        return await answer

    def _later(self, link: Link, host: Host | None, callback: Callable[..., object], *arguments: object) -> None:
        delay = self.chooser.uniform(*(link.rule or self.rule).latency)
        self.loop.call_at_true(self.loop.now + delay, callback, *arguments, on=host)

    def connect(self, near: "Wire", far: "Wire") -> None:
        """Join two wires into one connection, of which `near` is the initiating end."""
        self._numbers += 1
        for wire in (near, far):
            wire.number = self._numbers
            self._wires.setdefault(wire.host, {})[wire] = None
        near.other, far.other, near.is_dialled = far, near, True

    def forget(self, wire: "Wire") -> None:
        """Stop tracking a wire that has been closed."""
        self._wires.get(wire.host, {}).pop(wire, None)

    def carry(self, wire: "Wire", callback: Callable[..., object], *arguments: object) -> None:
        """Run `callback` at the other end of `wire`, after the link's delay and after all earlier deliveries."""
        self._sent += 1
        link = self.link(wire.host.name, wire.other.host.name)
        if wire.is_mute:
            self._lost(wire)
        elif link.blocks:
            self._hold(link, self._sent, wire, callback, arguments)
        else:
            self._schedule(link, self._sent, wire, callback, arguments)

    def piece_bytes(self, wire: "Wire") -> int | None:
        """Return the number of bytes that the wire's link delivers at a time, or None if its bandwidth is unlimited."""
        rule = self.link(wire.host.name, wire.other.host.name).rule or self.rule
        return None if rule.bytes_per_second is None else max(1, int(rule.bytes_per_second * PIECE_SECONDS))

    def _schedule(
        self, link: Link, number: int, wire: "Wire", callback: Callable[..., object], arguments: tuple[object, ...]
    ) -> None:
        rule = link.rule or self.rule
        chooser = self.chooser
        data = arguments[0] if arguments and isinstance(arguments[0], bytes) else None
        when = max(self.loop.now, wire.host.free_at, wire.silent_until)
        if data is not None and rule.bytes_per_second is not None:
            when = link.free_at = max(when, link.free_at) + len(data) / rule.bytes_per_second
            self.faults["slow link"] += 1
        when += chooser.uniform(*rule.latency)
        if data is not None and rule.stall and chooser.random() < rule.stall:
            when += chooser.uniform(*rule.stall_seconds)
            self.faults["stalled write"] += 1
        wire.arrival = max(wire.arrival, when)
        if data is not None and rule.cut and chooser.random() < rule.cut:
            self._break(link, number, wire, data)
        else:
            self._arrive_at(wire.arrival, link, number, wire, callback, arguments)

    def _arrive_at(self, when: float, link: Link, number: int, wire: "Wire", *what: Any) -> None:
        self.loop.call_at_true(when, self._arrive, link, number, wire, *what)

    def _arrive(
        self, link: Link, number: int, wire: "Wire", callback: Callable[..., object], arguments: tuple[object, ...]
    ) -> None:
        """Pass a delivery to the target host, unless the link was blocked or the host died while it was in flight."""
        if link.blocks:  # blocked after the data was sent
            self._hold(link, number, wire, callback, arguments)
            return
        wire.lost_at = None
        if wire.other.is_gone:
            if link.target not in self._dark:
                self._reset(wire)
        else:
            self.loop.call_soon(
                self._hand_over, link, wire, callback, arguments, context=wire.other.host.context.copy()
            )

    def _hand_over(
        self, link: Link, wire: "Wire", callback: Callable[..., object], arguments: tuple[object, ...]
    ) -> None:
        """Run a delivery's callback on the receiving host, or reset the connection if that end is closed."""
        data = arguments[0] if arguments and isinstance(arguments[0], bytes) else None
        if data is not None and wire.other.is_over:
            self._reset(wire)
            return
        if data is not None:
            self.on_delivery(link.source, link.target, wire.number, data)
        callback(*arguments)

    def _reset(self, wire: "Wire") -> None:
        """Send a TCP reset to `wire`, whose peer no longer knows the connection."""
        if not wire.is_over:
            self.carry(wire.other, wire._on_end, ConnectionResetError("the other end is gone"))

    def _break(self, link: Link, number: int, wire: "Wire", data: bytes) -> None:
        """Break the connection in a randomly chosen way while `data` is in flight."""
        chooser = self.chooser
        manner = chooser.choice(("lost", "cut within a write", "late", "half open"))
        self.faults[f"connection broken: {manner}"] += 1
        error = ConnectionResetError("the network broke the connection")
        other = wire.other
        at = wire.arrival
        if manner == "cut within a write":
            self._arrive_at(at, link, number, wire, other._on_data, (data[: chooser.randrange(len(data))],))
        elif manner == "late":  # the data arrives after its copy was resent on another connection
            at += chooser.uniform(0.05, 3.0)
            self._arrive_at(at, link, number, wire, other._on_data, (data,))
        elif manner == "half open":
            at += chooser.uniform(*HALF_OPEN_SECONDS)
        wire.arrival = at
        self._arrive_at(at, link, number, wire, other._on_end, (error,))
        wire.break_off(error)


class SimulatedTransport(LocalTransport):
    """The Transport that connects one simulated host to a SimulatedNetwork."""

    def __init__(
        self, network: SimulatedNetwork, host: Host, principal: Principal | None = None, *, max_frame: int = MAX_FRAME
    ) -> None:
        super().__init__(network.registry, max_frame=max_frame, principal=principal)
        self._network = network
        self._host = host

    async def connect(
        self, address: Address, hello: bytes, handler: FrameHandler, *, timeout: float = 5.0
    ) -> FramedConnection:
        """Dial `address`; see `Transport.connect`."""
        group = self.dialling_group(hello)
        network = self._network
        connection = FramedConnection(group, handler, hello=hello, remote=str(address))
        try:
            async with asyncio.timeout(timeout):
                host, server = await network.dial(self._host, address)
                near = Wire(network, self._host, connection, peer=str(address))
                far = Wire(network, host, None, peer=f"{self._host.name}:{next(self.registry.dials)}")
                network.connect(near, far)
                far.principal = self.principal
                network.carry(near, server.on_dial, far)
                connection.connection_made(near)
                await connection.wait_open()
            self.check_open()
        except BaseException as error:
            connection.abandon()
            if isinstance(error, TimeoutError):
                raise DialError(address, f"no answer within {timeout:g} s") from error
            raise
        return connection

    async def listen(self, address: Address, accept: Accept, handler: FrameHandler) -> LocalServer:
        """Listen on `address`; see `Transport.listen`."""
        server = await super().listen(address, accept, handler)
        self._network.listens(server.address, self._host)
        return server


class Wire(Pipe):
    """One end of a connection through a simulated network."""

    other: "Wire"

    def __init__(self, network: SimulatedNetwork, host: Host, protocol: asyncio.Protocol | None, *, peer: str) -> None:
        super().__init__(network.loop, protocol, peer=peer)
        self.host = host
        self.number = 0
        self.arrival = 0.0  # when the most recently sent data arrives
        self.lost_at: float | None = None  # when sent data stopped arriving
        self.silent_until = 0.0  # in true time
        self.is_dialled = False
        self.is_gone = False
        self.is_mute = False
        self._network = network
        self._taken = 0  # consumed here, but not yet reported to the sender

    @property
    def is_over(self) -> bool:
        """Whether this end of the connection is closed or its host has died."""
        return self.is_gone or self._lost

    def next_repetition(self) -> float:
        """Return the time at which TCP would next retransmit this end's lost data."""
        now = self._network.loop.now
        at = now if self.lost_at is None else self.lost_at
        wait = REPEAT_SECONDS
        while at < now:
            at = at + wait
            wait = min(2 * wait, REPEAT_SECONDS_MAX)
        return at

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Send `data`, in chunks if the link has limited bandwidth."""
        size = self._network.piece_bytes(self) or len(data)
        for at in range(0, len(data), size):
            super().write(data[at : at + size])

    def break_off(self, error: Exception) -> None:
        """Close this end of the connection, and report `error` to its protocol."""
        if not self._closing:
            self._closing = True
            self.host.call(self.loop.call_soon, self._lose, error)

    def _tell(self, callback: Callable[..., object], *arguments: object) -> None:
        if not self.is_gone:
            self._network.carry(self, callback, *arguments)

    def _tell_taken(self, size: int) -> None:
        """Report consumed bytes to the sender, in batches that are too small to trigger its flow control."""
        self._taken += size
        if self._taken > TAKEN_BYTES:
            self._tell(self.other._on_taken, self._taken)
            self._taken = 0

    def _lose(self, error: Exception | None) -> None:
        super()._lose(error)
        self._network.forget(self)
