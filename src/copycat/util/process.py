"""This process and its kernel, by names that others recognise; and the children that it did not ask for."""

import _socket  # which loads in a tenth of the time
import os
import sys
from contextlib import suppress
from pathlib import Path

SIZE_MAX = 64

UNKNOWN_BOOT = "unknown-boot@"
"""How `boot_id` begins where the system has none."""


def process_name(path: str = "") -> str:
    """A name by which people recognise this process, such as `billing.py[4120]@worker-7`, in at most 64 bytes of UTF-8;
    of a long host name the end is missing.

    Args:
        path: of the program for which this one works; "": this is it.
    """
    path = path or (sys.argv[0] if sys.argv and sys.argv[0] not in ("", "-c") else "python")
    folder, program = os.path.split(path)
    if program == "__main__.py":  # of `python -m`
        program = os.path.basename(folder)
    name = f"{program[:24]}[{os.getpid()}]@{_socket.gethostname()}"
    return name.encode("utf-8", "replace")[:SIZE_MAX].decode("utf-8", "ignore")


def boot_id() -> str:
    """Return an id that no other kernel has, nor this one after its next start: two processes with the same run on one
    kernel, in containers or not. Where the system has none, the name of the host stands in for it.

    Source: random(4) of Linux; sysctl(3) of macOS.
    """
    try:
        if sys.platform == "darwin":
            return _sysctl(b"kern.bootsessionuuid")
        return Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
    except OSError:
        return f"{UNKNOWN_BOOT}{_socket.gethostname()}"


def process_space() -> str:
    """Name the space in which this process has its number: the first ones of two containers have the same."""
    try:
        return f"pid namespace {os.stat('/proc/self/ns/pid').st_ino}"
    except OSError:
        return ""  # there is one for all


def bury(name: str) -> bool:
    """Take the status of the children with this name that have ended. Returns whether there are others.

    A process without a parent becomes a child of the first one in its container. If that is a program, and not an init,
    it would stay there as a zombie. Source: proc(5), "children" and "comm"; only Linux has these, and containers.
    """
    others = False
    with suppress(OSError):
        for child in Path(f"/proc/self/task/{os.getpid()}/children").read_bytes().split():
            with suppress(OSError):  # the program has taken it just now
                if Path(f"/proc/{int(child)}/comm").read_bytes().strip() == name.encode():
                    others |= os.waitpid(int(child), os.WNOHANG)[0] == 0
    return others


def _sysctl(name: bytes) -> str:
    import ctypes  # only here: others never need it

    system = ctypes.CDLL(None, use_errno=True)
    value = ctypes.create_string_buffer(64)
    size = ctypes.c_size_t(64)
    if system.sysctlbyname(name, value, ctypes.byref(size), None, ctypes.c_size_t(0)) != 0:
        raise OSError(ctypes.get_errno(), f"sysctl {name.decode()}")
    return value.value.decode("ascii")
