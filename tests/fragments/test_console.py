"""Runs the program that mounts the console in an application."""

from pathlib import Path
from typing import Any

import pytest

from tests.examples.programs import CONSOLE_SITE
from tests.web.support import ask


@pytest.mark.long
async def test_documented_console_example_admits_only_administrator(home: Path) -> None:
    names: dict[str, Any] = {}
    exec(CONSOLE_SITE, names)
    app = names["app"]

    async def logged_in(scope: dict[str, Any], receive: Any, send: Any) -> None:
        await app({**scope, "session": {"user": "admin"}}, receive, send)

    for _ in range(2):
        assert (await ask(logged_in, "/copycat/resources.json")).status == 503
        async with names["lifespan"](app):
            await names["supervisor"].opened(timeout=None)
            refused, page = await ask(app, "/copycat/"), await ask(logged_in, "/copycat/resources.json")

        assert (refused.status, page.status) == (403, 200)
