"""Checks operations against the rights of one user. `access` stores the grants from which these rights come.

Source: protocol §5.10.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Final, Protocol

from msgspec import Struct

from copycat.errors import PERMISSION_DENIED, Outcome, UnknownResourceError
from copycat.raft.protocol.operations import OperationFailure, WireOperation
from copycat.raft.protocol.rights import (
    USER_QUOTA_SCOPE,
    Right,
    describe_path_scope,
    format_rights,
    quota_key,
)

OperationKey = tuple[int, int, int]
"""The first three fields of an operation: (state machine id, handle number, operation id).

The results of permission checks are cached under this key.
"""

CACHED_KEYS_MAX: Final = 4096
"""The maximum number of cached permission checks per user.

The cache needs a limit because its keys include the handle number, and a client may open any number of handles.
"""

_PATH_RIGHTS_MASK: Final = int(~Right.METRICS)


UNKNOWN_RESOURCE_ERROR_NAME: Final = UnknownResourceError.__name__
"""The failure kind for an operation on a resource that does not exist or is hidden from the user."""


class ProtectedResource(Protocol):
    """The attributes of a state machine that permission checks need: its path, and the rights for each operation."""

    path: str

    @property
    def required_rights(self) -> dict[int, int]: ...


class UserRights(Struct, eq=False):
    """The current rights of one user, with a cache of the operations that passed the permission check.

    A batch whose operations are all in the cache needs no further checks. The cache is not replicated state, and is
    dropped when the grants change.

    Attributes:
        grants: The granted rights, by path.
        targets: The state machines that operations can address, by id.
        record_refusal: Called with the user's name, the required rights and the path when a check fails.
        is_enforced: Whether a failed check refuses the operation. It is False in WATCH mode, which only records failed
            checks.
        allowed_operation_keys: The cache, which holds a (state machine id, handle number, operation id) key for each
            operation that `authorize_all` has accepted.
    """

    name: str
    grants: Mapping[str, int]
    targets: Mapping[int, ProtectedResource]
    record_refusal: Callable[[str, int, str], None]
    is_enforced: bool
    allowed_operation_keys: set[OperationKey] = set()

    def rights_at(self, path: str) -> int:
        """Return the rights that apply at `path`, including those granted at its ancestors, but excluding METRICS."""
        grants = self.grants
        found = grants.get("", 0) | grants.get(path, 0)
        end = path.find("/")
        while end >= 0:
            found |= grants.get(path[:end], 0)
            end = path.find("/", end + 1)
        # Any right that is returned here makes the resource visible to the user. METRICS is masked out, because a user
        # who may only read metrics must not learn which resources exist.
        return found & _PATH_RIGHTS_MASK

    def authorize(self, needed: int, path: str) -> bool:
        """Return whether the user may do something that requires the rights `needed` at `path`.

        A missing right is recorded as a refusal. If rights are not enforced, the result is True even so.
        """
        if needed & ~self.rights_at(path) == 0:
            return True
        self.record_refusal(self.name, needed, path)
        return not self.is_enforced

    def has_rights(self, needed: int, path: str) -> bool:
        """Return True if the user has the rights `needed` at `path`, or if rights are not enforced.

        Unlike `authorize`, this does not record a missing right as a refusal. Use this method when the request is
        served either way, and the right only affects the content of the response.
        """
        return not self.is_enforced or needed & ~self.rights_at(path) == 0

    def can_see_path(self, path: str) -> bool:
        """Return whether the resource at `path` is visible to this user, which requires any right at that path."""
        return not self.is_enforced or self.rights_at(path) != 0

    def may_read_metrics(self) -> bool:
        """Return whether this user may read a member's metrics. A missing right is recorded as a refusal."""
        return bool(self.grants.get("", 0) & (Right.METRICS | Right.ADMINISTER)) or self.authorize(Right.METRICS, "")

    def can_see_quota(self, key: str) -> bool:
        """Return whether this user may see a quota and its usage.

        An administrator sees all quotas. Any other user sees the quotas that can limit that user's own calls.
        """
        kind, _, place = key.partition("/")
        if self.has_rights(Right.ADMINISTER, ""):
            return True
        if kind == USER_QUOTA_SCOPE:
            return key == quota_key(USER_QUOTA_SCOPE, self.name)
        below = f"{place}/" if place else ""
        return self.can_see_path(place) or any(
            path.startswith(below) and self.can_see_path(path) for path in self.grants
        )

    def authorize_all(self, keys: Iterable[OperationKey]) -> bool:
        """Return whether the user may run all operations of a batch, and cache each successful check.

        Each element of `keys` describes an operation as (state machine id, handle number, operation id).

        The result is also False if one of the state machines does not exist yet. After a False result, the caller
        checks each operation separately, just before running it.
        """
        for kind in keys:
            target = self.targets.get(kind[0])
            if target is None or not self.authorize(target.required_rights.get(kind[2], Right.WRITE), target.path):
                return False
            if len(self.allowed_operation_keys) >= CACHED_KEYS_MAX:
                self.allowed_operation_keys.clear()
            self.allowed_operation_keys.add(kind)
        return True

    def refusal_for(self, operation: WireOperation) -> OperationFailure | None:
        """Return the failure with which `operation` is refused, or None if the user may run it.

        If the user has no right at all to the resource, the failure says that the resource does not exist.
        """
        target = self.targets.get(operation[0])
        if target is None:
            return None
        needed = target.required_rights.get(operation[2], Right.WRITE)
        if self.authorize(needed, target.path):
            return None
        # A server's single state machine has no path, and its existence is no secret.
        is_seen = self.rights_at(target.path) != 0 or not target.path
        return self.denial_result(needed, target.path) if is_seen else unknown_resource_failure(operation[0])

    def denial_result(self, needed: int, path: str) -> OperationFailure:
        """Return the permission-denied result for an operation that requires the rights `needed` at `path`."""
        return OperationFailure(PERMISSION_DENIED, denial_message(self.name, needed, path), Outcome.NOT_APPLIED)


def denial_message(name: str, needed: int, path: str) -> str:
    """Return the error message for a user who lacks the rights `needed` at `path`."""
    who = name or "a caller without a certificate"
    what = format_rights(needed)
    return f"{who} has no right to {what} {describe_path_scope(path)}: an administrator gives it with `copycat grant`"


def unknown_resource_failure(target: int) -> OperationFailure:
    """Return the failure for an operation whose target resource does not exist or is hidden from the user."""
    message = f"there is no resource {target}: it was deleted, or never was"
    return OperationFailure(UNKNOWN_RESOURCE_ERROR_NAME, message, Outcome.NOT_APPLIED)
