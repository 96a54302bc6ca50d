"""Long pass-or-fail runs of applications on real processes: `python -m tools.endurance.NAME`."""
