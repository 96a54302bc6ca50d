"""Tests that every endpoint of every member denies a user the same operations, with the same reason."""

from pathlib import Path

import pytest

from copycat.web import overview
from tests.endpoints import lagging
from tests.endpoints.grid import ACTS, PAGE, REASONS, SITUATIONS, Found, look, page


@pytest.mark.long
@pytest.mark.process
@pytest.mark.timeout(300)
async def test_all_endpoints_enforce_same_permissions_and_explain_denials(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The console shows a member as unreachable after a second, which three members on a busy host can exceed.
    monkeypatch.setattr(overview, "STATUS_TIMEOUT_SECONDS", 10.0)
    monkeypatch.setattr(overview, "QUERY_TIMEOUT_SECONDS", 20.0)
    found = await look(tmp_path)

    assert disagreements(found) == [], [each for each in found.items() if each[0][:2] in disagreements(found)]
    assert without_reason(found) == []
    before, _, _ = PAGE.read_text(encoding="utf-8").partition(f"\n{lagging.HEAD}")
    assert page(found) == before, "run .venv/bin/python -m tests.endpoints"


@pytest.mark.long
@pytest.mark.nightly
@pytest.mark.process
@pytest.mark.timeout(300)
async def test_lagging_member_rejects_revoked_certificate_except_on_health_endpoint(tmp_path: Path) -> None:
    found = await lagging.look(tmp_path)

    served = [place for place, answer in found.items() if place[1] == "gone" and answer == "done"]
    assert [place for place in served if place[2] != "health"] == []
    _, head, rest = PAGE.read_text(encoding="utf-8").partition(lagging.HEAD)
    assert lagging.tables(found) == head + rest, "run .venv/bin/python -m tests.endpoints"


def disagreements(found: Found) -> list[tuple[str, str]]:
    """The situations and acts that one endpoint allows and another refuses."""
    return [
        (situation, act)
        for situation in SITUATIONS
        for act in ACTS
        if len({answer.is_done for place, answer in found.items() if place[:2] == (situation, act)}) > 1
    ]


def without_reason(found: Found) -> list[tuple[str, str, str, str]]:
    """The refusals that say something else than the reason. A claim that waits in vain is only withdrawn."""
    return [
        (*place, answer.why)
        for place, answer in found.items()
        if answer.why and answer.shown != "NoAnswerError" and not any(each in answer.why for each in REASONS[place[0]])
    ]
