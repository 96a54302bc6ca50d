"""A workload in which all clients join a group, under their own names or under one name that they all share.

All members must see the same member list at the same version. `GroupModel` searches for an order of the recorded calls
in which no client is listed before it joins or after it leaves. A member whose session expires must reappear with its
next session. At the end, all clients have left, and the group must be empty.
"""

import asyncio
from collections.abc import Hashable, Iterator
from contextlib import AsyncExitStack
from functools import partial
from random import Random

from copycat.coordination import DistributedGroup, Team
from copycat.errors import CopycatError, MembershipLostError, Outcome
from copycat.handle import Copycat
from copycat.testing.history import History
from copycat.testing.models import GroupModel
from copycat.testing.recorder import Caller
from copycat_trials.workload.work import (
    CALL_TIMEOUT_SECONDS,
    RETRY_SECONDS,
    CheckResult,
    ResourceWorkload,
    check_linearizable,
    find_observations,
    make_check_result,
    reported_violations,
)

MEMBER_LIST_EVENT_NAME = "seen"
SHARED_MEMBER_NAME = "the one"  # belongs to whichever client joined under it last
FINAL_READ_TIMEOUT_SECONDS = 60.0  # longer than any session timeout


class GroupWorkload(ResourceWorkload):
    """A workload in which every client repeatedly joins a group, lists its members, and leaves."""

    path = "team"

    async def run_client(self, name: str, client: Copycat, rng: Random) -> None:
        group: DistributedGroup[str] = await self.create(client, self.path, DistributedGroup[str])
        caller, leaver = self.recorder.caller(self.path), self.recorder.caller(self.path)
        number = 0

        async def run_step() -> None:
            nonlocal number
            number += 1
            member = rng.choice((name, name, SHARED_MEMBER_NAME))
            said = f"{name}-{number}"
            try:
                async with AsyncExitStack() as scopes:
                    join = partial(self._join, scopes, group.join(member, said))
                    team: Team[str] = await caller.record("join", join, value=said, result=lambda _: None)
                    await self._observe_members(group, team, rng, caller)
                    scope = scopes.pop_all()
                await leaver.record("leave", partial(self._leave, scope, client), value=said)
            except MembershipLostError:
                pass  # another client has joined under this name

        await self.repeat(rng, lambda _: self.call_and_count_outcome(run_step))

    async def _join(self, scopes: AsyncExitStack, team: Team[str]) -> Team[str]:
        try:
            return await scopes.enter_async_context(team)
        except CopycatError as error:
            # A join can fail after it has written its entry. It removes that entry, but others may have seen it.
            error.outcome = Outcome.UNKNOWN
            raise

    async def _observe_members(
        self, group: DistributedGroup[str], team: Team[str], rng: Random, caller: Caller
    ) -> None:
        for _ in range(rng.choice((1, 3, 10))):
            self.record_observation(MEMBER_LIST_EVENT_NAME, [team.name, team.version, dict(team)])
            ask = partial(group.members, timeout=CALL_TIMEOUT_SECONDS)
            await caller.record("members", ask, result=lambda members: sorted(members.values()))
            await asyncio.sleep(rng.uniform(0, 1))
        await team.wait_for(lambda team: team.name in team)

    async def _leave(self, scope: AsyncExitStack, client: Copycat) -> None:
        """Leave the group, and wait until the cluster has applied the departure.

        A client's commands are applied in order, so this method waits for a no-op command that it sends afterwards.
        """
        await scope.aclose()
        await client.delete("nothing", timeout=CALL_TIMEOUT_SECONDS)

    async def read_final_state(self, client: Copycat) -> None:
        """Check that the group becomes empty after all clients have left or died (invariant 20)."""
        group: DistributedGroup[str] = await client.create(self.path, DistributedGroup[str])
        end = self.environment.now + FINAL_READ_TIMEOUT_SECONDS
        while members := await group.members():
            if self.environment.now > end:
                self.report_violation(f"20: all clients have left, but the group still has the members {members}")
                return
            await asyncio.sleep(RETRY_SECONDS)

    @classmethod
    def check_history(cls, history: History) -> Iterator[CheckResult]:
        teams: dict[int, tuple[tuple[Hashable, Hashable], ...]] = {}  # by version
        violations = [*reported_violations(history, cls.path)]
        seen = [event.value for event in find_observations(history, cls.path, MEMBER_LIST_EVENT_NAME)]
        for name, version, team in seen:
            known = teams.setdefault(version, team)
            if known != team:
                violations.append(
                    f"38: {name} saw the team {dict(team)} at version {version}; another client saw {dict(known)}"
                )
        yield make_check_result(f"{cls.path}: all members see the same team", len(seen), violations, parts=len(teams))
        yield check_linearizable(history, cls.path, GroupModel(), "20")
