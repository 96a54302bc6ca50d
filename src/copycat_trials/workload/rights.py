"""Users whose rights change while they work: nothing takes effect to which a user has no right.

Each client may administer. Beside it there is a guest, who appends to a ledger of its own kind. The log says at which
index the guest got the right to write, and lost it. The ledger says at which index each entry was appended.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from random import Random
from typing import Any

from copycat.access import Right
from copycat.errors import ConfigurationError, CopycatError, PermissionDeniedError
from copycat.handle import Copycat
from copycat.io.transport.transport import Principal, Role
from copycat.raft.protocol.rights import Act, Mode
from copycat.testing.history import History
from copycat.testing.simulator.cluster import SimulatedCluster
from copycat_trials.workload.ledger import Ledger
from copycat_trials.workload.work import RETRY_SECONDS, Check, ClientGround, Site, Work, checked, notes

PATH = "guarded"
ACT = "act"
ENTRY = "entry"
REFUSED = "refused"
OPEN_PATH = "answered"
"""Where the simulation sees whether a client is answered: guests write there, too."""

HURRY_MAX, HURRY_SECONDS = 40, 0.002
"""So many calls, and so soon one after the other, while a right is given or taken."""

CHANGE_SHARE = 0.3
"""Of what a client does here is to give its guest the right to write, or to take it."""


class RightsWork(Work):
    """Guests append, and do not always have the right to."""

    path = PATH

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        self._has_guests = False

    async def use(self, name: str, client: Copycat, chooser: Random) -> None:
        guest = f"{name}-guest"
        everything = Right.READ | Right.WRITE | Right.CREATE
        for begin in (
            lambda: client.create(PATH, Ledger),
            lambda: client.access.grant(guest, PATH, Right.READ),
            lambda: client.access.grant(guest, OPEN_PATH, everything),
            lambda: client.access.set_mode(Mode.ON),
        ):
            while not await self._is_done(begin):  # perhaps never: members that came late keep levels from rising
                if self.site.is_over:
                    return
        ledger = await self.create(await open_guest(self.ground, name, guest), PATH, Ledger)
        number = 0
        self._has_guests = True

        async def append() -> None:
            nonlocal number
            number += 1
            token = f"{guest}-{number}"
            try:
                await ledger.append(token)  # not counted: most are refused
            except PermissionDeniedError:
                self.note(REFUSED, name)

        async def act(calls: int) -> None:
            appending = [self.ground.run_on(name, append()) for _ in range(calls)]
            if chooser.random() < CHANGE_SHARE:
                change = chooser.choice((client.access.grant, client.access.revoke))
                changing = self.ground.run_on(name, change(guest, PATH, Right.WRITE))
                while not changing.done() and len(appending) < HURRY_MAX:  # so some stands in the log right after it
                    appending.append(self.ground.run_on(name, append()))
                    await asyncio.sleep(HURRY_SECONDS)
                appending.append(changing)
            await asyncio.gather(*appending, return_exceptions=True)

        await self.repeat(chooser, act, bursts=(1, 1, 4))

    async def _is_done(self, call: Callable[[], Awaitable[object]]) -> bool:
        try:
            await call()
        except CopycatError:
            await self.rest(RETRY_SECONDS)
            return False
        return True

    async def conclude(self, client: Copycat) -> None:
        if not self._has_guests:
            return
        ledger: Ledger = await client.create(PATH, Ledger)
        for entry, index in zip(await ledger.read(), await ledger.indices(), strict=True):
            self.note(ENTRY, [entry, index])
        for act in (await client.access.log()).acts:
            self.note(ACT, [act.index, act.act, [*act.arguments]])

    @classmethod
    def judge(cls, history: History) -> Iterator[Check]:
        acts, entries = ([event.value for event in notes(history, cls.path, f)] for f in (ACT, ENTRY))
        guests = [(entry, index, str(entry).rpartition("-")[0]) for entry, index in entries]
        breaches = (
            f"37: {entry} was appended at {index}, and {guest} had no right to write there"
            for entry, index, guest in guests
            if not may_write(acts, guest, index)
        )
        yield checked(f"{cls.path}: nothing without the right", len(entries), breaches)
        yield checked(f"{cls.path}: refused", sum(1 for _ in notes(history, cls.path, REFUSED)), ())


async def open_guest(ground: ClientGround, name: str, guest: str) -> Copycat:
    """Open a client in the process of the client `name`, with a certificate of its own."""
    if not isinstance(ground, SimulatedCluster):
        raise ConfigurationError("guests need certificates, which only a simulated cluster makes up")
    transport = ground.network.transport(ground.hosts[name], Principal(Role.USER, guest, "2"))
    while True:
        try:
            return await ground.client(guest, beside=name, transport=transport)
        except CopycatError:
            continue


def may_write(acts: Sequence[tuple[int, str, Sequence[Any]]], guest: str, index: int) -> bool:
    """Whether the guest had the right to, by what had been done before this index.

    Args:
        acts: from the log, each with its index, the act and its arguments.
    """
    is_on = False
    rights = 0
    for at, act, arguments in acts:
        if at >= index:
            break
        if act == Act.MODE:
            is_on = [*arguments] == [Mode.ON]
        elif act in (Act.GRANT, Act.REVOKE) and [*arguments[:2]] == [guest, PATH]:
            rights = rights | arguments[2] if act == Act.GRANT else rights & ~arguments[2]
    return not is_on or bool(rights & Right.WRITE)
