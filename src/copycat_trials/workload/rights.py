"""A workload that changes users' rights while they write, and checks that no unauthorized write is applied.

Each client is an administrator, and has a guest user that appends to a dedicated ledger. The admin log shows the
indices at which a guest gained and lost the write right, and the ledger shows the index of each entry.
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
"""The path to which every client, including guests, writes in the simulation's final liveness check."""

HURRY_MAX, HURRY_SECONDS = 40, 0.002
"""The maximum number and the spacing of the appends that race with a grant or revocation."""

CHANGE_SHARE = 0.3
"""The probability that a client grants or revokes its guest's write right during a burst of appends."""


class RightsWork(Work):
    """A workload in which guest users append to a ledger while their write right is granted and revoked."""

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
            while not await self._is_done(begin):  # may never succeed, if late members keep the feature level down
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
                await ledger.append(token)  # not counted, because most are refused
            except PermissionDeniedError:
                self.note(REFUSED, name)

        async def act(calls: int) -> None:
            appending = [self.ground.run_on(name, append()) for _ in range(calls)]
            if chooser.random() < CHANGE_SHARE:
                change = chooser.choice((client.access.grant, client.access.revoke))
                changing = self.ground.run_on(name, change(guest, PATH, Right.WRITE))
                # So that an append directly follows the change in the log.
                while not changing.done() and len(appending) < HURRY_MAX:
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
    """Open a client with the certificate of the user `guest`, in the process of the client `name`."""
    if not isinstance(ground, SimulatedCluster):
        raise ConfigurationError("guests need certificates, which only a simulated cluster makes up")
    transport = ground.network.transport(ground.hosts[name], Principal(Role.USER, guest, "2"))
    while True:
        try:
            return await ground.client(guest, beside=name, transport=transport)
        except CopycatError:
            continue


def may_write(acts: Sequence[tuple[int, str, Sequence[Any]]], guest: str, index: int) -> bool:
    """Return whether `guest` had the write right at the log index `index`.

    Args:
        acts: The admin commands in the log, each as (index, command, arguments).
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
