"""Tests that the settings page lists each setting with all its names and its description."""

from tools.site.settings import meaning_in, page


def test_a_setting_has_its_flag_variable_argument_and_default_in_one_row() -> None:
    (row,) = (line for line in page().splitlines() if "`--election-timeout`" in line)

    names = "`--election-timeout`<br>`COPYCAT_ELECTION_TIMEOUT`<br>`RaftConfig(election_timeout_ms=)`"
    assert row.startswith(f"| {names} | 500 ms | ")


def test_the_meaning_of_an_argument_comes_from_the_docstring() -> None:
    text = "Opens it. tls: a file; None: none. a, size: how large. Raises: an error."

    assert [meaning_in(text, name) for name in ("tls", "size", "a", "other")] == [
        "a file",
        "how large",
        "how large",
        "",
    ]
