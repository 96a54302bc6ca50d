"""Tells time zones with a fixed offset from zones whose offset varies, of which an offset alone is too little."""

from contextvars import ContextVar
from datetime import timezone, tzinfo
from typing import Final

has_met_varying_zone: Final = ContextVar("copycat_has_met_varying_zone", default=False)
"""Set by the ordinary encoder when it writes only the offset of such a zone, and reset by whoever handles that.

It spares the calls without such a zone a search. An unrelated value may have left it set, so only that search decides.
"""


def has_varying_offset(zone: tzinfo | None) -> bool:
    """Return whether a zone may have another offset on another day, unlike UTC or `timezone(timedelta(hours=1))`."""
    if zone is None or type(zone) is timezone:
        return False
    try:
        return zone.utcoffset(None) is None  # as `tzinfo` specifies for a zone that needs the date
    except (AttributeError, TypeError):  # a class that does not expect None
        return True
