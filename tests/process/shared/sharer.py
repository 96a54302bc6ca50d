"""A program that shares a directory: `python sharer.py DIRECTORY [lock] [fork | unseen] [visible]`.

It says whether it holds the replica, and ends in order at the end of its stdin. With `lock` it takes the lock first,
and keeps it; with `fork` it makes a child that lives for as long as nobody kills it, and says its number. With `unseen`
it makes one, too, in the way of C code; with `visible` as on a system where such a child gets the lock.
"""

import asyncio
import ctypes
import os
import sys
import time

import copycat
from copycat.coordination import DistributedLock
from copycat.util.system import private_file

SESSION_SECONDS = 3600.0
"""Nothing is free in a test because time was up."""


async def main(directory: str, *wishes: str) -> None:
    if "visible" in wishes:
        private_file.SYS_CLOSE_RANGE = -1  # type: ignore[misc]  # which no system has
    async with copycat.open(directory, shared=True, session_timeout=SESSION_SECONDS) as cc:
        if "lock" in wishes:
            await (await cc.create("lock", DistributedLock)).lock()
        child = 0
        fork = os.fork if "fork" in wishes else ctypes.PyDLL(None).fork if "unseen" in wishes else None
        if fork is not None and not (child := fork()):
            os.closerange(0, 3)  # which whoever started this waits for
            time.sleep(3600)
        print("holds" if cc.holds else "waits", child, flush=True)  # type: ignore[attr-defined]  # noqa: T201  # what shares a directory has it, and the test reads this
        await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
