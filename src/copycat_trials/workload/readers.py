"""A workload that grants and revokes the rights to read a topic and to take backups.

Each client publishes numbered messages in sequence. It also opens a second session as an unprivileged "guest" user,
which listens to those messages. The guest must receive every acknowledged message, or be notified of a gap. The guest
must not be able to take a backup while it lacks the backup right.
"""

from collections.abc import Iterable, Iterator
from functools import partial
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING

from copycat.access import Right
from copycat.coordination import DistributedTopic
from copycat.errors import ConfigurationError, CopycatError, PermissionDeniedError
from copycat.handle import Copycat
from copycat.io.storage.disk import OsDisk
from copycat.io.transport.transport import Principal, Role
from copycat.raft.client.backup import fetch_backup
from copycat.raft.protocol.rights import AdminCommand, Mode
from copycat.testing.history import History
from copycat.testing.simulator.cluster import SimulatedCluster
from copycat_trials.workload.rights import LIVENESS_CHECK_PATH, open_unprivileged_client
from copycat_trials.workload.work import (
    CALL_TIMEOUT_SECONDS,
    RETRY_SECONDS,
    CheckResult,
    ResourceWorkload,
    WorkloadContext,
    find_observations,
    make_check_result,
)

if TYPE_CHECKING:
    from copycat.raft.protocol.operations import WireArguments

TOPIC_MESSAGE_EVENT_NAME = "seen"
ADMIN_COMMAND_EVENT_NAME = "act"
BACKUP_REQUEST_EVENT_NAME = "asked for a backup"
PUBLISHED, RECEIVED, GAP_REPORTED = "published", "heard", "missed"  # what happened to a message

REVOKE_PROBABILITY, KEEP_SESSION_PROBABILITY, BACKUP_PROBABILITY = 0.5, 0.5, 0.2
"""The probabilities of three events that affect the unprivileged listener in a step of the workload.

In order: its read right is briefly revoked, its session survives that revocation, and it requests a backup.
"""

BACKUP_TIMEOUT_SECONDS = 2.0


class BackupRejectingDisk(OsDisk):
    """A fake disk that aborts a backup after the server has authorized it, so that nothing is written.

    `exists` reports that the backup file is absent on the first call, so the request is sent. On later calls it reports
    that the file exists, so the client refuses to overwrite it.
    """

    def __init__(self) -> None:
        self.was_path_checked = False

    def exists(self, path: str) -> bool:
        if path != BACKUP_PATH:
            return True
        was_asked, self.was_path_checked = self.was_path_checked, True
        return was_asked


BACKUP_PATH = str(Path("simulated") / "backup")


class ReadersWorkload(ResourceWorkload):
    """A workload in which unprivileged users listen to topics while their read right is revoked and granted again."""

    path = "news"

    def __init__(self, context: WorkloadContext) -> None:
        super().__init__(context)
        self._has_unprivileged_clients = False

    async def run_client(self, name: str, client: Copycat, rng: Random) -> None:
        cluster = self.environment
        if not isinstance(cluster, SimulatedCluster):
            raise ConfigurationError("guests need certificates, which only a simulated cluster provides")
        guest = f"{name}-reader"
        path = f"{self.path}/{name}"
        news: DistributedTopic[int] = await self.create(client, path, DistributedTopic[int])
        access = client.access
        await self.retry_until_success(
            lambda: access.grant(guest, LIVENESS_CHECK_PATH, Right.READ | Right.WRITE | Right.CREATE, prepare=True)
        )
        await self.retry_until_success(lambda: access.grant(guest, path, Right.READ, prepare=True))
        other = await open_unprivileged_client(cluster, name, guest)
        self._has_unprivileged_clients = True
        cluster.run_on(name, self._listen(guest, other, path))
        number = 0

        async def publish() -> None:
            nonlocal number
            number += 1
            await self.call_and_count_outcome(partial(news.publish, number, timeout=CALL_TIMEOUT_SECONDS))
            self.record_observation(TOPIC_MESSAGE_EVENT_NAME, [PUBLISHED, guest, number])

        async def publish_while_revoked() -> None:
            """Revoke the unprivileged listener's read right, publish a message, and grant the right again."""
            is_kept = rng.random() < KEEP_SESSION_PROBABILITY
            if is_kept:
                await access.set_mode(Mode.OFF)
            await access.revoke(guest, path, Right.READ)
            await access.set_mode(Mode.ON)
            await publish()
            await access.grant(guest, path, Right.READ, prepare=True)
            await publish()

        async def run_step(_: int) -> None:
            await publish()
            if rng.random() < REVOKE_PROBABILITY:
                await publish_while_revoked()
            if rng.random() < BACKUP_PROBABILITY:
                change = rng.choice((partial(access.grant, prepare=True), access.revoke))
                cluster.run_on(name, self._request_backup(cluster, name, guest))
                await change(guest, "", Right.BACKUP)

        await self.repeat(rng, run_step, share=1 / 2)

    async def _listen(self, guest: str, client: Copycat, path: str) -> None:
        """Subscribe the unprivileged user `guest` to the topic, and record its messages and gaps.

        A failed subscription is retried.
        """
        while not self.context.is_stopped:
            try:
                news: DistributedTopic[int] = await client.get(path, DistributedTopic[int])
                await news.on_message(
                    lambda number: self.record_observation(TOPIC_MESSAGE_EVENT_NAME, [RECEIVED, guest, number]),
                    on_gap=lambda: self.record_observation(TOPIC_MESSAGE_EVENT_NAME, [GAP_REPORTED, guest, 0]),
                )
                return
            except CopycatError:
                await self.sleep_unless_stopped(RETRY_SECONDS)

    async def _request_backup(self, cluster: SimulatedCluster, name: str, guest: str) -> None:
        transport = cluster.network.transport(cluster.hosts[name], Principal(Role.USER, guest, "2"))
        addresses = [str(member.address) for member in cluster.membership.members]
        try:
            await fetch_backup(
                transport, addresses, BACKUP_PATH, timeout=BACKUP_TIMEOUT_SECONDS, disk=BackupRejectingDisk()
            )
        except PermissionDeniedError:
            self.record_observation(BACKUP_REQUEST_EVENT_NAME, False)
        except ConfigurationError:  # the server sent the backup, and the fake disk rejected it
            self.record_observation(BACKUP_REQUEST_EVENT_NAME, True)
        except CopycatError:
            pass

    async def read_final_state(self, client: Copycat) -> None:
        if self._has_unprivileged_clients:
            for act in (await client.access.log()).acts:
                self.record_observation(ADMIN_COMMAND_EVENT_NAME, [act.index, act.caller, act.act, [*act.arguments]])

    @classmethod
    def check_history(cls, history: History) -> Iterator[CheckResult]:
        seen = [event.value for event in find_observations(history, cls.path, TOPIC_MESSAGE_EVENT_NAME)]
        heard = sum(1 for what, *_ in seen if what == RECEIVED)
        yield make_check_result(
            f"{cls.path}: each message is received or reported as a gap", heard, _unreported_gap_violations(seen)
        )
        acts = [event.value for event in find_observations(history, cls.path, ADMIN_COMMAND_EVENT_NAME)]
        asked = sum(1 for _ in find_observations(history, cls.path, BACKUP_REQUEST_EVENT_NAME))
        yield make_check_result(
            f"{cls.path}: no backup without the right", asked, _unauthorized_backup_violations(acts)
        )


def _unreported_gap_violations(message_events: Iterable[tuple[str, str, int]]) -> Iterator[str]:
    """Yield a violation for each listener that missed or reordered messages without being notified of a gap.

    Args:
        message_events: A (kind, user name, message number) tuple for each publication, receipt and gap, in order.
    """
    published: dict[str, set[int]] = {}
    spans: dict[str, list[list[int]]] = {}  # by guest: the messages received between two gaps
    for what, guest, number in message_events:
        if what == PUBLISHED:
            published.setdefault(guest, set()).add(number)
        elif what == GAP_REPORTED:
            spans.setdefault(guest, [[]]).append([])
        else:
            spans.setdefault(guest, [[]])[-1].append(number)
    for guest, parts in spans.items():
        for part in filter(None, parts):
            missing = {each for each in published.get(guest, ()) if part[0] < each < part[-1]} - {*part}
            if missing or part != sorted({*part}):
                yield f"44: {guest} received {part}, but was not notified that {sorted(missing)} are missing"


def _unauthorized_backup_violations(acts: "Iterable[tuple[int, str, str, WireArguments]]") -> Iterator[str]:
    """Yield a violation for each backup that an unprivileged user took without the backup right.

    Args:
        acts: The admin commands in the log, each as (index, user, command, arguments).
    """
    is_on = False
    may = set[str]()
    for index, who, act, arguments in acts:
        if act == AdminCommand.MODE:
            is_on = [*arguments] == [Mode.ON]
        elif act in (AdminCommand.GRANT, AdminCommand.REVOKE) and not arguments[1] and arguments[2] & Right.BACKUP:
            (may.add if act == AdminCommand.GRANT else may.discard)(arguments[0])
        elif act == AdminCommand.BACKUP and is_on and who.endswith("-reader") and who.removeprefix("user/") not in may:
            yield f"37: {who} took a backup at index {index} without the backup right"
