"""Serves the console to a browser."""

import asyncio
from collections.abc import Iterator
from contextlib import AbstractAsyncContextManager
from typing import Any

from copycat import CopycatReplica
from copycat.util.loop_thread import LoopThread
from copycat.web import Console
from copycat.web.serving import HttpServer
from tests.web.support import console_of

PREFIX = "/admin/copycat"

MARKUP = "<img src=x onerror=alert(1)>"


class Site:
    """A program with a console somewhere in it. `asked`: the paths of all requests. `url`: that of the console."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self.asked: list[str] = []
        self.url = ""

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        self.asked.append(scope["path"])
        assert scope["path"].startswith(PREFIX)
        await self._console({**scope, "root_path": PREFIX}, receive, send)


def serve(opened: AbstractAsyncContextManager[CopycatReplica]) -> Iterator[Site]:
    thread = LoopThread("site")
    thread.start()

    def run(work: Any) -> Any:
        return asyncio.run_coroutine_threadsafe(work, thread.loop).result(60)

    site = Site(console_of(run(opened.__aenter__()), actions=True))
    server = HttpServer(site, "127.0.0.1:0")
    server.start()
    site.url = f"http://{server.address}{PREFIX}/"
    try:
        yield site
    finally:
        run(server.stop())
        run(opened.__aexit__(None, None, None))
        thread.close_and_wait()
