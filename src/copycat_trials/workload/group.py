"""A workload in which all clients join a group, under their own names or under one contested name.

All members must see the same team at the same version. `GroupModel` searches for an order of the recorded calls in
which no client is listed before it joins or after it leaves. A member that stays must reappear after each lost session.
At the end, all clients have left, and the group must be empty.
"""

import asyncio
from collections.abc import Iterator
from contextlib import AsyncExitStack
from functools import partial
from random import Random
from typing import Any

from copycat.coordination import DistributedGroup, Team
from copycat.errors import MembershipLostError
from copycat.handle import Copycat
from copycat.testing.history import History
from copycat.testing.models import GroupModel
from copycat.testing.recorder import Caller
from copycat_trials.workload.work import (
    CALL_SECONDS,
    RETRY_SECONDS,
    Check,
    Work,
    breaches_seen,
    checked,
    linearizable,
    notes,
)

SEEN = "seen"
WANTED = "the one"  # belongs to whichever client joined under it last
CONCLUDE_SECONDS = 60.0  # longer than any session timeout


class GroupWork(Work):
    """A workload in which every client repeatedly joins a group, lists its members, and leaves."""

    path = "team"

    async def use(self, name: str, client: Copycat, chooser: Random) -> None:
        group: DistributedGroup[str] = await self.create(client, self.path, DistributedGroup[str])
        caller, leaver = self.recorder.caller(self.path), self.recorder.caller(self.path)
        number = 0

        async def act() -> None:
            nonlocal number
            number += 1
            member = chooser.choice((name, name, WANTED))
            said = f"{name}-{number}"
            try:
                async with AsyncExitStack() as scopes:
                    join = partial(scopes.enter_async_context, group.join(member, said))
                    team: Team[str] = await caller.record("join", join, value=said, result=lambda _: None)
                    await self._stay(group, team, chooser, caller)
                    scope = scopes.pop_all()
                await leaver.record("leave", partial(self._leave, scope, client), value=said)
            except MembershipLostError:
                pass  # another client has joined under this name

        await self.repeat(chooser, lambda _: self.counted(act))

    async def _stay(self, group: DistributedGroup[str], team: Team[str], chooser: Random, caller: Caller) -> None:
        for _ in range(chooser.choice((1, 3, 10))):
            self.note(SEEN, [team.name, team.version, dict(team)])
            ask = partial(group.members, timeout=CALL_SECONDS)
            await caller.record("members", ask, result=lambda members: sorted(members.values()))
            await asyncio.sleep(chooser.uniform(0, 1))
        await team.wait_for(lambda team: team.name in team)

    async def _leave(self, scope: AsyncExitStack, client: Copycat) -> None:
        """Leave the group, and await a further command, which proves that the leave was applied before it."""
        await scope.aclose()
        await client.delete("nothing", timeout=CALL_SECONDS)

    async def conclude(self, client: Copycat) -> None:
        """Check that the group becomes empty after all clients have left or died (invariant 20)."""
        group: DistributedGroup[str] = await client.create(self.path, DistributedGroup[str])
        end = self.ground.now + CONCLUDE_SECONDS
        while members := await group.members():
            if self.ground.now > end:
                self.report(f"20: all have left, and {members} are members")
                return
            await asyncio.sleep(RETRY_SECONDS)

    @classmethod
    def judge(cls, history: History) -> Iterator[Check]:
        teams: dict[int, Any] = {}  # by version
        breaches = [*breaches_seen(history, cls.path)]
        seen = [event.value for event in notes(history, cls.path, SEEN)]
        for name, version, team in seen:
            known = teams.setdefault(version, team)
            if known != team:
                breaches.append(f"38: {name} has the team {dict(team)} at {version}, and another {dict(known)}")
        yield checked(f"{cls.path}: one team for all", len(seen), breaches, parts=len(teams))
        yield linearizable(history, cls.path, GroupModel(), "20")
