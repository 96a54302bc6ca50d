"""Tests that tests/paper/README.md, which maps sections of the dissertation to tests, is up to date."""

from tools.generate.paper_table import PAGE, SECTIONS, marked, page, scenarios


def test_the_page_is_what_the_tests_say() -> None:
    assert PAGE.read_text(encoding="utf-8") == page(), "tests/paper/README.md is stale: make fix"


def test_every_section_named_is_one_of_the_page_s_and_has_a_test() -> None:
    tests = marked()
    assert sorted(tests) == sorted(SECTIONS)
    assert set(scenarios()) <= set(SECTIONS)
    assert sum(map(len, tests.values())) >= 40
