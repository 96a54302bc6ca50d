"""A deterministic simulator that runs real servers and clients on simulated hosts, disks, clocks and links.

The `cluster` module provides a cluster for scenarios that you write. `copycat_trials.seeds` generates clusters, faults
and workloads from random seeds, and checks the results. Its documented names are re-exported here.
"""

from typing import TYPE_CHECKING

from copycat.util.lazy_import import lazy_module_getattr

if TYPE_CHECKING:
    from copycat_trials.seeds.run import Report, Settings, run_seed
# Imported lazily, because copycat_trials imports this package.
else:
    __getattr__ = lazy_module_getattr(
        __name__, dict.fromkeys(("Report", "Settings", "run_seed"), "copycat_trials.seeds.run")
    )

__all__ = ["Report", "Settings", "run_seed"]
