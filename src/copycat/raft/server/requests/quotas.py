"""Enforces quotas on the leader, which refuses excess commands before they enter the log.

A quota applies to a *team*, which is either a user or a path with all resources below it. The quotas are part of the
replicated state, but each leader measures the usage for itself. No replicated result depends on that measurement.

- Limits on **entries and bytes** are checked against an estimate of the usage. Near the limit, commands wait for an
  exact count. See `usage.py`.
- Limits on **commands per second** use a token bucket that holds the tokens for one second.

Commands that only remove or release something are always admitted.

A client sends its commands in batches, and each batch is admitted or refused as a whole. After a refusal, the client
resends the commands in smaller batches, to find out how many fit.

Source: protocol §5.13.
"""

import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from itertools import chain
from typing import Final, NamedTuple

from copycat.raft.machine.executor import LogExecutor
from copycat.raft.machine.sessions import ServerSession
from copycat.raft.protocol.rights import PATH_QUOTA_SCOPE, USER_QUOTA_SCOPE, Quota, quota_key
from copycat.raft.protocol.rights import describe_quota_key as in_words
from copycat.raft.protocol.status import QuotaUsageRow
from copycat.raft.server.requests.usage import PathUsage, QuotaVerdict, Scanner, UsageMeter
from copycat.util.refusal_texts import QUOTA_TEXT

REFUSAL_REPORT_DURATION_MS: Final = 10_000
"""How long a quota refusal is reported as a health problem."""

IMMEDIATE_REFUSALS_BURST, IMMEDIATE_REFUSALS_PER_SECOND = 100, 2
"""The burst size and the rate per second at which a quota may refuse requests without delay.

Beyond this rate, the leader delays its refusals, to slow down a client that retries in a loop.
"""

REFUSAL_DELAY_MS: Final = 250
"""How long the leader delays a refusal when one quota causes refusals at a high rate.

The delay slows down a client that retries in a loop, because each retry costs the leader as much as a write.
"""

USAGE_COUNTING_MS_PER_PASS: Final = 3
"""The time that the leader may spend on measuring quota usage before it returns to its other work.

The remaining measurements continue in the driver's next pass. The limit matters for a new leader, which has to measure
the usage of every quota.
"""

CACHED_PATHS_MAX: Final = 10_000  # the cache also holds paths without a quota

DELETES_STILL_ALLOWED_HINT: Final = "removing still works"


class TokenBucket:
    """A token bucket that limits a rate, and counts the tokens consumed in the last full second.

    The balance may become negative (an overdraft), so that a large batch can be admitted whole.

    Args:
        capacity: The maximum number of tokens, and also the maximum overdraft.

    Attributes:
        may_exceed_capacity: Whether the bucket may temporarily fill beyond its capacity.
    """

    def __init__(self, rate_per_second: int, capacity: int, now_ms: int) -> None:
        self.may_exceed_capacity = False
        self._rate_per_second = rate_per_second
        self._capacity = capacity
        self._tokens = float(capacity)
        self._refilled_at_ms = now_ms
        self._current_second = now_ms // 1000
        self._tokens_consumed_this_second = 0
        self._tokens_consumed_last_second = 0

    def can_consume(self, count: int, now_ms: int) -> bool:
        """Refill the bucket, and return whether `count` tokens may be taken.

        The bucket must hold at least one token. Taking `count` may make the balance negative, but not by more than the
        bucket's capacity.
        """
        filled = self._tokens + (now_ms - self._refilled_at_ms) * self._rate_per_second / 1000
        self._tokens = filled if self.may_exceed_capacity else min(self._capacity, filled)
        self._refilled_at_ms = now_ms
        # An overdraft is allowed because a few large batches cost the leader less than many small ones.
        return self._tokens >= 1 and self._tokens - count >= -self._capacity

    def consume(self, count: int, now_ms: int) -> None:
        """Take `count` tokens from the bucket. The balance may become negative, but stops at minus the capacity."""
        self._tokens = max(self._tokens - count, -self._capacity)
        self._roll_over_second(now_ms)
        self._tokens_consumed_this_second += count

    def consumed_last_second(self, now_ms: int) -> int:
        """Return the number of tokens that were consumed in the last full second."""
        self._roll_over_second(now_ms)
        return self._tokens_consumed_last_second

    def _roll_over_second(self, now_ms: int) -> None:
        second = now_ms // 1000
        if second != self._current_second:
            self._tokens_consumed_last_second = (
                self._tokens_consumed_this_second if second == self._current_second + 1 else 0
            )
            self._current_second = second
            self._tokens_consumed_this_second = 0


class QuotaRefusal(NamedTuple):
    """The refusal of a batch that exceeds a quota.

    Attributes:
        reason: A human-readable message that names the quota.
        is_immediate: Whether to send the refusal at once, instead of after a throttling delay.
    """

    reason: str
    is_immediate: bool


class DeferredBatch(NamedTuple):
    """A quota check result that means "not decided yet": the batch must wait until the usage is measured again.

    Attributes:
        ticket: The batch's arrival number. Pass it to `Quotas.check_batch` when retrying the batch.
    """

    ticket: int


class TeamQuota:
    """The quota of one team (a user or a path), with its current usage and its refusal statistics."""

    def __init__(self, name: str, quota: Quota, usage: PathUsage, now_ms: int) -> None:
        self.name = name
        self.quota = quota
        self.command_rate_bucket = TokenBucket(quota.commands, quota.commands, now_ms)
        self.usage = usage
        self.refusal_count = 0
        self._immediate_refusal_bucket = TokenBucket(IMMEDIATE_REFUSALS_PER_SECOND, IMMEDIATE_REFUSALS_BURST, now_ms)
        self.last_refusal_ms = -REFUSAL_REPORT_DURATION_MS
        self.last_refusal_reason = ""

    @property
    def usage_meters(self) -> list[UsageMeter]:
        """The meters that measure this quota's usage.

        A quota on a path always has a meter for the number of entries. A quota that limits bytes also has a meter for
        bytes.
        """
        # The number of entries is reported even if it is not limited.
        entries = [self.usage.entries] if self.name.startswith(f"{PATH_QUOTA_SCOPE}/") else []
        return [*entries, self.usage.size] if self.quota.size_bytes else entries

    def check(
        self, commands: int, size: int, paths: set[str], ticket: int, now_ms: int
    ) -> tuple[str, list[UsageMeter]]:
        """Check whether a batch of commands fits within this quota.

        Returns:
            A pair `(reason, meters)`. If the batch exceeds a limit, `reason` describes that limit, and otherwise it is
            "". `meters` lists the usage meters that must measure again before the batch can be admitted.
        """
        quota = self.quota
        usage = self.usage
        if quota.commands and not self.command_rate_bucket.can_consume(commands, now_ms):
            return self.describe_limit(f"{quota.commands:,} commands a second"), []
        undecided = []
        for meter, amount, limit, unit in (
            (usage.entries, usage.estimate_added_entries(commands, paths), quota.entries, "entries"),
            (usage.size, size, quota.size_bytes, "bytes"),
        ):
            fit = meter.check_limit(amount, limit, ticket, now_ms) if limit else QuotaVerdict.FITS
            if fit is QuotaVerdict.EXCEEDS:
                return self.describe_limit(f"{limit:,} {unit}"), []
            if fit is QuotaVerdict.UNKNOWN:
                undecided.append(meter)
        return "", undecided

    def describe_limit(self, what: str) -> str:
        """Return the reason for a refusal, given the exceeded limit with its unit."""
        return f"{in_words(self.name)}{QUOTA_TEXT}{what}"

    def record_refusal(self, why: str, now_ms: int) -> str:
        """Record a refusal with the reason `why` for the statistics and the health check, and return `why`."""
        self.refusal_count += 1
        self.last_refusal_ms = now_ms
        self.last_refusal_reason = why
        return why

    def refuse_commands(self, why: str, now_ms: int) -> QuotaRefusal:
        """Record that a batch was refused, and return the refusal to send to the client.

        If this quota has recently caused many refusals, the refusal is marked to be sent after a delay.
        """
        # A program that retried refused commands in a loop would take much of the leader's time. After a burst of
        # refusals, further refusals are therefore delayed briefly, which slows the client down.
        at_once = self._immediate_refusal_bucket.can_consume(1, now_ms)
        if at_once:
            self._immediate_refusal_bucket.consume(1, now_ms)
        return QuotaRefusal(f"{self.record_refusal(why, now_ms)}: {DELETES_STILL_ALLOWED_HINT}", at_once)


class Quotas:
    """Enforces all quotas of the cluster while this member is the leader.

    Attributes:
        has_pending_usage_counts: Whether a measurement of quota usage is pending, so that `advance_usage_counts` must
            be called.
        last_admitted_sequence: For each session, the sequence number of the last command that the leader has accepted.
            `Admission` updates this mapping, even if no quota is defined.
    """

    def __init__(self, executor: LogExecutor, scanner: Scanner, now_ms: Callable[[], int]) -> None:
        self.has_pending_usage_counts = False
        self.last_admitted_sequence: dict[int, int] = {}
        self._executor = executor
        self._scanner = scanner
        self._now_ms = now_ms
        self._quota_definitions: dict[str, Quota] = {}
        self._quota_by_team: dict[str, TeamQuota] = {}
        self._has_path_quotas = False
        self._quota_keys_by_path: dict[str, list[str]] = {}  # the teams whose quotas cover each path
        self._event_order_counter = itertools.count(1)  # orders batches, usage requests and counts
        # Meters with a count that is requested or in progress.
        self._meters_being_recounted: dict[UsageMeter, None] = {}
        self._callbacks_awaiting_usage: list[tuple[int, Callable[[], object]]] = []
        self._have_limits_changed = False
        self._buckets_with_deferred_batches: set[TokenBucket] = set()

    def check_batch(
        self, user: str, session: ServerSession, first: int, count: int, blob: bytes, ticket: int = 0
    ) -> QuotaRefusal | DeferredBatch | None:
        """Check a batch of a user's commands against all applicable quotas, and charge the batch if it is admitted.

        Args:
            ticket: 0 for a new batch. For a retry, the arrival number from the earlier `DeferredBatch` result.

        Returns:
            None if the batch is admitted, or a `QuotaRefusal` if it is refused. A `DeferredBatch` means that the caller
            must retry after the usage has been measured.
        """
        known = self._current_teams()
        paths = self._executor.paths_written_by(blob, count) if self._has_path_quotas else set[str]()
        names = set(chain.from_iterable(map(self._quota_keys_for_path, paths)))
        if (own := quota_key(USER_QUOTA_SCOPE, user)) in known:
            names.add(own)
        if not names:
            return None  # the common case
        now = self._now_ms()
        size = len(blob)
        teams = [known[name] for name in sorted(names)]
        ticket = ticket or next(self._event_order_counter)
        verdicts = [(team, *team.check(count, size, paths, ticket, now)) for team in teams]
        is_within = not any(why or undecided for _, why, undecided in verdicts)
        if not is_within and not self._executor.batch_frees_memory(blob, count):
            return self._refuse_or_defer(verdicts, ticket, now)
        # Batches are applied in the order of admission, which is not the order of arrival if one was deferred.
        admitted = next(self._event_order_counter)
        growth = (count, size) if is_within else (0, 0)
        for team in teams:
            # Commands that only remove or release something consume tokens too, down to the overdraft limit.
            team.command_rate_bucket.consume(count, now)
            team.usage.admit(admitted, session.id, first + count - 1, *growth)
        return None

    def _refuse_or_defer(
        self, verdicts: list[tuple[TeamQuota, str, list[UsageMeter]]], ticket: int, now_ms: int
    ) -> QuotaRefusal | DeferredBatch:
        for team, why, _ in verdicts:
            if why:
                return team.refuse_commands(why, now_ms)
        for team, _, undecided in verdicts:
            # The deferred commands are later charged all at once, and must not be refused if they arrived at an allowed
            # rate.
            team.command_rate_bucket.may_exceed_capacity = True
            self._buckets_with_deferred_batches.add(team.command_rate_bucket)
            for meter in undecided:
                meter.record_deferred_batch(ticket)
                self._request_usage_recount(meter, next(self._event_order_counter))  # including batches admitted since
        return DeferredBatch(ticket)

    def _request_usage_recount(self, meter: UsageMeter, ticket: int) -> None:
        meter.request_count(ticket, self._now_ms())
        self._meters_being_recounted[meter] = None
        self.has_pending_usage_counts = True

    def advance_usage_counts(self) -> bool:
        """Start or continue the requested measurements of quota usage.

        The driver calls this each time that it has applied entries.

        Returns:
            Whether a measurement has finished or a limit has changed. The caller must then check the deferred batches
            again, oldest first.
        """
        teams = self._current_teams()
        has_changed = self._advance_usage_meters() or self._have_limits_changed
        self._have_limits_changed = False
        self.has_pending_usage_counts = bool(self._meters_being_recounted)
        if has_changed:
            for team in teams.values():
                team.usage.entries.is_reserved_for_deferred_batch = team.usage.size.is_reserved_for_deferred_batch = (
                    False
                )
            requests = self._callbacks_awaiting_usage
            self._callbacks_awaiting_usage = []
            for ticket, answer in requests:
                self.call_when_usage_known(answer, ticket)
        return has_changed

    def _advance_usage_meters(self) -> bool:
        """Continue the pending measurements of quota usage, and return whether any of them has finished.

        This stops after `USAGE_COUNTING_MS_PER_PASS` milliseconds.
        """
        now = self._now_ms()
        is_any_complete = False
        for meter in list(self._meters_being_recounted):
            if self._now_ms() - now >= USAGE_COUNTING_MS_PER_PASS:
                self._scanner.wake()
                break
            del self._meters_being_recounted[meter]
            if meter.advance(next(self._event_order_counter), now):
                is_any_complete = True
            else:
                self._meters_being_recounted[meter] = None
        return is_any_complete

    @contextmanager
    def retrying_deferred_batches(self) -> Iterator[None]:
        """Return a context manager for retrying the batches that waited for a measurement of quota usage.

        Retry all such batches inside the `with` block.
        """
        before = self._buckets_with_deferred_batches
        self._buckets_with_deferred_batches = set()
        yield
        # While batches wait, the token bucket of their quota may fill beyond its capacity. Restore the normal capacity
        # of each bucket that has no waiting batch left.
        for account in before - self._buckets_with_deferred_batches:
            account.may_exceed_capacity = False

    def _quota_keys_for_path(self, path: str) -> list[str]:
        found = self._quota_keys_by_path.get(path)
        if found is None:
            if len(self._quota_keys_by_path) >= CACHED_PATHS_MAX:
                self._quota_keys_by_path.clear()
            found = self._quota_keys_by_path[path] = [
                name for name in _quota_keys_covering_path(path) if name in self._quota_by_team
            ]
        return found

    def why_session_refused(self, user: str, count: Callable[[], int]) -> str:
        """Return why `user` may not open another session, or "" if the session quota allows it.

        Args:
            count: Returns the number of sessions that the user already has.
        """
        team = self._current_teams().get(quota_key(USER_QUOTA_SCOPE, user))
        if team is None or not team.quota.sessions or count() < team.quota.sessions:
            return ""
        return team.record_refusal(team.describe_limit(f"{team.quota.sessions:,} sessions"), self._now_ms())

    def _current_teams(self) -> dict[str, TeamQuota]:
        quotas = self._executor.access.quotas
        if quotas is not self._quota_definitions:
            now = self._now_ms()
            self._quota_definitions, before = quotas, self._quota_by_team
            self._quota_by_team = {
                name: self._make_or_reuse_team_quota(before.get(name), name, quota, now)
                for name, quota in quotas.items()
            }
            self._quota_keys_by_path.clear()
            self._have_limits_changed = self.has_pending_usage_counts = True
            self._has_path_quotas = any(name.startswith(f"{PATH_QUOTA_SCOPE}/") for name in quotas)
        return self._quota_by_team

    def _make_or_reuse_team_quota(self, before: TeamQuota | None, name: str, quota: Quota, now_ms: int) -> TeamQuota:
        if before is not None and before.quota == quota:
            return before
        usage = self._create_path_usage(name.partition("/")[2]) if before is None else before.usage
        team = TeamQuota(name, quota, usage, now_ms)
        for meter in team.usage_meters:
            self._request_usage_recount(meter, next(self._event_order_counter))
        return team

    def _create_path_usage(self, path: str) -> PathUsage:
        """Create the tracker for the number of entries and bytes under `path`, for a new quota."""
        usage = PathUsage(path, self._executor, self._scanner)
        # The first measurement must wait until all commands that the leader has already accepted are applied, because
        # any of them may write to `path`.
        for session_id, last_sequence in self.last_admitted_sequence.items():
            usage.admit(next(self._event_order_counter), session_id, last_sequence, 0, 0)
        return usage

    def request_background_usage_recounts(self) -> None:
        """Request background measurements of quota usage. Call this a few times a second.

        This covers new quotas, and paths that were written to since their last measurement.
        """
        now = self._now_ms()
        for team in self._current_teams().values():
            # The leader's running estimate assumes one new entry per command, but a transaction or a user-defined
            # command may add many more.
            if team.quota.entries and team.usage.entries.is_outdated(now):
                self._request_usage_recount(team.usage.entries, next(self._event_order_counter))

    @property
    def problem(self) -> str | None:
        """A human-readable list of the quotas that have recently caused a refusal, or None if there are none."""
        now = self._now_ms()
        reasons = [
            each.last_refusal_reason
            for each in self._current_teams().values()
            if now - each.last_refusal_ms < REFUSAL_REPORT_DURATION_MS
        ]
        return f"quota reached: {'; '.join(reasons)}" if reasons else None

    def call_when_usage_known(self, answer: Callable[[], object], ticket: int = 0) -> None:
        """Call `answer` once the usage of every quota has been measured recently, which may be immediately."""
        ticket = ticket or next(self._event_order_counter)
        if self._recount_outdated_usage(ticket):
            self._callbacks_awaiting_usage.append((ticket, answer))
        else:
            answer()

    def _recount_outdated_usage(self, ticket: int) -> bool:
        """Request a new measurement for each quota whose measured usage is too old to report.

        Returns:
            Whether any measurement was too old.
        """
        now = self._now_ms()
        meters = [meter for team in self._current_teams().values() for meter in team.usage_meters]
        outdated = [meter for meter in meters if meter.needs_recount_before_report(ticket, now)]
        for meter in outdated:
            self._request_usage_recount(meter, ticket)
        return bool(outdated)

    def usage(self, sessions: Mapping[str, int]) -> list[QuotaUsageRow]:
        """Return the latest measured usage of each quota, and start new measurements where the latest is outdated.

        Args:
            sessions: The number of sessions of each user.

        Returns:
            One row `[name, limits, usage, refusals]` per quota. `name` identifies the user or path. `limits` and
            `usage` are lists of the form `[entries, bytes, sessions, commands per second]`. `refusals` counts the
            refusals since this member became the leader. A quota that has not been measured yet has no row.
        """
        self._recount_outdated_usage(next(self._event_order_counter))
        now = self._now_ms()
        found = list[QuotaUsageRow]()
        for name, team in sorted(self._quota_by_team.items()):
            if any(meter.counted is None for meter in team.usage_meters):
                continue
            kind, _, place = name.partition("/")
            user = f"user/{place}" if place else ""
            used = Quota(
                team.usage.entries.counted or 0,
                (team.usage.size.counted or 0) if team.quota.size_bytes else 0,
                sessions.get(user, 0) if kind == USER_QUOTA_SCOPE else 0,
                team.command_rate_bucket.consumed_last_second(now),
            )
            found.append([name, list(team.quota), list(used), team.refusal_count])
        return found


def _quota_keys_covering_path(path: str) -> Iterable[str]:
    """Yield the keys of all quotas that could apply to `path`: for the root, for each ancestor, and for `path`."""
    yield quota_key(PATH_QUOTA_SCOPE, "")
    end = path.find("/")
    while end >= 0:
        yield quota_key(PATH_QUOTA_SCOPE, path[:end])
        end = path.find("/", end + 1)
    if path:
        yield quota_key(PATH_QUOTA_SCOPE, path)
