"""Identifiers for the current process and its kernel, and reaping of adopted child processes."""

import _socket  # which loads in a tenth of the time
import os
import sys
from contextlib import suppress
from pathlib import Path

from copycat.util import system

PROCESS_NAME_BYTES_MAX = 64

FALLBACK_BOOT_ID_PREFIX = "unknown-boot@"
"""The prefix of the result of `boot_id` on systems that provide no boot id."""


def process_name(path: str = "") -> str:
    """Return a human-readable name for this process, such as `billing.py[4120]@worker-7`.

    The name has at most 64 bytes of UTF-8, so a long host name is truncated.

    Args:
        path: The path of the program on whose behalf this process runs, or "" for this process's own program.
    """
    path = path or (sys.argv[0] if sys.argv and sys.argv[0] not in ("", "-c") else "python")
    folder, program = os.path.split(path)
    if program == "__main__.py":  # started with `python -m`
        program = os.path.basename(folder)
    name = f"{program[:24]}[{os.getpid()}]@{_socket.gethostname()}"
    return name.encode("utf-8", "replace")[:PROCESS_NAME_BYTES_MAX].decode("utf-8", "ignore")


def boot_id() -> str:
    """Return an id that is unique to the running kernel and changes at every boot.

    Two processes with the same id run on the same kernel, whether or not they are in containers. If the system has no
    boot id, the host name is used instead.
    """
    try:
        return system.read_boot_id()
    except OSError:
        return f"{FALLBACK_BOOT_ID_PREFIX}{_socket.gethostname()}"


def pid_namespace() -> str:
    """Return a name for this process's PID namespace, or "" if the system has no namespaces.

    Processes in different containers can have the same process id.
    """
    try:
        return f"pid namespace {os.stat('/proc/self/ns/pid').st_ino}"
    except OSError:
        return ""


def reap_children(name: str) -> bool:
    """Reap the exited child processes called `name`, and return whether any children of that name are still running.

    An orphaned process becomes a child of PID 1 in its container. If PID 1 is an application rather than an init
    system, nothing would reap the orphan, and it would remain a zombie. This works only on Linux.

    Source: proc(5), "children" and "comm".
    """
    others = False
    with suppress(OSError):
        for child in Path(f"/proc/self/task/{os.getpid()}/children").read_bytes().split():
            with suppress(OSError):  # the application has just reaped it
                if Path(f"/proc/{int(child)}/comm").read_bytes().strip() == name.encode():
                    others |= os.waitpid(int(child), os.WNOHANG)[0] == 0
    return others
