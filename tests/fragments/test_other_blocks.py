"""Tests that code fragments in the manual run with the names defined so far, unless a table lists a reason to skip."""

import ast
import asyncio
import runpy
import sqlite3
import weakref
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import pytest

import copycat
import copycat.errors
import copycat.resource
import copycat.testing
from copycat.collections import DistributedMap
from copycat.coordination import DistributedTopic
from copycat.testing.history import Operation
from copycat.testing.linearizability import Model
from tests.support.manual import (
    CHANGE_MEMBERS_PAGE,
    EXAMPLES,
    EXAMPLES_TEXT,
    INTERNAL,
    PAGES,
    PROGRAMS,
    TESTS,
    blocks,
    page_name,
)

ELSEWHERE: Final = {
    **{f"docs/resources/{page}.md": "tests/fragments" for page in ("group", "lock", "map", "queue")},
    "docs/how-to/use-the-console.md": "tests/fragments",
    "docs/how-to/recipes.md": "tests/project/test_docs.py",
    "docs/how-to/use-transactions.md": "tests/fragments",
    "docs/how-to/state-machine-examples.md": "tests/examples",
    "docs/how-to/use-copycat-without-async.md": "tests/blocking",
    "docs/resources/etcd.md": "tests/etcd/test_page.py",
    **{f"docs/how-to/use-{page}.md": f"tests/{page}" for page in ("celery", "django", "channels")},
    "docs/how-to/limit-rates.md": "tests/plugins",
    "docs/how-to/run-on-one-worker.md": "tests/fragments",
    "docs/how-to/use-copycat-in-a-web-application.md": "tests/fragments",
    "docs/reference/web-servers.md": "tests/fragments",
    "docs/how-to/run-a-periodic-job.md": "tests/plugins/test_periodic_page.py",
    "docs/topics/stopping.md": "tests/fragments",
    "docs/first-hour.md": "tests/fragments",
    "docs/tutorial.md": "names hosts and servers",
    "docs/topics/logging.md": "changes how this process logs",
}
"""Pages whose fragments do not run here: where they do, or why not."""


@dataclass
class Order:
    """What the reader's own program has."""

    id: int = 7


class User(Order):
    """The same."""


IMPORTED: Final = (
    *(Any, Iterable, asyncio, dataclass, pytest, sqlite3, weakref),
    *(DistributedMap, Model, Operation, copycat),
)
"""What pages import before, or leave to their readers."""


@pytest.mark.long
async def test_code_fragments_in_docs_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    whole = {each.values[0] for each in PROGRAMS} | {test for _, test in TESTS} | {*EXAMPLES_TEXT.values()}
    bank = runpy.run_path(str(EXAMPLES / "custom_resource.py"))["Bank"]
    raft_only = runpy.run_path(str(EXAMPLES / "raft_only.py"))
    ran = 0
    async with copycat.open(resources=[bank]) as cc:
        users = await cc.create("users", DistributedMap[str, int])
        orders = await cc.create("orders", DistributedTopic[str])
        known: dict[str, Any] = {}
        for module in (copycat.resource, copycat.testing, copycat.errors):
            known |= {each: getattr(module, each) for each in dir(module)}  # also what is loaded at its first use
        known |= {each.__name__: each for each in IMPORTED}
        known |= {"Bank": bank, "Color": Order, "cc": cc, "order": Order(), "orders": orders}
        known |= {each: raft_only[each] for each in ("Append", "Command", "Commit", "Executor", "Journal")}
        known |= {"User": User, "show": print, "users": users, "supervisor": copycat.Supervisor(tmp_path)}
        for page in PAGES:
            if (
                page_name(page) not in ELSEWHERE
                and not page_name(page).startswith(INTERNAL)
                and page != CHANGE_MEMBERS_PAGE
            ):
                names = dict(known)
                for block in blocks(page):
                    if block not in whole:
                        code = compile(block, page_name(page), "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
                        if (running := eval(code, names)) is not None:
                            await running
                        ran += 1

    assert ran > 15
