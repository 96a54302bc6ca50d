"""Forks while another thread opens, uses and closes a shared directory; each child does so, too.

`python forking.py DIRECTORY FORKS` ends with the number of children that did not end in order.
"""

import os
import sys
import threading

from copycat import blocking
from copycat.blocking import DistributedCounter

MOMENT_SECONDS = 0.01


def use(directory: str) -> None:
    with blocking.open(directory, shared=True) as cc:
        cc.create("count", DistributedCounter).add()


def main(directory: str, forks: int) -> int:
    is_over = threading.Event()

    def keep_using() -> None:
        while not is_over.is_set():
            use(directory)

    thread = threading.Thread(target=keep_using)
    thread.start()
    children = []
    for number in range(forks):
        is_over.wait(number * MOMENT_SECONDS)  # each one a little later in what the thread does
        child = os.fork()
        if not child:
            use(directory)
            os._exit(0)
        children.append(child)
    failed = sum(os.waitpid(child, 0)[1] != 0 for child in children)
    is_over.set()
    thread.join()
    return failed


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], int(sys.argv[2])))
