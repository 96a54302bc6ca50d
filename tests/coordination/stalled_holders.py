"""Simulates holders of a lock that stall inside their blocks, and checks that no update is lost."""

from copycat_trials.seeds.run import Report, run_seed
from copycat_trials.seeds.settings import Settings


def run_fences_seed(seed: int, seconds: float = 20.0) -> Report:
    """Simulate the workload, in every second seed with faults of the servers and the network too."""
    faults = Settings.of_seed(seed).faults if seed % 2 else ()
    settings = Settings(work=("fences",), session_timeout=1.0, pace=0.1, faults=faults, fault_pause=4.0)
    return run_seed(seed, seconds=seconds, settings=settings)
