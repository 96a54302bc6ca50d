"""Run the tests that apply to Windows, with conda-forge's Windows Python under Wine: `make windows`.

Python and the Wine prefix are kept in .venv/wine. Windows programs see the checkout as drive W:, and nothing else of
this host: with Wine's usual drive Z:, code that reads /proc would pass here and fail on Windows. Python uses the code
page 1252, as it does on an English Windows.
"""

import fcntl
import os
import platform
import select
import shutil
import signal
import struct
import subprocess
import sys
import time
from argparse import ArgumentParser
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from subprocess import DEVNULL, PIPE, STDOUT
from typing import Final

from pytest import ExitCode  # noqa: PT013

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

STATE: Final = ROOT / ".venv" / "wine"
PYTHON_HOME: Final = STATE / "python"
SITE_PACKAGES: Final = PYTHON_HOME / "Lib" / "site-packages"
PREFIX: Final = STATE / "prefix"

PYTHON_VERSION: Final = "3.14"  # stands in for 3.15, until a Windows build of that can be installed from conda-forge
PYTHON: Final = r"C:\python\python.exe"

INSTALL_WINE: Final = ("apt-get", "install", "--yes", "--no-install-recommends", "wine", "wine64")

QUICK_TESTS: Final = ("windows", "io/storage", "io/transport", "test_places.py")
"""The tests of a quick run, except those marked `long`. None of them may depend on the machine's speed."""

SLOW_TESTS: Final = ("windows/test_kills.py", "io/storage/test_model.py", "io/storage/test_model_snapshots.py")
"""The files among those that a quick run skips, because they take long."""

SILENCE_SECONDS_MAX: Final = 900
"""How long pytest may print nothing. The timeouts of the tests do not cover its start and its exit."""


def wine_environment() -> dict[str, str]:
    """Return the environment for Wine, without the variables that would make Python differ from Python on Windows."""
    inherited = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("PYTHON", "WINE")) and name not in {"TMPDIR", "DISPLAY", "WAYLAND_DISPLAY"}
    }
    return inherited | {
        "LC_ALL": "C.UTF-8",  # Wine derives the code page and the encoding of file names from the locale
        "WINEPREFIX": str(PREFIX),
        "WINEDEBUG": "-all",
        # Otherwise Wine offers downloads, edits the user's menus, and waits in a dialog after a crash. The mount
        # manager only adds the volume's serial number to os.stat(), and makes that call five times slower.
        "WINEDLLOVERRIDES": "mscoree,mshtml,winemenubuilder.exe,winedbg.exe,mountmgr.sys=",
        "WINEPATH": r"C:\python;C:\python\Library\bin",
        "WINE_PYTHON": PYTHON,  # for tests/support/wine.py
    }


def windows_requirements() -> list[str]:
    """Return the pinned packages for Windows."""
    return pinned_requirements(sys_platform="win32", platform_system="Windows", python_version=PYTHON_VERSION)


def install_python() -> None:
    download_python(PYTHON_HOME, "win-64", PYTHON_VERSION)
    install_wheels(SITE_PACKAGES, ["win_amd64"], PYTHON_VERSION, windows_requirements())
    # Both of these crash Wine 8, in platform.system() and in shutil.copy2(). Python has a fallback for each.
    (PYTHON_HOME / "DLLs" / "_wmi.pyd").unlink()
    (SITE_PACKAGES / "sitecustomize.py").write_text("import _winapi\n\ndel _winapi.CopyFile2\n")


def install_wine() -> None:
    if shutil.which("wine") and shutil.which("wineserver"):
        return
    if os.geteuid() != 0 or not shutil.which("apt-get"):
        raise SetUpError(f"Wine is not installed. On Debian or Ubuntu, run: sudo {' '.join(INSTALL_WINE)}")
    print("installing Wine", flush=True)
    run_step("apt-get", "update")
    run_step(*INSTALL_WINE, environment=os.environ | {"DEBIAN_FRONTEND": "noninteractive"})


def forwarding_library(name: str, function: str, target: str) -> bytes:
    """Return a 64-bit DLL without code, whose only export forwards `function` to `target`.

    Source: Microsoft's "PE Format", sections "File Headers" and "The .edata Section".
    """
    block, page = 0x200, 0x1000  # the alignments in the file and in memory; the only section is at the second of each
    tables = page + 40  # after the export directory: one address, one name pointer and one ordinal
    name_at = tables + 10
    function_at = name_at + len(name) + 1
    target_at = function_at + len(function) + 1
    exports = struct.pack("<12x7I", name_at, 1, 1, 1, tables, tables + 4, tables + 8)
    exports += struct.pack("<IIH", target_at, function_at, 0) + f"{name}\0{function}\0{target}\0".encode()
    headers = (
        struct.pack("<2s58xI", b"MZ", 64),
        struct.pack("<4sHH12xHH", b"PE", 0x8664, 1, 240, 0x2022),  # x86-64, one section, a DLL
        struct.pack("<H22xQIIH6xH6x", 0x20B, 0x1_8000_0000, page, block, 6, 6),  # PE32+, base address, Windows 6
        struct.pack("<II4xHH36x", 2 * page, block, 3, 0x160),  # sizes of image and headers, console, relocatable
        struct.pack("<III120x", 16, page, len(exports)),  # of 16 data directories, only the exports are used
        struct.pack("<8s4I12xI", b".edata", len(exports), page, block, block, 0x4000_0040),  # readable data
    )
    return b"".join(headers).ljust(block, b"\0") + exports.ljust(block, b"\0")


def create_prefix() -> None:
    try:
        run_step("wine", "winecfg", "-v", "win10", environment=wine_environment())
    finally:
        stop_wine()
    (PREFIX / "dosdevices" / "z:").unlink()
    (PREFIX / "dosdevices" / "w:").symlink_to(ROOT)
    (PREFIX / "drive_c" / "python").symlink_to(PYTHON_HOME)
    # Extensions written in Rust, such as pydantic's and cryptography's, take random bytes from a DLL that Wine 8 lacks.
    library = PREFIX / "drive_c" / "windows" / "system32" / "bcryptprimitives.dll"
    if not library.exists():
        library.write_bytes(forwarding_library(library.name, "ProcessPrng", "advapi32.SystemFunction036"))


def set_up() -> None:
    """Install whatever is missing or out of date."""
    if (platform.system(), platform.machine()) != ("Linux", "x86_64"):
        raise SetUpError("`make windows` needs Linux on x86-64")
    with ThreadPoolExecutor(1) as pool:
        python = pool.submit(build_once, PYTHON_HOME, (PYTHON_VERSION, windows_requirements()), install_python)
        install_wine()
        build_once(PREFIX, str(ROOT), create_prefix)
        python.result()
    install_copycat(SITE_PACKAGES, "W:\\src")


def stop_wine() -> None:
    """End all Windows processes of this prefix, including those that a failed test has left behind."""
    for flag in ("--kill", "--wait"):
        subprocess.run(["wineserver", flag], env=wine_environment(), stderr=DEVNULL)


@contextmanager
def running_wine() -> Iterator[None]:
    """Keep Wine's services running. Otherwise the next Windows process would start them, and pass its pipes to them."""
    stop_wine()  # an earlier run may have been killed
    try:
        run_step("wineserver", "--persistent=60", environment=wine_environment())
        run_step("wine", PYTHON, "--version", environment=wine_environment() | {"WINEDEBUG": "-all,err+all"})
        yield
    finally:
        stop_wine()


def run_pytest(python: Sequence[str], arguments: Sequence[str]) -> int:
    """Run pytest, and return its exit status. It gets pipes, because Wine cannot use every kind of file."""
    command = [*python, "-m", "pytest", "-q", *arguments]
    with subprocess.Popen(command, cwd=ROOT, env=wine_environment(), stdin=PIPE, stdout=PIPE, stderr=STDOUT) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        process.stdin.close()
        last_output = time.monotonic()
        try:
            # The end of the output is no sign of the exit, because a leftover process may keep the pipe open.
            while time.monotonic() - last_output < SILENCE_SECONDS_MAX:
                status = process.poll()
                if select.select([process.stdout], [], [], 0)[0] and (data := os.read(process.stdout.fileno(), 65536)):
                    sys.stdout.buffer.write(data)
                    sys.stdout.buffer.flush()
                    last_output = time.monotonic()
                elif status is not None:
                    return status
                else:
                    time.sleep(0.1)
        finally:
            process.kill()
    print(f"\npytest was stopped, because it printed nothing for {SILENCE_SECONDS_MAX} s", flush=True)
    return ExitCode.INTERRUPTED


def run_tests(arguments: Sequence[str], *, is_quick: bool) -> bool:
    """Run the tests under Wine, and then the tests between Linux and Wine. Return whether they passed."""
    # Unlike arguments, `testpaths` gives way to the paths that the caller names.
    paths = " ".join(f"tests/{each}" for each in QUICK_TESTS) if is_quick else "tests"
    on_windows = [
        *("-o", f"testpaths={paths}", "-o", r"cache_dir=C:\pytest-cache"),
        *("-m", "not long" if is_quick else "not long or windows"),
        *(f"--ignore=tests/{each}" for each in SLOW_TESTS if is_quick),
        # On Windows a timeout ends the whole process. With workers, only that test fails.
        *("--numprocesses", "2" if is_quick else "4", "--dist", "worksteal", *arguments),
    ]
    on_linux = ["-o", "testpaths=tests/windows", *arguments, "-m", "wine and not long" if is_quick else "wine"]
    with running_wine():
        print("Under Wine:", flush=True)
        first = run_pytest(["wine", PYTHON], on_windows)
        print("Between Linux and Wine:", flush=True)
        second = run_pytest([sys.executable], on_linux)
    return have_passed(first, second)


def have_passed(*statuses: int) -> bool:
    """Return whether some runs of pytest have passed. The caller's arguments may select tests in only one of them."""
    return set(statuses) - {ExitCode.NO_TESTS_COLLECTED} == {ExitCode.OK}


def main() -> int:
    parser = ArgumentParser(description=__doc__, epilog="Other arguments are for pytest.", allow_abbrev=False)
    parser.add_argument("--quick", action="store_true", help="run only the tests that `make nightly` runs")
    parser.add_argument("--set-up", action="store_true", help="install Wine and Windows Python, and run no tests")
    options, arguments = parser.parse_known_args()
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)  # so that Wine is stopped
    STATE.mkdir(parents=True, exist_ok=True)
    with (STATE / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            sys.exit("Another `make windows` is running in this checkout. Wait until it ends.")
        try:
            set_up()
            if options.set_up:
                with running_wine():  # checks that Wine can run on this host
                    return 0
            return 0 if run_tests(arguments, is_quick=options.quick) else 1
        except SetUpError as error:
            sys.exit(f"Cannot set up Windows Python under Wine: {error}")
        except KeyboardInterrupt:
            return 130


if __name__ == "__main__":
    sys.exit(main())
