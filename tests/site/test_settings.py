"""Tests that the settings page lists each setting with all its names and its description."""

from tools.site.settings import parameter_description, render_page


def test_setting_row_shows_flag_environment_variable_argument_and_default() -> None:
    (row,) = (line for line in render_page().splitlines() if "`--election-timeout`" in line)

    names = "`--election-timeout`<br>`COPYCAT_ELECTION_TIMEOUT`<br>`RaftConfig(election_timeout_ms=)`"
    assert row.startswith(f"| {names} | 500 ms | ")


def test_argument_description_is_extracted_from_the_docstring() -> None:
    text = "Opens it. tls: a file; None: none. a, size: how large. Raises: an error."

    assert [parameter_description(text, name) for name in ("tls", "size", "a", "other")] == [
        "a file",
        "how large",
        "how large",
        "",
    ]
