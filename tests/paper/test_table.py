"""Tests that tests/paper/README.md, which maps sections of the dissertation to tests, is up to date."""

import pytest
from tools.generate.paper_table import PAGE, SECTIONS, marked_tests, render_page, scenarios_by_section


@pytest.mark.slow
def test_generated_readme_is_up_to_date() -> None:
    assert PAGE.read_text(encoding="utf-8") == render_page(), "tests/paper/README.md is stale: make fix"


def test_sections_cited_by_tests_match_sections_listed_in_readme() -> None:
    tests = marked_tests()
    assert sorted(tests) == sorted(SECTIONS)
    assert set(scenarios_by_section()) <= set(SECTIONS)
    assert sum(map(len, tests.values())) >= 40
