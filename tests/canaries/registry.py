"""All canaries, and how to find one by its name."""

from tests.canaries.canary import Canary, CanaryError
from tests.canaries.collections import COLLECTIONS
from tests.canaries.consensus import CONSENSUS
from tests.canaries.downtime import DOWNTIME
from tests.canaries.duties import DUTIES
from tests.canaries.fences import FENCES
from tests.canaries.forgetting import FORGETTING
from tests.canaries.incremental import INCREMENTAL
from tests.canaries.lasting import LASTING
from tests.canaries.later import LATER
from tests.canaries.leadership import LEADERSHIP
from tests.canaries.life import LIFE
from tests.canaries.repairs import REPAIRS
from tests.canaries.resources import RESOURCES
from tests.canaries.returning import RETURNING
from tests.canaries.rights import RIGHTS
from tests.canaries.rising import RISING
from tests.canaries.scans import SCANS
from tests.canaries.sessions import SESSIONS
from tests.canaries.sharing import FAST_PATHS, SHARING
from tests.canaries.stalls import STALLS
from tests.canaries.storage import STORAGE
from tests.canaries.traffic import TRAFFIC

CANARIES: tuple[Canary, ...] = (
    *CONSENSUS,
    *LEADERSHIP,
    *LASTING,
    *DUTIES,
    *LIFE,
    *RETURNING,
    *FORGETTING,
    *RISING,
    *RIGHTS,
    *STORAGE,
    *STALLS,
    *SCANS,
    *REPAIRS,
    *DOWNTIME,
    *SESSIONS,
    *RESOURCES,
    *FENCES,
    *COLLECTIONS,
    *LATER,
    *SHARING,
    *FAST_PATHS,
    *INCREMENTAL,
    *TRAFFIC,
)


def by_name(name: str) -> Canary:
    """The canary of this name. Raises CanaryError."""
    found = next((canary for canary in CANARIES if canary.name == name), None)
    if found is None:
        raise CanaryError(f"there is no canary {name!r}")
    return found
