"""Decides whose session a release ends, for `copycat release` and the console."""

from collections.abc import Sequence
from typing import Any

from copycat.coordination.wait_queue import LISTED_REQUESTS_MAX
from copycat.errors import ConfigurationError


def find_holder_to_release(path: str, listing: Sequence[Any], token: int | None) -> list[Any]:
    """Return the row of the holder that has `token`, or of the only holder if that is None.

    Args:
        listing: The current result of the resource's LIST_REQUESTS query.

    Raises:
        ConfigurationError: If there is no such holder, for example because the lock has changed hands.
    """
    holding, _, holders, _ = listing
    matching: list[list[Any]] = [row for row in holders if token in (None, row[3])]
    if len(matching) != 1:
        raise ConfigurationError(f"{_explain_no_matching_holder(path, holding, token)}; nothing was released")
    return matching[0]


def _explain_no_matching_holder(path: str, holding: int, token: int | None) -> str:
    if not holding:
        return f"{path!r} is not held"
    if token is None:
        return f"{path!r} has {holding:,} holders: name the token of one, which copycat locks --json shows"
    among = f" among its first {LISTED_REQUESTS_MAX} holders" if holding > LISTED_REQUESTS_MAX else ""
    return f"{path!r} is not held by token {token}{among}: copycat locks shows who holds it now"
