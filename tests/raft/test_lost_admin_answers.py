"""An admin command whose answer is lost says so, and is not sent again if a second copy could do harm."""

import asyncio
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

import pytest

from copycat.access import Access, Mode, Right
from copycat.errors import ConfigurationError, IndeterminateError, NoLeaderError, Outcome
from copycat.raft.inquiry import administer, change_members
from copycat.raft.protocol.members import Change, ChangeRequest
from copycat.raft.protocol.rights import AdminCommand
from copycat.raft.protocol.status import AccessRequest
from copycat.raft.protocol.wire import Tag
from copycat.testing import LinkRule, SimulatedCluster, simulate
from tests.support.users import ADMIN, ClusterOfUsers
from tests.support.virtual_time import virtual


class LosingTransport:
    """Loses the first answer to an admin command or a membership change, and then calls `on_loss`.

    With `stays_silent`, that connection delivers nothing more.
    """

    def __init__(
        self, client: Any, on_loss: Callable[[], object] = lambda: None, *, stays_silent: bool = False
    ) -> None:
        self._stays_silent = stays_silent
        self._silent = None
        self._transport = client._session.transport
        self._on_loss = on_loss
        self.answer_count = 0

    async def connect(self, address: Any, hello: bytes, on_frames: Any, **options: Any) -> Any:
        def filter_frames(connection: Any, frames: list[bytes]) -> None:
            if any(frame[0] in (Tag.ACCESS_ANSWER, Tag.MEMBERS_CHANGED) for frame in frames):
                self.answer_count += 1
                if self.answer_count == 1:
                    self._silent = connection if self._stays_silent else None
                    self._on_loss()
                    return
            if connection is not self._silent:
                on_frames(connection, frames)

        return await self._transport.connect(address, hello, filter_frames, **options)


def addresses(cluster: SimulatedCluster) -> list[Any]:
    return [member.endpoint for member in cluster.members]


@pytest.mark.parametrize("stays_silent", [False, True])
def test_grant_whose_answer_is_lost_does_not_undo_a_later_revocation(stays_silent: bool) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        cc, revoking = await cluster.client(), []
        transport = LosingTransport(
            cc, lambda: revoking.append(asyncio.create_task(cc.access.revoke("ann", "a"))), stays_silent=stays_silent
        )
        grant = AccessRequest(AdminCommand.GRANT, ["ann", "a", int(Right.READ)])
        with (
            pytest.raises(IndeterminateError, match="grant: the outcome is unknown") if stays_silent else nullcontext()
        ):
            await administer(transport, addresses(cluster), grant, None)
        await revoking[0]
        assert (await cc.access.show()).users == {}

    simulate(scenario, 1, seed=1)


@pytest.mark.parametrize(
    "request_",
    [
        AccessRequest(AdminCommand.SHOW),
        AccessRequest(AdminCommand.END_SESSION, [12345]),
        AccessRequest(AdminCommand.REVOKE_CERTIFICATE, ["ann", "ab"]),
    ],
    ids=lambda request: request.act,
)
def test_command_whose_second_copy_is_harmless_survives_a_lost_answer(request_: AccessRequest) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        transport = LosingTransport(await cluster.client())
        await administer(transport, addresses(cluster), request_, 10)
        assert transport.answer_count == 2

    simulate(scenario, 1, seed=1)


@pytest.mark.parametrize("may_resend", [False, True])
def test_membership_change_has_an_unknown_outcome_after_a_lost_answer(may_resend: bool) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        transport = LosingTransport(await cluster.client())
        change = ChangeRequest(Change.PROMOTE, "stranger")
        with pytest.raises(ConfigurationError if may_resend else IndeterminateError) as raised:
            await change_members(transport, addresses(cluster), change, 10, may_resend=may_resend)
        assert raised.value.outcome is Outcome.UNKNOWN
        assert transport.answer_count == 1 + may_resend

    simulate(scenario, 1, seed=1)


@pytest.mark.parametrize("delay", [0, 0.3, 1])
def test_command_that_begins_during_an_election_succeeds(delay: float) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        cc = await cluster.client(timeout=30)
        leader = cluster.leader()
        cluster.crash(leader, power=True)
        await asyncio.sleep(delay)
        await cc.access.grant("ann", "a", Right.READ, prepare=True)
        assert (await cc.access.show()).users == {"ann": {"a": Right.READ}}
        cluster.start(leader)

    simulate(scenario, seed=1)


@pytest.mark.parametrize("is_crash", [False, True])
def test_command_in_flight_at_a_leader_change_is_applied_once(is_crash: bool) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        cc = await cluster.client(timeout=30, session_timeout=60)

        async def change_leader(delay: float) -> None:
            await asyncio.sleep(delay)
            leader = cluster.leader()
            if is_crash:
                cluster.crash(leader)
                await asyncio.sleep(3)
                cluster.start(leader)
            else:
                await cc._session.transfer_leadership(next(each for each in cluster.nodes if each != leader), 10)
            await asyncio.sleep(2)

        for step in range(12):
            await cc.access.grant("ann", "a", Right.READ, prepare=True)
            changing = asyncio.create_task(change_leader(step * 0.001))
            await asyncio.sleep(0 if is_crash else 0.008)
            await cc.access.revoke("ann", "a", Right.READ)  # a second copy would raise
            assert (await cc.access.show()).users == {}
            await changing

    simulate(scenario, seed=1, rule=LinkRule(latency=(0.001, 0.001)))


def test_command_is_not_sent_while_there_is_no_leader() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        cc = await cluster.client(timeout=2, session_timeout=60)
        followers = [name for name in cluster.nodes if name != cluster.leader()]
        cluster.crash(*followers)
        with pytest.raises(NoLeaderError, match="no answer from a leader"):
            await cc.access.grant("ann", "a", Right.READ, prepare=True)
        cluster.start(*followers)
        await asyncio.sleep(10)
        assert (await cc.access.show()).users == {}

    simulate(scenario, seed=1)


def test_both_steps_of_a_revocation_share_its_timeout() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        cc = await cluster.client()
        await cc.access.grant("ann", "a", Right.READ, prepare=True)
        began = cluster.now
        await cc.access.show()
        timeout = 1.5 * (cluster.now - began)
        began = cluster.now
        with pytest.raises(NoLeaderError):
            await Access(cc._session, timeout).revoke("ann", "a")
        assert cluster.now - began < timeout + 0.01

    simulate(scenario, 1, seed=1, rule=LinkRule(latency=(0.1, 0.1)))


@virtual
async def test_search_for_the_leader_needs_no_right_and_is_not_recorded_as_a_refusal() -> None:
    async with ClusterOfUsers() as cluster:
        admin = await cluster.user(ADMIN)
        await admin.access.grant("ann", "", Right.ADMINISTER, prepare=True)
        await admin.access.set_mode(Mode.ON)
        for member in cluster.members:
            await (await cluster.user("ann", to=member)).access.grant("bob", member, Right.READ, prepare=True)
        assert (await admin.access.log()).refusals == []


@pytest.mark.parametrize("members", [1, 3])
def test_slow_command_gets_its_own_answer_if_the_audit_log_cannot_confirm_it(members: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        cc = await cluster.client(timeout=30, session_timeout=60)
        anonymous = cluster.network.transport(cluster.hosts["client-1"], None)  # which may not read the audit log

        async def run_slowly(transport: Any, act: AdminCommand, *arguments: str | int) -> None:
            for name in cluster.nodes:
                cluster.stall_disk(name, 1.3)
            await administer(transport, addresses(cluster), AccessRequest(act, [*arguments]), 2.4)

        await run_slowly(anonymous, AdminCommand.QUOTA, "path", "a", 5, 0, 0, 0)
        with pytest.raises(ConfigurationError, match="was not granted"):
            await run_slowly(cc._session.transport, AdminCommand.REVOKE, "ann", "a", int(Right.READ))

    simulate(scenario, members, seed=1)
