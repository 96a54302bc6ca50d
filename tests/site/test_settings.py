"""Tests that the settings page lists each setting with all its names and its description."""

import pytest
from tools.site.settings import GROUPS, parameter_description, render_page


def test_setting_row_shows_flag_environment_variable_argument_and_default() -> None:
    (row,) = (line for line in render_page().splitlines() if "`--election-timeout`" in line)

    names = "`--election-timeout`<br>`COPYCAT_ELECTION_TIMEOUT`<br>`RaftConfig(election_timeout_ms=)`"
    assert row == f"| {names} | time without a leader before an election starts. Default: 500 ms |"


def test_default_that_follows_a_semicolon_is_kept() -> None:
    (row,) = (line for line in render_page().splitlines() if "`--listen`" in line)

    assert "on all interfaces" in row


def test_setting_without_a_group_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(GROUPS, "Security", "")

    with pytest.raises(LookupError, match=r"add .*tls_optional.* to GROUPS"):
        render_page()


def test_argument_description_is_extracted_from_the_docstring() -> None:
    text = "Opens it. tls: a file; None: none. a, size: how large. Raises: an error."

    assert [parameter_description(text, name) for name in ("tls", "size", "a", "other")] == [
        "a file",
        "how large",
        "how large",
        "",
    ]
