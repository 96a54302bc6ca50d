"""Tests that started writes are applied however a program closes its Copycat or exits."""

import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from copycat import blocking
from copycat.blocking import DistributedMap
from copycat.testing.processes import free_ports
from tests.support import forked

BLOCKING = """
import sys
from contextlib import ExitStack
from copycat import blocking

ending, *places = sys.argv[1:]
if ending in ("exit", "sys.exit"):
    from copycat.blocking import bridge
    bridge.EXIT_TIMEOUT_SECONDS = 60.0  # so that nothing depends on how quick the host is

with ExitStack() as stack:
    for place in places:
        cc = blocking.open(place)
        users = cc.create("users", blocking.DistributedMap[int, int])
        for number in range(10):
            users.start.put(number, number)
        if ending == "close":
            cc.close()
        elif ending == "with":
            stack.enter_context(cc)
    if ending != "exit":
        sys.exit()
"""

ASYNCIO = """
import asyncio, sys
import copycat
from copycat.collections import DistributedMap

async def main(ending, *places):
    for place in places:
        async with copycat.open(place) as cc:
            users = await cc.create("users", DistributedMap[int, int])
            for number in range(10):
                users.put(number, number)
            if place is places[-1]:
                sys.exit()

asyncio.run(main(*sys.argv[1:]))
"""


LONG = [pytest.param(ending, marks=pytest.mark.long) for ending in ("with", "sys.exit", "async with")]


@pytest.mark.long
@pytest.mark.parametrize("ending", ["close", "exit", *LONG])
def test_started_writes_are_flushed_on_close_or_exit(
    ending: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COPYCAT_KEEPER", "0")
    address = f"127.0.0.1:{free_ports(1)[0]}"
    served, alone = f"copycat://{tmp_path}/served", f"copycat://{tmp_path}/alone"
    places = [f"{tmp_path}/private", alone, served, f"copycat://{address}"]
    with ExitStack() as stack:
        stack.enter_context(blocking.open(served))
        stack.enter_context(blocking.open(id="a", members=f"a={address}"))
        program = ASYNCIO if ending == "async with" else BLOCKING
        forked.run([sys.executable, "-c", program, ending, *places], check=True, timeout=120)

        for place in places:
            with blocking.open(place) as cc:
                assert cc.get("users", DistributedMap[int, int]).size() == 10, place
