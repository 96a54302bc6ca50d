"""Tests of how a member logs the exceptions of its state machines."""

from pathlib import Path
from unittest.mock import AsyncMock

import pytest

import copycat
from copycat.errors import ApplicationError
from copycat.raft.server.shutdown import Shutdown
from copycat.resource import StateMachine, command


class Stock(StateMachine, name="test.stock"):
    @command
    def take(self, article: str) -> None:
        raise KeyError(article)


@pytest.mark.usefixtures("no_early_snapshots")
async def test_exception_replayed_after_a_restart_is_marked_and_does_not_hide_a_new_one(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Shutdown, "_snapshot_before_stopping", AsyncMock())  # as after a crash
    for article in ("old", "new"):
        async with copycat.open(tmp_path, resources=[Stock]) as cc:
            with pytest.raises(ApplicationError):
                await (await cc.create("stock", Stock)).take(article)

    lines = [each.getMessage() for each in caplog.records if each.name == "copycat.raft.server.machines"]
    found = [("'old'" in line, "; replayed from the log, written at 2" in line) for line in lines if "raised" in line]
    assert found == [(True, False), (True, True), (False, False)]
