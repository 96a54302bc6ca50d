"""An alias of `python -m benchmarks.cases.micro.wire`."""

import runpy

if __name__ == "__main__":
    runpy.run_module("benchmarks.cases.micro.wire", run_name="__main__", alter_sys=True)
