"""A workload that changes users' rights while they write, and checks that no unauthorized write is applied.

Each client is an administrator. It also opens a second session as an unprivileged "guest" user, which appends to a
ledger. The checker reads from the admin log at which indices the guest gained and lost the write right. It then
compares those indices with the log index of each ledger entry.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from random import Random
from typing import TYPE_CHECKING

from copycat.access import Right
from copycat.errors import ConfigurationError, CopycatError, PermissionDeniedError
from copycat.handle import Copycat
from copycat.io.transport.transport import Principal, Role
from copycat.raft.protocol.rights import AdminCommand, Mode
from copycat.testing.history import History
from copycat.testing.simulator.cluster import SimulatedCluster
from copycat_trials.workload.ledger import Ledger
from copycat_trials.workload.work import (
    RETRY_SECONDS,
    CheckResult,
    ClientEnvironment,
    ResourceWorkload,
    WorkloadContext,
    find_observations,
    make_check_result,
)

if TYPE_CHECKING:
    from copycat.raft.protocol.operations import WireArguments

LEDGER_PATH = "guarded"
ADMIN_COMMAND_EVENT_NAME = "act"
LEDGER_ENTRY_EVENT_NAME = "entry"
APPEND_REFUSED_EVENT_NAME = "refused"
LIVENESS_CHECK_PATH = "answered"
"""The path to which every client writes in the final liveness check. Unprivileged users need rights to it too."""

RACING_APPENDS_MAX, RACING_APPEND_INTERVAL_SECONDS = 40, 0.002
"""The maximum number of appends to send while a grant or revocation is in flight, and the interval between them."""

GRANT_OR_REVOKE_PROBABILITY = 0.3
"""The probability that an unprivileged user's write right is granted or revoked during a burst of its appends."""


class RightsWorkload(ResourceWorkload):
    """A workload in which unprivileged users append to a ledger while their write right is granted and revoked."""

    path = LEDGER_PATH

    def __init__(self, context: WorkloadContext) -> None:
        super().__init__(context)
        self._has_unprivileged_clients = False

    async def run_client(self, name: str, client: Copycat, rng: Random) -> None:
        guest = f"{name}-guest"
        everything = Right.READ | Right.WRITE | Right.CREATE
        for begin in (
            lambda: client.create(LEDGER_PATH, Ledger),
            lambda: client.access.grant(guest, LEDGER_PATH, Right.READ, prepare=True),
            lambda: client.access.grant(guest, LIVENESS_CHECK_PATH, everything, prepare=True),
            lambda: client.access.set_mode(Mode.ON),
        ):
            while not await self._try_call(begin):  # may never succeed, if late members keep the feature level down
                if self.context.is_stopped:
                    return
        ledger = await self.create(await open_unprivileged_client(self.environment, name, guest), LEDGER_PATH, Ledger)
        number = 0
        self._has_unprivileged_clients = True

        async def append() -> None:
            nonlocal number
            number += 1
            token = f"{guest}-{number}"
            try:
                await ledger.append(token)  # not counted, because most are refused
            except PermissionDeniedError:
                self.record_observation(APPEND_REFUSED_EVENT_NAME, name)

        async def run_step(calls: int) -> None:
            appending = [self.environment.run_on(name, append()) for _ in range(calls)]
            if rng.random() < GRANT_OR_REVOKE_PROBABILITY:
                change = rng.choice((partial(client.access.grant, prepare=True), client.access.revoke))
                changing = self.environment.run_on(name, change(guest, LEDGER_PATH, Right.WRITE))
                # So that an append directly follows the change in the log.
                while not changing.done() and len(appending) < RACING_APPENDS_MAX:
                    appending.append(self.environment.run_on(name, append()))
                    await asyncio.sleep(RACING_APPEND_INTERVAL_SECONDS)
                appending.append(changing)
            await asyncio.gather(*appending, return_exceptions=True)

        await self.repeat(rng, run_step, bursts=(1, 1, 4))

    async def _try_call(self, call: Callable[[], Awaitable[object]]) -> bool:
        try:
            await call()
        except CopycatError:
            await self.sleep_unless_stopped(RETRY_SECONDS)
            return False
        return True

    async def read_final_state(self, client: Copycat) -> None:
        if not self._has_unprivileged_clients:
            return
        ledger: Ledger = await client.create(LEDGER_PATH, Ledger)
        for entry, index in zip(await ledger.read(), await ledger.indices(), strict=True):
            self.record_observation(LEDGER_ENTRY_EVENT_NAME, [entry, index])
        for act in (await client.access.log()).acts:
            self.record_observation(ADMIN_COMMAND_EVENT_NAME, [act.index, act.act, [*act.arguments]])

    @classmethod
    def check_history(cls, history: History) -> Iterator[CheckResult]:
        acts, entries = (
            [event.value for event in find_observations(history, cls.path, f)]
            for f in (ADMIN_COMMAND_EVENT_NAME, LEDGER_ENTRY_EVENT_NAME)
        )
        guests = [(entry, index, str(entry).rpartition("-")[0]) for entry, index in entries]
        violations = (
            f"37: {entry} was appended at {index}, and {guest} had no right to write there"
            for entry, index, guest in guests
            if not may_write(acts, guest, index)
        )
        yield make_check_result(f"{cls.path}: no write without the write right", len(entries), violations)
        yield make_check_result(
            f"{cls.path}: refused", sum(1 for _ in find_observations(history, cls.path, APPEND_REFUSED_EVENT_NAME)), ()
        )


async def open_unprivileged_client(environment: ClientEnvironment, name: str, guest: str) -> Copycat:
    """Open a client with the certificate of the user `guest`, in the process of the client `name`."""
    if not isinstance(environment, SimulatedCluster):
        raise ConfigurationError("guests need certificates, which only a simulated cluster provides")
    transport = environment.network.transport(environment.hosts[name], Principal(Role.USER, guest, "2"))
    while True:
        try:
            return await environment.client(guest, beside=name, transport=transport)
        except CopycatError:
            continue


def may_write(acts: "Sequence[tuple[int, str, WireArguments]]", guest: str, index: int) -> bool:
    """Return whether `guest` had the write right at the log index `index`.

    Args:
        acts: The admin commands in the log, each as (index, command, arguments).
    """
    is_on = False
    rights = 0
    for at, act, arguments in acts:
        if at >= index:
            break
        if act == AdminCommand.MODE:
            is_on = [*arguments] == [Mode.ON]
        elif act in (AdminCommand.GRANT, AdminCommand.REVOKE) and [*arguments[:2]] == [guest, LEDGER_PATH]:
            rights = rights | arguments[2] if act == AdminCommand.GRANT else rights & ~arguments[2]
    return not is_on or bool(rights & Right.WRITE)
