"""Tools for testing Copycat and programs that use it.

They run state machines and resources without servers, simulate failing disks, and run whole clusters in virtual time
with injected faults.
"""

from typing import TYPE_CHECKING

from copycat.util.lazy_import import lazy_module_getattr

if TYPE_CHECKING:
    from copycat.testing.harness import Event, StateMachineHarness
    from copycat.testing.local import LocalClient, Replicas, connect, local_client
    from copycat.testing.simulator.cluster import SimulatedCluster, SimulationError, simulate
    from copycat.testing.simulator.disk import FaultyDisk
    from copycat.testing.simulator.loop import VirtualLoop
    from copycat.testing.simulator.network import LinkRule
# Import lazily, so that code which only starts server processes does not load the simulator.
else:
    __getattr__ = lazy_module_getattr(
        __name__,
        {
            "Event": "copycat.testing.harness",
            "FaultyDisk": "copycat.testing.simulator.disk",
            "LinkRule": "copycat.testing.simulator.network",
            "LocalClient": "copycat.testing.local",
            "Replicas": "copycat.testing.local",
            "SimulatedCluster": "copycat.testing.simulator.cluster",
            "SimulationError": "copycat.testing.simulator.cluster",
            "StateMachineHarness": "copycat.testing.harness",
            "VirtualLoop": "copycat.testing.simulator.loop",
            "connect": "copycat.testing.local",
            "local_client": "copycat.testing.local",
            "simulate": "copycat.testing.simulator.cluster",
        },
    )

__all__ = [
    "Event",
    "FaultyDisk",
    "LinkRule",
    "LocalClient",
    "Replicas",
    "SimulatedCluster",
    "SimulationError",
    "StateMachineHarness",
    "VirtualLoop",
    "connect",
    "local_client",
    "simulate",
]


def __dir__() -> list[str]:
    return __all__
