"""Fuzz the targets of `tests/fuzz/targets.py` with atheris, a coverage-guided fuzzer.

`make fuzz` runs this program. Each target runs in its own process, for an equal share of the time. A target fails on an
undocumented error, on excessive memory use, or on an input that takes too long. The corpus and any failing input are
saved in `.fuzz`.
"""

import argparse
import re
import subprocess
import sys
from pathlib import Path

from tests.fuzz.support import judge

CORPUS_DIRECTORY = Path(".fuzz")
INPUT_BYTES_MAX = 4096
INPUT_SECONDS_MAX = 5  # normally, thousands of inputs run per second
MEMORY_MEBIBYTES_MAX = 1024


def main() -> int:
    """Fuzz the targets one after another. Return 1 if any target failed, and 0 otherwise."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=int, default=300, help="the total time for all targets (300)")
    parser.add_argument("--only", metavar="NAME", nargs="+", help="fuzz only these targets")
    parser.add_argument(
        "--input", metavar="FILE", type=Path, help="replay one failing input on the target given by --only"
    )
    options = parser.parse_args()
    from tests.fuzz.targets import TARGETS  # imported late, because the fuzzing process must instrument this import

    names = options.only or list(TARGETS)
    if unknown := [name for name in names if name not in TARGETS]:
        parser.error(f"there is no target {unknown[0]}; there are {', '.join(TARGETS)}")
    if options.input is not None:
        data = options.input.read_bytes()
        target = TARGETS[names[0]]
        print(judge(lambda: target.read(data), len(data), *target.documented))
        return 0
    failed = [name for name in names if not fuzz_in_subprocess(name, max(1, options.seconds // len(names)))]
    print(f"{len(names) - len(failed)} of {len(names)} targets passed" + "".join(f"; {name} failed" for name in failed))
    return 1 if failed else 0


def fuzz_in_subprocess(name: str, seconds: int) -> bool:
    """Fuzz one target in a subprocess for `seconds`, print the outcome, and return whether the target passed."""
    limits = [
        f"-max_total_time={seconds}",
        f"-max_len={INPUT_BYTES_MAX}",
        f"-timeout={INPUT_SECONDS_MAX}",
        f"-rss_limit_mb={MEMORY_MEBIBYTES_MAX}",
        f"-artifact_prefix={CORPUS_DIRECTORY}/{name}-",
    ]
    child = [sys.executable, "-c", f"from tests.fuzz.guided import fuzz; fuzz({name!r}, {limits!r})"]
    done = subprocess.run(
        child, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace", check=False
    )
    runs = re.search(r"^Done (\d+ runs)", done.stdout, re.MULTILINE)
    print(f"{name:16} {'passed' if done.returncode == 0 else 'FAILED'}, {runs[1] if runs else 'stopped'}", flush=True)
    if done.returncode != 0:
        print(done.stdout[-4000:], flush=True)
    return done.returncode == 0


def fuzz(name: str, limits: list[str]) -> None:
    """Fuzz one target in this process, until libFuzzer exits the process."""
    import atheris  # installed only by `make fuzz`

    with atheris.instrument_imports(include=["copycat"]):  # instruments only modules that are not yet imported
        from tests.fuzz.targets import TARGETS
    target = TARGETS[name]
    corpus = CORPUS_DIRECTORY / name
    corpus.mkdir(parents=True, exist_ok=True)
    for number, each in enumerate(target.sound):
        (corpus / f"sound-{number}").write_bytes(each)

    def try_one(data: bytes) -> None:
        judge(lambda: target.read(data), len(data), *target.documented, count_calls=False)

    atheris.Setup([sys.argv[0], *limits, str(corpus)], try_one)
    atheris.Fuzz()


if __name__ == "__main__":
    sys.exit(main())
