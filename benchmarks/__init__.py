"""Benchmarks of Copycat. Run one with `python -m benchmarks NAME`; see docs/reference/performance.md.

`cases` defines the benchmarks, `harness` runs them, `workers` generate the load, and `reporting` formats the results.
The modules beside these folders are programs with command lines of their own: `python -m benchmarks.NAME`.
"""

from pathlib import Path

ROOT = Path(__file__).parent.parent
