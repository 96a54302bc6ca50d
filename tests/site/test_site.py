"""Tests that every link on the documentation site has a target, and that pages fit the screen."""

import subprocess
from pathlib import Path

import pytest
from tools.site import look
from tools.site.browser import MISSING, Browser
from tools.site.build import LINK, ROOT, SiteSources, unescape_pipes_in_tables
from tools.site.menu import MENU, MOVED_PAGES

from tests.site.built import needs_site
from tests.support.repository import anchors

needs_browser = pytest.mark.skipif(bool(MISSING), reason=f"needs {' and '.join(MISSING)}")


@pytest.mark.long
def test_every_link_points_to_an_existing_page_or_image(tmp_path: Path) -> None:
    SiteSources(tmp_path).write()
    pages = [each for each in (tmp_path / "pages").rglob("*.md") if each.parent.name != "api"]
    assert len(pages) > 70
    missing = {
        f"{page.relative_to(tmp_path)}: {found[1]}"
        for page in pages
        for found in LINK.finditer(page.read_text(encoding="utf-8"))
        if "`````" not in page.read_text(encoding="utf-8") and not (page.parent / found[1]).exists()
    }
    assert missing == set()


def test_pipes_are_unescaped_only_in_the_code_of_tables() -> None:
    outside_tables = "Run `grep 'a\\|b'`.\n\n```\n| `a\\|b` |\n```\n\n"

    text = unescape_pipes_in_tables(outside_tables + r"| `int \| None` \| `A\|B\|C` | works |")

    assert text == outside_tables + r"| `int | None` \| `A|B|C` | works |"


@pytest.mark.nightly
@needs_site
@needs_browser
def test_first_example_of_a_resource_has_a_tab_for_each_api() -> None:
    visible_code = """return [...document.querySelectorAll(".tabbed-block")]
        .filter(each => each.offsetHeight).map(each => each.textContent)"""
    with Browser() as browser:
        for page in ("lock", "election", "map", "queue"):
            browser.open((look.SITE / "resources" / f"{page}.html").as_uri())
            for number, call in enumerate(("blocking.open(", "asyncio.run(")):
                browser.run("document.querySelectorAll('.tabbed-labels label')[arguments[0]].click()", number)
                (code,) = browser.run(visible_code)

                assert call in code


def test_menu_and_docs_index_have_the_same_five_groups() -> None:
    listed = (ROOT / "docs" / "README.md").read_text(encoding="utf-8").splitlines()
    groups = [title for each in MENU for title in each]

    assert groups == ["Start", "Guides", "Resources", "Operation", "Reference"]
    assert [line.removeprefix("## ") for line in listed if line.startswith("## ")] == groups


@pytest.mark.parametrize("old", MOVED_PAGES)
def test_moved_page_exists_only_at_its_new_path(old: str) -> None:
    page, _, section = MOVED_PAGES[old].partition("#")

    assert not (ROOT / "docs" / old).exists()
    assert section in {"", *anchors(ROOT / "docs" / page)}


@pytest.mark.parametrize(
    "page",
    ["ways-to-run.md", "reference/settings.md"],
)
def test_shortened_page_keeps_the_anchors_of_0_17(page: str, tmp_path: Path) -> None:
    (old := tmp_path / "old.md").write_bytes(
        subprocess.check_output(["git", "show", f"a0a01ab5:docs/{page}"], cwd=ROOT)
    )

    assert anchors(old) - anchors(ROOT / "docs" / page) == set()


@needs_site
@needs_browser
@pytest.mark.long
@pytest.mark.nightly
def test_settings_need_no_sideways_scrolling_on_a_desktop() -> None:
    count_wide_tables = """return [...document.querySelectorAll("article table")].filter(each =>
        each.scrollWidth > document.querySelector("article").clientWidth).length"""
    with Browser() as browser:
        browser.open((look.SITE / "reference" / "settings.html").as_uri())
        browser.look(width=1280)

        assert browser.run(count_wide_tables) == 0


@needs_site
@needs_browser
@pytest.mark.long
@pytest.mark.nightly
def test_old_urls_redirect_and_images_fit_in_a_browser() -> None:
    """`python -m tools.site.look` checks all pages."""
    with Browser() as browser:
        for old, new in (
            ("resources/semaphore.html", "resources/lock.html#semaphore"),
            ("how-to/three-services.html#scheduler", "how-to/state-machine-examples.html#scheduler"),
        ):
            browser.open(f"{look.SITE.as_uri()}/{old}")
            assert browser.wait_for("location.href.endsWith(arguments[0])", new)

        assert [*look.find_page_problems(browser, look.SITE / "how-to" / "deploy.html")] == []
