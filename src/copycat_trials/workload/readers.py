"""A workload that grants and revokes the rights to read a topic and to take backups.

Each client publishes numbered messages in sequence, and its guest user listens. A guest must receive every acknowledged
message, or be notified of a gap. No guest may take a backup without the right to do so.
"""

from collections.abc import Iterable, Iterator
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

from copycat.access import Right
from copycat.coordination import DistributedTopic
from copycat.errors import ConfigurationError, CopycatError, PermissionDeniedError
from copycat.handle import Copycat
from copycat.io.storage.disk import OsDisk
from copycat.io.transport.transport import Principal, Role
from copycat.raft.client.backup import fetch_backup
from copycat.raft.protocol.rights import Act, Mode
from copycat.testing.history import History
from copycat.testing.simulator.cluster import SimulatedCluster
from copycat_trials.workload.rights import OPEN_PATH, open_guest
from copycat_trials.workload.work import CALL_SECONDS, RETRY_SECONDS, Check, Site, Work, checked, notes

SEEN = "seen"
ACT = "act"
ASKED = "asked for a backup"
PUBLISHED, HEARD, MISSED = "published", "heard", "missed"  # the types of message notes

HIDING_SHARE, KEPT_SHARE, ASKING_SHARE = 0.5, 0.5, 0.2
"""The probabilities that a guest briefly loses its read right, keeps its session meanwhile, and requests a backup."""

ASKING_SECONDS = 2.0


class Glimpse(OsDisk):
    """A fake disk that aborts a backup after the server has authorized it, so that nothing is written.

    The backup's path appears to be free at the first check, and taken when the data arrives.
    """

    def __init__(self) -> None:
        self.is_asked = False

    def exists(self, path: str) -> bool:
        if path != BACKUP:
            return True
        was_asked, self.is_asked = self.is_asked, True
        return was_asked


BACKUP = str(Path("simulated") / "backup")


class ReadersWork(Work):
    """A workload in which guest users listen to topics while their read right is revoked and granted again."""

    path = "news"

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        self._has_guests = False

    async def use(self, name: str, client: Copycat, chooser: Random) -> None:
        cluster = self.ground
        if not isinstance(cluster, SimulatedCluster):
            raise ConfigurationError("guests need certificates, which only a simulated cluster makes up")
        guest = f"{name}-reader"
        path = f"{self.path}/{name}"
        news: DistributedTopic[int] = await self.create(client, path, DistributedTopic[int])
        while not cluster.releases.are_level():  # earlier releases do not notify listeners of gaps
            if self.site.is_over:
                return
            await self.rest(RETRY_SECONDS)
        access = client.access
        await self.insist(lambda: access.grant(guest, OPEN_PATH, Right.READ | Right.WRITE | Right.CREATE))
        await self.insist(lambda: access.grant(guest, path, Right.READ))
        other = await open_guest(cluster, name, guest)
        self._has_guests = True
        cluster.run_on(name, self._listen(guest, other, path))
        number = 0

        async def publish() -> None:
            nonlocal number
            number += 1
            await self.counted(partial(news.publish, number, timeout=CALL_SECONDS))
            self.note(SEEN, [PUBLISHED, guest, number])

        async def hide_one() -> None:
            """Publish a message while the guest's read right is revoked, with or without ending its session."""
            is_kept = chooser.random() < KEPT_SHARE
            if is_kept:
                await access.set_mode(Mode.OFF)
            await access.revoke(guest, path, Right.READ)
            await access.set_mode(Mode.ON)
            await publish()
            await access.grant(guest, path, Right.READ)
            await publish()

        async def act(_: int) -> None:
            await publish()
            if chooser.random() < HIDING_SHARE:
                await hide_one()
            if chooser.random() < ASKING_SHARE:
                change = chooser.choice((access.grant, access.revoke))
                cluster.run_on(name, self._ask_for_backup(cluster, name, guest))
                await change(guest, "", Right.BACKUP)

        await self.repeat(chooser, act, share=1 / 2)

    async def _listen(self, guest: str, client: Copycat, path: str) -> None:
        """Subscribe the guest to the topic, retrying until that succeeds, and record its messages and gaps."""
        while not self.site.is_over:
            try:
                news: DistributedTopic[int] = await client.get(path, DistributedTopic[int])
                await news.on_message(
                    lambda number: self.note(SEEN, [HEARD, guest, number]),
                    on_gap=lambda: self.note(SEEN, [MISSED, guest, 0]),
                )
                return
            except CopycatError:
                await self.rest(RETRY_SECONDS)

    async def _ask_for_backup(self, cluster: SimulatedCluster, name: str, guest: str) -> None:
        transport = cluster.network.transport(cluster.hosts[name], Principal(Role.USER, guest, "2"))
        addresses = [str(member.address) for member in cluster.membership.members]
        try:
            await fetch_backup(transport, addresses, BACKUP, timeout=ASKING_SECONDS, disk=Glimpse())
        except PermissionDeniedError:
            self.note(ASKED, False)
        except ConfigurationError:  # the server sent the backup, and the fake disk rejected it
            self.note(ASKED, True)
        except CopycatError:
            pass

    async def conclude(self, client: Copycat) -> None:
        if self._has_guests:
            for act in (await client.access.log()).acts:
                self.note(ACT, [act.index, act.caller, act.act, [*act.arguments]])

    @classmethod
    def judge(cls, history: History) -> Iterator[Check]:
        seen = [event.value for event in notes(history, cls.path, SEEN)]
        heard = sum(1 for what, *_ in seen if what == HEARD)
        yield checked(f"{cls.path}: heard, or told of a gap", heard, _holes(seen))
        acts = [event.value for event in notes(history, cls.path, ACT)]
        asked = sum(1 for _ in notes(history, cls.path, ASKED))
        yield checked(f"{cls.path}: no backup without the right", asked, _taken(acts))


def _holes(seen: Iterable[tuple[str, str, int]]) -> Iterator[str]:
    """Yield a violation for each guest that missed or reordered messages without being notified of a gap.

    Args:
        seen: The (note type, guest, message number) of each note, in order.
    """
    published: dict[str, set[int]] = {}
    spans: dict[str, list[list[int]]] = {}  # by guest: the messages received between two gaps
    for what, guest, number in seen:
        if what == PUBLISHED:
            published.setdefault(guest, set()).add(number)
        elif what == MISSED:
            spans.setdefault(guest, [[]]).append([])
        else:
            spans.setdefault(guest, [[]])[-1].append(number)
    for guest, parts in spans.items():
        for part in filter(None, parts):
            missing = {each for each in published.get(guest, ()) if part[0] < each < part[-1]} - {*part}
            if missing or part != sorted({*part}):
                yield f"44: {guest} heard {part}, and was not told that {sorted(missing)} are missing"


def _taken(acts: Iterable[tuple[int, str, str, list[Any]]]) -> Iterator[str]:
    """Yield a violation for each backup that a guest took without the backup right.

    Args:
        acts: The admin commands in the log, each as (index, user, command, arguments).
    """
    is_on = False
    may = set[str]()
    for index, who, act, arguments in acts:
        if act == Act.MODE:
            is_on = [*arguments] == [Mode.ON]
        elif act in (Act.GRANT, Act.REVOKE) and not arguments[1] and arguments[2] & Right.BACKUP:
            (may.add if act == Act.GRANT else may.discard)(arguments[0])
        elif act == Act.BACKUP and is_on and who.endswith("-reader") and who.removeprefix("user/") not in may:
            yield f"37: {who} took a backup at {index}, and had no right to"
