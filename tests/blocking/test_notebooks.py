"""Tests that the blocking API works in a notebook's cells without `await`, and nowhere else on the kernel's loop."""

import ast
import asyncio
import sys
from types import ModuleType

import pytest

from copycat import blocking
from copycat.errors import UsageError

pytestmark = pytest.mark.slow

# The coroutines through which a kernel reaches a cell. Only their packages matter.
KERNEL = "async def do_execute(run_code, cell, names): await run_code(cell, names)"
SHELL = "async def run_code(cell, names):\n    if (awaitable := eval(cell, names)) is not None: await awaitable"


def define(source, module):
    names = {"__name__": module}
    exec(source, names)
    return names


@pytest.fixture
def run_cell(monkeypatch):
    monkeypatch.setitem(sys.modules, "ipykernel", ModuleType("ipykernel"))
    do_execute = define(KERNEL, "ipykernel.ipkernel")["do_execute"]
    run_code = define(SHELL, "IPython.core.interactiveshell")["run_code"]
    names = {"__name__": "__main__", "asyncio": asyncio, "blocking": blocking}

    def run(source):
        cell = compile(source, "<cell>", "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
        # The kernel gives a cell with `await` a task of its own.
        asyncio.run(run_code(cell, names) if "await" in source else do_execute(run_code, cell, names))
        return names

    run("cc = blocking.open(); runs = cc.create('runs', blocking.DistributedMap[str, int])")
    yield run
    run("cc.close()")


def test_cells_without_await_share_a_copycat_and_a_lock(run_cell):
    run_cell("lock = cc.create('gpu', blocking.DistributedLock); lock.acquire()")
    run_cell("runs.put('a', 1); cc.transaction(lambda t: t.use(runs).add('a'))")
    names = run_cell("lock.release(); found = list(runs.items()), lock.is_locked()")
    assert names["found"] == ([("a", 2)], False)


@pytest.mark.parametrize(
    "source",
    [
        "await asyncio.sleep(0)\nruns.get('a')",
        "async def handler(): runs.get('a')\nhandler().send(None)",
        "async def rows(): yield runs.get('a')\nanext(rows()).send(None)",
    ],
)
def test_cell_with_await_and_coroutines_are_refused(run_cell, source):
    with pytest.raises(UsageError, match="In a notebook, use a cell without await"):
        run_cell(source)


def test_callback_of_the_kernels_loop_is_refused(run_cell):
    callback = "def callback():\n    try: runs.get('a')\n    except Exception as error: errors.append(error)\n"
    names = run_cell(f"errors = []\n{callback}asyncio.get_running_loop().call_soon(callback)")
    assert [type(each) for each in names["errors"]] == [UsageError]
