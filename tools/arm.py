"""Run tests with conda-forge's Python for 64-bit ARM, under qemu: `make arm`.

Python and qemu are kept in .venv/arm. Nothing is installed on the host, and root is not needed. qemu keeps the host's
memory order, so these tests cannot show the effects of ARM's weaker order.
"""

import os
import platform
import shlex
import shutil
import subprocess
import sys
from argparse import ArgumentParser
from contextlib import chdir
from typing import Final

from tools.foreign_python import (
    ROOT,
    SetUpError,
    build_once,
    download_python,
    install_copycat,
    install_wheels,
    pinned_requirements,
    run_step,
)

PYTHON_VERSION: Final = f"{sys.version_info.major}.{sys.version_info.minor}"
"""The host's version, so that the host can compile the bytecode, which takes long under emulation."""

EMULATOR: Final = ROOT / ".venv" / "arm" / "qemu"
PYTHON_HOME: Final = ROOT / ".venv" / "arm" / "python"
PYTHON: Final = PYTHON_HOME / "bin" / "python3"
LIBRARY: Final = PYTHON_HOME / "lib" / f"python{PYTHON_VERSION}"

DEBIAN_PACKAGES: Final = ("qemu-user-static", "libc6-arm64-cross")
WHEEL_PLATFORMS: Final = ("manylinux2014_aarch64", *(f"manylinux_2_{minor}_aarch64" for minor in range(17, 35)))

TESTS: Final = (
    *("io/test_buffer.py", "io/test_serializer.py", "io/test_values.py", "raft/protocol", "raft/machine"),
    *(f"io/storage/test_{name}.py" for name in ("disk", "locks", "log", "metadata", "record", "snapshot_file")),
    *(f"io/transport/test_{name}.py" for name in ("frame", "tcp", "tls", "unix")),
    *("util/test_clock.py", "util/test_system.py", "atomic", "cli/test_restore.py", "releases/test_stored.py"),
)
"""The default tests, without those marked `long`: formats, system calls, and data that was written on x86-64."""

MIXED_TESTS: Final = "tests/process/test_arm.py"
"""The tests that run on the host, and start both ARM and x86-64 processes."""


def install_emulator() -> None:
    """Unpack qemu and the C library for ARM."""
    if not shutil.which("apt-get"):
        raise SetUpError("apt-get, which downloads qemu, is not on PATH. Run `make arm` on Debian or Ubuntu")
    EMULATOR.mkdir(parents=True)
    try:
        with chdir(EMULATOR):
            run_step("apt-get", "download", *DEBIAN_PACKAGES)
    except SetUpError as error:
        raise SetUpError(f"{error}If the package lists are out of date, run: sudo apt-get update") from None
    for package in list(EMULATOR.glob("*.deb")):
        run_step("dpkg", "--extract", package, EMULATOR)
        package.unlink()


def install_python(requirements: list[str]) -> None:
    download_python(PYTHON_HOME, "linux-aarch64", PYTHON_VERSION)
    install_wheels(LIBRARY / "site-packages", WHEEL_PLATFORMS, PYTHON_VERSION, requirements)
    # With -0, this script becomes `sys.executable`, so that keepers and other subprocesses run under qemu, too.
    qemu = (EMULATOR / "usr/bin/qemu-aarch64-static", "-L", EMULATOR / "usr/aarch64-linux-gnu", "-0", PYTHON)
    command = shlex.join(map(str, (*qemu, PYTHON.resolve())))
    PYTHON.unlink()
    PYTHON.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
    PYTHON.chmod(0o755)
    run_step(sys.executable, "-m", "compileall", "-q", "-x", "/(tests?|pip|setuptools)/", LIBRARY)
    run_step(PYTHON, "-c", "import msgspec")


def set_up() -> None:
    """Install whatever is missing or out of date."""
    if (platform.system(), platform.machine()) != ("Linux", "x86_64"):
        raise SetUpError("`make arm` needs Linux on x86-64. On an ARM machine, run `make test`")
    requirements = pinned_requirements(platform_machine="aarch64")
    build_once(EMULATOR, DEBIAN_PACKAGES, install_emulator)
    build_once(PYTHON_HOME, (str(ROOT), PYTHON_VERSION, requirements), lambda: install_python(requirements))
    install_copycat(LIBRARY / "site-packages", str(ROOT / "src"))
    run_step(sys.executable, "-m", "compileall", "-q", ROOT / "src")


def run_pytest(heading: str, python: str, *arguments: str) -> int:
    """Run pytest with the interpreter `python`, and return its exit status."""
    print(heading, flush=True)
    environment = os.environ | {"ARM_PYTHON": str(PYTHON)}
    return subprocess.run([python, "-m", "pytest", "-q", *arguments], cwd=ROOT, env=environment).returncode


def main() -> int:
    epilog = f"Other arguments are for pytest on ARM. Without any, {MIXED_TESTS} runs, too."
    _, arguments = ArgumentParser(description=__doc__, epilog=epilog, allow_abbrev=False).parse_known_args()
    try:
        set_up()
    except SetUpError as error:
        sys.exit(f"Cannot set up ARM Python under qemu: {error}")
    # Unlike arguments, `testpaths` gives way to the paths that the caller names.
    paths = " ".join(f"tests/{each}" for each in TESTS)
    status = run_pytest("On ARM:", str(PYTHON), "-o", f"testpaths={paths}", "-m", "not long", *arguments)
    return status if arguments else run_pytest("Between x86-64 and ARM:", sys.executable, MIXED_TESTS) or status


if __name__ == "__main__":
    sys.exit(main())
