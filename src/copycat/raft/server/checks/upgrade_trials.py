"""Tries the `upgrade` of a user's class on copies, before the leader logs the new version.

An `upgrade` that raises has changed the only copy of the data, and a logged entry cannot be undone. The leader
therefore holds its log, restores the affected resources from a snapshot in memory, and applies the entry to these
copies. If that succeeds, the entry is the next in the log. Its block has the time of the previous block, so that no
timer changes the state in between.

Source: protocol §7.3.
"""

from collections.abc import Iterator, Mapping
from itertools import chain
from typing import Final

from copycat.raft.machine.executor import LogExecutor
from copycat.raft.machine.failures import describe_failure
from copycat.raft.machine.snapshot import SuppliedRecords, capture_in_steps, restore
from copycat.raft.machine.tables import Steps
from copycat.raft.protocol.entries import SnapshotRecord
from copycat.raft.protocol.levels import BUILTIN_TYPE_PREFIX, CORE_LEVEL_NAME
from copycat.raft.protocol.wire import decode_chunks, encode_chunks
from copycat.raft.server.driver import Driver
from copycat.raft.server.machines import apply_levels
from copycat.raft.server.requests.admission import Admission
from copycat.util.interruptions import is_interruption
from copycat.util.long_steps import LongStep

RESTORED_BYTES_PER_SECOND: Final = 2_000_000  # a low estimate, which decides whether the trial needs a thread


class UpgradeTrials:
    """Logs the new versions of users' classes, one at a time, and only if a trial has succeeded.

    A failed version is not tried again in the same leadership. Only a restart can correct the leader's code.

    Attributes:
        waiting: The name and the version of each class that is still to be tried.
    """

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self.waiting: list[tuple[str, int]] = []
        self._is_running = False

    def reset(self) -> None:
        """Forget the versions of an earlier leadership."""
        self.waiting = []
        self._is_running = False

    def accept(self, name: str, version: int) -> bool:
        """Return whether a level needs a trial, because its type may have resources. If so, `advance` will log it."""
        context = self._driver.executor.context
        if not is_users_level(name) or context.reuses_machine:
            return False
        is_listed = any(name == listed for listed, _ in context.recorded_capabilities)
        if not is_listed and all(each.machine.type_name != name for each in context.user_defined_hosts.values()):
            return False
        self.waiting.append((name, version))
        return True

    def advance(self, admission: Admission) -> None:
        """Pause the commands if a version is waiting, and start its trial once the whole log is applied."""
        driver = self._driver
        if not self.waiting or self._is_running:
            return
        admission.hold_log()
        is_all_applied = driver.executor.applied_index == driver.raft.log.last_index
        if admission.is_log_held and is_all_applied and not driver.is_scanning:
            self._is_running = True
            driver.start_scan(self._try_next(admission))

    def _try_next(self, admission: Admission) -> Steps[None]:
        driver = self._driver
        index = driver.executor.applied_index
        name, version = self.waiting[0]
        try:
            failure = yield from self._upgrade_copies(name, version)
        except Exception as error:
            if is_interruption(error):
                raise
            described = describe_failure(error)
            failure = f"the trial on a copy raised {described.kind}: {described.message}"
        if driver.requests.admission is not admission:
            return
        self._is_running = False
        if driver.raft.log.last_index == index:  # otherwise a change of membership has let timers fire, so try again
            del self.waiting[0]
            if failure:
                admission.failed_upgrades.append(f"version {version} of {name} has not begun, because {failure}")
            admission.release_log([] if failure else [(name, version)], is_next_waiting=bool(self.waiting))
        driver.leader_tasks.next_run_ms = 0
        driver.wake()

    def _upgrade_copies(self, name: str, version: int) -> Steps[str]:
        """Return a description of the steps that have raised, or ""."""
        executor = self._driver.executor
        kept = {
            target for target, host in executor.context.user_defined_hosts.items() if host.machine.type_name == name
        }
        if not kept:
            return ""
        chunks = []
        for chunk in encode_chunks((yield from _capture_only(executor, kept))):
            chunks += [chunk] if chunk else []
            yield name
        executor.context.offered_step = None  # the pickles have run on the event loop
        outcomes: list[str | BaseException] = []

        def upgrade() -> None:
            try:
                copy = self._driver.snapshots.receiver._make_executor()
                restore(copy, decode_chunks(chunks))
                apply_levels(copy, {name: version})
                outcomes.append(copy.context.failed_upgrades.describe(copy.machines.hosts))
                # An executor is a reference cycle, which a quiet process may never collect.
                for host in copy.context.user_defined_hosts.values():
                    vars(host.machine).clear()
            except Exception as error:
                outcomes.append(error)

        seconds = sum(map(len, chunks)) / RESTORED_BYTES_PER_SECOND
        yield LongStep(work=upgrade, last_seconds=seconds, unmeasured=(), is_awaited=True)
        if not outcomes:
            upgrade()
        yield name
        if isinstance(outcomes[0], BaseException):
            raise outcomes[0]
        return outcomes[0]


def is_users_level(name: str) -> bool:
    """Return whether a feature level is the version of a user's class."""
    return name != CORE_LEVEL_NAME and not name.startswith(BUILTIN_TYPE_PREFIX)


def _capture_only(executor: LogExecutor, kept: set[int]) -> Steps[Iterator[SnapshotRecord]]:
    """Capture a snapshot from which only the `kept` resources get their data. A large map beside them costs nothing."""
    _catalog, *targets = executor.machines.hosts
    omitted: Mapping[int, Iterator[SnapshotRecord]] = {each: iter(()) for each in targets if each not in kept}

    def supply() -> Steps[SuppliedRecords]:
        yield from ()
        return omitted

    records = yield from capture_in_steps(executor, supply())
    *head, machine_count = next(records)
    return chain([[*head, machine_count - len(omitted)]], records)
