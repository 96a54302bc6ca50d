"""The keeper of a shared directory, as a program: `python -I -S keeper.py DIRECTORY [NAME=NUMBER]…`. See `keeping`.

`keeping.KeeperProgram` starts it. COPYCAT_KEEPER_PATH says where Copycat is.
"""

import os
import sys
from contextlib import closing, suppress
from typing import Any

READY = "ready"
"""The line that ends what it says to the worker that has started it. After that, it has a log of its own."""

NAME = "copycat-keeper"
"""Of its process, on Linux: by this it is known when it has ended, too."""

LOG_FILE = "keeper.log"
LOG_BYTES_MAX = 1 << 20
"""The next keeper empties a longer one."""

LAST_SECONDS = 0.8
"""Who told it to end, such as a service manager, need not wait longer."""


def main(directory: str, **numbers: Any) -> None:
    """Hold the directory for those who use it.

    Args:
        numbers: options of its server, see `MemberOptions.numbers`.
    """
    import asyncio
    import logging
    import signal

    from copycat.io.storage.disk import OsDisk
    from copycat.io.transport.local import LocalTransport
    from copycat.raft.protocol.members import ALONE, NO_ADDRESS
    from copycat.shared.files import SameLoop, SharedStorage, Surroundings
    from copycat.shared.keeping import Keeper
    from copycat.shipped import make_server
    from copycat.util.lazy_import import spare_collector
    from copycat.util.loop_thread import kept_awake
    from copycat.util.open_files import become_owner, open_as_many_as_allowed

    become_owner(directory, needed=[os.__file__, __file__])  # which root may have for itself
    _log_in(directory)
    open_as_many_as_allowed()
    spare_collector()
    disk = OsDisk()
    storage = SharedStorage(directory, disk)

    async def keep() -> None:
        loop = kept_awake(asyncio.get_running_loop())
        keeper = Keeper(
            storage,
            Surroundings(disk=disk, thread=SameLoop),
            lambda doors, on_fatal: make_server(
                ALONE,
                [ALONE],
                storage=storage,
                transport=LocalTransport(refusal=NO_ADDRESS),
                doors=doors,
                on_fatal=on_fatal,
                **numbers,
            ),
        )

        def end() -> None:
            loop.call_later(LAST_SECONDS, os._exit, 0)  # what is on disk is whole at any moment
            keeper.end()

        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            loop.add_signal_handler(number, end)
        await keeper.keep()
        os._exit(0)  # sooner than the loop would end

    _leave_worker()
    try:
        asyncio.run(keep())
    except Exception:  # a worker holds instead
        logging.getLogger(__name__).exception("the keeper of %s ends", directory)


def _stand_alone() -> None:
    """Give up what the worker had set for itself alone, as far as this user may: it serves the others, too."""
    import resource
    import signal

    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    for name in ("AS", "CPU", "DATA", "FSIZE", "NPROC"):
        with suppress(OSError, ValueError):
            limit = getattr(resource, f"RLIMIT_{name}")
            hard = resource.getrlimit(limit)[1]
            resource.setrlimit(limit, (hard, hard))
    with suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, 0, 0)
    if sys.platform == "linux":
        with suppress(OSError):
            os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
        with suppress(OSError):
            os.sched_setaffinity(0, range(os.cpu_count() or 1))


def _leave_worker() -> None:
    """Tell the worker that this has begun, and let go of the pipe to it."""
    nowhere = os.open(os.devnull, os.O_RDWR)
    with suppress(OSError):  # it waits no more
        os.write(2, f"{READY}\n".encode())
    os.dup2(nowhere, 2)
    os.close(nowhere)


def _log_in(directory: str) -> None:
    """Write warnings to a file. Raises OSError: a keeper that could not say why it ends does not begin."""
    import logging

    from copycat.io.storage.locks import Place

    with closing(Place(directory)) as place:
        file = place.open(f"{directory}/{LOG_FILE}", os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC)
    if os.fstat(file).st_size > LOG_BYTES_MAX:
        os.ftruncate(file, 0)
    logging.basicConfig(
        stream=open(file, "a", encoding="utf-8"),  # noqa: SIM115  # until the process ends
        format=f"%(asctime)s keeper {os.getpid()}: %(message)s",
        level=logging.WARNING,
    )


if __name__ == "__main__":
    with suppress(OSError), open("/proc/self/comm", "wb") as comm:
        comm.write(NAME.encode())
    if os.fork():  # before anything is loaded, because the program that started this waits
        os._exit(0)
    sys.path += os.environ.pop("COPYCAT_KEEPER_PATH").split(os.pathsep)  # last, as packages are: some hide Python's own
    try:
        _stand_alone()
        main(sys.argv[1], **{name: int(value) for name, value in (each.split("=") for each in sys.argv[2:])})
    except BaseException as error:  # before it had a log
        print(f"{type(error).__name__}: {error}", file=sys.stderr, flush=True)  # noqa: T201  # the worker logs it
    finally:
        os._exit(0)  # no failure to the process that inherits it, such as process 1 of a container
