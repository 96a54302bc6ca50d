"""An alias of `python -m benchmarks.outages`."""

import runpy

if __name__ == "__main__":
    runpy.run_module("benchmarks.outages", run_name="__main__", alter_sys=True)
