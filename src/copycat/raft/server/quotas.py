"""Keeps teams within their quotas: a leader refuses what is beyond them before it enters the log.

The quotas are part of the state, so every leader knows them. What is used is counted by each leader for itself, and
no result is computed from it.

**Entries and bytes of a path** are counted when they may have reached the limit. A batch that only a new count can
decide is deferred until that count is complete: see `usage.py`.

**Commands a second** are paid from an account that fills up all the time, to the worth of a second at most. While there
is anything in it, a batch may leave a debt of as much: a few large batches cost the leader less than many small ones.

Commands that only remove or give back something are always let in. They are paid, too, as far as there is credit.

A batch is let in whole or not at all. The client then sends its commands one by one, and so finds out how many fit.
A program that calls again and again would take much of the leader's time in this way. So after some refusals the next
ones are held back for a moment, and the client with them.

Source: protocol §5.13.
"""

import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from itertools import chain
from typing import Any, Final, NamedTuple

from copycat.raft.machine.executor import LogExecutor
from copycat.raft.machine.sessions import ServerSession
from copycat.raft.protocol.rights import OF_PATH, OF_USER, Quota, team_of
from copycat.raft.protocol.rights import quotas_in_words as in_words
from copycat.raft.server.usage import Fit, PathUsage, Scanner, UsageMeter

TOLD_MS: Final = 10_000
"""So long a refusal is a problem."""

PROMPT_MAX, PROMPT_A_SECOND = 100, 2
"""So many refusals are told at once to each team, and so many more each second."""

HELD_BACK_MS: Final = 250
"""So long the others wait. Each makes a greedy program call again, which costs the leader as much as a write."""

COUNT_MS_A_PASS: Final = 3
"""After this time in one pass of the driver, the other counts wait for the next. A new leader counts all quotas."""

PATHS_MAX: Final = 10_000  # remembered, whatever they belong to

REMOVING_WORKS: Final = "removing still works"


class Account:
    """Commands a second of one team, and how many there were in the last whole one.

    Args:
        most: how much it holds, and how much may be owed.

    Attributes:
        is_saving: whether it fills beyond that, because commands that arrived at an allowed rate are deferred and will
            be paid together.
    """

    def __init__(self, a_second: int, most: int, now_ms: int) -> None:
        self.is_saving = False
        self._a_second = a_second
        self._most = most
        self._left = float(most)
        self._filled_ms = now_ms
        self._second = now_ms // 1000
        self._count = 0
        self._before = 0

    def has(self, count: int, now_ms: int) -> bool:
        """Whether there is something left, and so many commands do not owe too much."""
        filled = self._left + (now_ms - self._filled_ms) * self._a_second / 1000
        self._left = filled if self.is_saving else min(self._most, filled)
        self._filled_ms = now_ms
        return self._left >= 1 and self._left - count >= -self._most

    def pay(self, count: int, now_ms: int) -> None:
        """Count so many commands that were let in."""
        self._left = max(self._left - count, -self._most)
        self._turn(now_ms)
        self._count += count

    def latest(self, now_ms: int) -> int:
        """Return how many there were in the last whole second."""
        self._turn(now_ms)
        return self._before

    def _turn(self, now_ms: int) -> None:
        second = now_ms // 1000
        if second != self._second:
            self._before = self._count if second == self._second + 1 else 0
            self._second = second
            self._count = 0


class Beyond(NamedTuple):
    """The reason why commands are refused, for people, and whether the client is to hear it at once."""

    why: str
    at_once: bool


class Deferred(NamedTuple):
    """The verdict on a batch that must wait for a count. The batch is presented again with the same `ticket`."""

    ticket: int


class TeamQuota:
    """One quota, and how much of it is used."""

    def __init__(self, name: str, quota: Quota, usage: PathUsage, now_ms: int) -> None:
        self.name = name
        self.quota = quota
        self.account = Account(quota.commands, quota.commands, now_ms)
        self.usage = usage
        self.refusals = 0
        self._prompt = Account(PROMPT_A_SECOND, PROMPT_MAX, now_ms)
        self.refused_at = -TOLD_MS
        self.why = ""

    @property
    def meters(self) -> list[UsageMeter]:
        """The meters that this quota limits or reports. A path reports its entries even without a limit on them."""
        entries = [self.usage.entries] if self.name.startswith(f"{OF_PATH}/") else []
        return [*entries, self.usage.size] if self.quota.size_bytes else entries

    def check(
        self, commands: int, size: int, paths: set[str], ticket: int, now_ms: int
    ) -> tuple[str, list[UsageMeter]]:
        """Compare a batch with this quota.

        Returns:
            The limit that the batch exceeds, in words, or ""; and the meters that cannot decide without a new count.
        """
        quota = self.quota
        usage = self.usage
        if quota.commands and not self.account.has(commands, now_ms):
            return self._beyond(f"{quota.commands:,} commands a second"), []
        undecided = []
        for meter, amount, limit, unit in (
            (usage.entries, usage.entries_added_by(commands, paths), quota.entries, "entries"),
            (usage.size, size, quota.size_bytes, "bytes"),
        ):
            fit = meter.fit(amount, limit, ticket, now_ms) if limit else Fit.FITS
            if fit is Fit.EXCEEDS:
                return self._beyond(f"{limit:,} {unit}"), []
            if fit is Fit.UNKNOWN:
                undecided.append(meter)
        return "", undecided

    def _beyond(self, what: str) -> str:
        return f"{in_words(self.name)}: quota of {what}"

    def refuse(self, why: str, now_ms: int) -> str:
        """Note that something was refused, and why. Returns that."""
        self.refusals += 1
        self.refused_at = now_ms
        self.why = why
        return why

    def refuse_commands(self, why: str, now_ms: int) -> Beyond:
        """The same, of commands."""
        at_once = self._prompt.has(1, now_ms)
        if at_once:
            self._prompt.pay(1, now_ms)
        return Beyond(f"{self.refuse(why, now_ms)}: {REMOVING_WORKS}", at_once)


class Quotas:
    """All quotas of a cluster, for one leadership.

    Attributes: has_work: Whether `advance` has anything to do.

    Attributes:
        appended: The last admitted sequence number of each session. `Admission` maintains it, also without quotas.
    """

    def __init__(self, executor: LogExecutor, scanner: Scanner, now_ms: Callable[[], int]) -> None:
        self.has_work = False
        self.appended: dict[int, int] = {}
        self._executor = executor
        self._scanner = scanner
        self._now_ms = now_ms
        self._known: dict[str, Quota] = {}
        self._teams: dict[str, TeamQuota] = {}
        self._has_paths = False
        self._above: dict[str, list[str]] = {}  # by path: the names of teams with a quota to which it belongs
        self._tickets = itertools.count(1)  # orders batches, usage requests and counts
        self._counting: dict[UsageMeter, None] = {}  # meters with a count that is requested or in progress
        self._usage_requests: list[tuple[int, Callable[[], object]]] = []
        self._have_limits_changed = False
        self._deferring: set[Account] = set()  # of the teams that have a deferred batch

    def why_not(
        self, user: str, session: ServerSession, first: int, count: int, blob: bytes, ticket: int = 0
    ) -> Beyond | Deferred | None:
        """Decide on a batch of a user's commands. `ticket` is given for a batch that was deferred.

        Returns:
            None if the batch is admitted, and from then on counts towards its quotas.
        """
        known = self._up_to_date()
        paths = self._executor.paths_of(blob, count) if self._has_paths else set[str]()
        names = set(chain.from_iterable(map(self._names_at, paths)))
        if (own := team_of(OF_USER, user)) in known:
            names.add(own)
        if not names:
            return None  # as most
        now = self._now_ms()
        size = len(blob)
        teams = [known[name] for name in sorted(names)]
        ticket = ticket or next(self._tickets)
        verdicts = [(team, *team.check(count, size, paths, ticket, now)) for team in teams]
        is_within = not any(why or undecided for _, why, undecided in verdicts)
        if not is_within and not self._executor.frees(blob, count):
            return self._refuse_or_defer(verdicts, ticket, now)
        # Batches are applied in the order of admission, which is not the order of arrival if one was deferred.
        admitted = next(self._tickets)
        growth = (count, size) if is_within else (0, 0)
        for team in teams:
            team.account.pay(count, now)
            team.usage.admit(admitted, session.id, first + count - 1, *growth)
        return None

    def _refuse_or_defer(
        self, verdicts: list[tuple[TeamQuota, str, list[UsageMeter]]], ticket: int, now_ms: int
    ) -> Beyond | Deferred:
        for team, why, _ in verdicts:
            if why:
                return team.refuse_commands(why, now_ms)
        for team, _, undecided in verdicts:
            team.account.is_saving = True
            self._deferring.add(team.account)
            for meter in undecided:
                meter.defer(ticket)
                self._request_count(meter, next(self._tickets))  # also of batches that were admitted since
        return Deferred(ticket)

    def _request_count(self, meter: UsageMeter, ticket: int) -> None:
        meter.request_count(ticket, self._now_ms())
        self._counting[meter] = None
        self.has_work = True

    def advance(self) -> bool:
        """Start or continue the requested counts. Call it once in each pass of the driver, after entries were applied.

        Returns:
            Whether the caller must present the deferred batches again, oldest first.
        """
        teams = self._up_to_date()
        has_changed = self._advance_meters() or self._have_limits_changed
        self._have_limits_changed = False
        self.has_work = bool(self._counting)
        if has_changed:
            for team in teams.values():
                team.usage.entries.is_reserved = team.usage.size.is_reserved = False
            requests = self._usage_requests
            self._usage_requests = []
            for ticket, answer in requests:
                self.when_counted(answer, ticket)
        return has_changed

    def _advance_meters(self) -> bool:
        """Advance the counts in round-robin order for at most `COUNT_MS_A_PASS`. Return whether any is complete."""
        now = self._now_ms()
        is_any_complete = False
        for meter in list(self._counting):
            if self._now_ms() - now >= COUNT_MS_A_PASS:
                self._scanner.wake()
                break
            del self._counting[meter]
            if meter.advance(next(self._tickets), now):
                is_any_complete = True
            else:
                self._counting[meter] = None
        return is_any_complete

    @contextmanager
    def resuming(self) -> Iterator[None]:
        """Enclose the presentation of all deferred batches. A team of which none is deferred again stops saving."""
        before = self._deferring
        self._deferring = set()
        yield
        for account in before - self._deferring:
            account.is_saving = False

    def _names_at(self, path: str) -> list[str]:
        found = self._above.get(path)
        if found is None:
            if len(self._above) >= PATHS_MAX:
                self._above.clear()
            found = self._above[path] = [name for name in _names_above(path) if name in self._teams]
        return found

    def why_no_session(self, user: str, count: Callable[[], int]) -> str:
        """Return why this user gets no other session; "" when it does.

        Args:
            count: how many it has.
        """
        team = self._up_to_date().get(team_of(OF_USER, user))
        if team is None or not team.quota.sessions or count() < team.quota.sessions:
            return ""
        return team.refuse(f"{in_words(team.name)}: quota of {team.quota.sessions:,} sessions", self._now_ms())

    def _up_to_date(self) -> dict[str, TeamQuota]:
        quotas = self._executor.access.quotas
        if quotas is not self._known:
            now = self._now_ms()
            self._known, before = quotas, self._teams
            self._teams = {name: self._renewed(before.get(name), name, quota, now) for name, quota in quotas.items()}
            self._above.clear()
            self._have_limits_changed = self.has_work = True
            self._has_paths = any(name.startswith(f"{OF_PATH}/") for name in quotas)
        return self._teams

    def _renewed(self, before: TeamQuota | None, name: str, quota: Quota, now_ms: int) -> TeamQuota:
        if before is not None and before.quota == quota:
            return before
        usage = self._new_usage(name.partition("/")[2]) if before is None else before.usage
        team = TeamQuota(name, quota, usage, now_ms)
        for meter in team.meters:
            self._request_count(meter, next(self._tickets))
        return team

    def _new_usage(self, path: str) -> PathUsage:
        """Make the meters of a new quota. Their first count waits for the batches in flight to any path."""
        usage = PathUsage(path, self._executor, self._scanner)
        for session_id, last_sequence in self.appended.items():
            usage.admit(next(self._tickets), session_id, last_sequence, 0, 0)
        return usage

    def watch(self) -> None:
        """Start the counts for which no client waits yet. Call it a few times a second.

        These are the first counts of new quotas, and recounts of entries: the estimate assumes one entry for each
        command, but a transaction or a user's command may add many.
        """
        now = self._now_ms()
        for team in self._up_to_date().values():
            if team.quota.entries and team.usage.entries.is_outdated(now):
                self._request_count(team.usage.entries, next(self._tickets))

    @property
    def problem(self) -> str | None:
        """Return who was refused something lately, for people."""
        now = self._now_ms()
        told = [each.why for each in self._up_to_date().values() if now - each.refused_at < TOLD_MS]
        return f"quota reached: {'; '.join(told)}" if told else None

    def when_counted(self, answer: Callable[[], object], ticket: int = 0) -> None:
        """Call `answer`, perhaps at once, when `usage` has a recent figure for every quota."""
        ticket = ticket or next(self._tickets)
        if self._refresh(ticket):
            self._usage_requests.append((ticket, answer))
        else:
            answer()

    def _refresh(self, ticket: int) -> bool:
        """Request a count of each meter whose figure is too old to report, and return whether there is any."""
        now = self._now_ms()
        meters = [meter for team in self._up_to_date().values() for meter in team.meters]
        outdated = [meter for meter in meters if meter.needs_count_to_report(ticket, now)]
        for meter in outdated:
            self._request_count(meter, ticket)
        return bool(outdated)

    def usage(self, sessions: Mapping[str, int]) -> list[list[Any]]:
        """Report the latest complete counts, and request new ones for the next call.

        Args:
            sessions: The number of sessions of each user.

        Returns:
            For each quota: the team, its four limits, their use, and the number of refusals in this leadership. A path
            is left out until its first count is complete.
        """
        self._refresh(next(self._tickets))
        now = self._now_ms()
        found = list[list[Any]]()
        for name, team in sorted(self._teams.items()):
            if any(meter.counted is None for meter in team.meters):
                continue
            kind, _, place = name.partition("/")
            user = f"user/{place}" if place else ""
            used = Quota(
                team.usage.entries.counted or 0,
                (team.usage.size.counted or 0) if team.quota.size_bytes else 0,
                sessions.get(user, 0) if kind == OF_USER else 0,
                team.account.latest(now),
            )
            found.append([name, list(team.quota), list(used), team.refusals])
        return found


def _names_above(path: str) -> Iterable[str]:
    """The names of all teams to which something at this path would belong."""
    yield team_of(OF_PATH, "")
    end = path.find("/")
    while end >= 0:
        yield team_of(OF_PATH, path[:end])
        end = path.find("/", end + 1)
    if path:
        yield team_of(OF_PATH, path)
