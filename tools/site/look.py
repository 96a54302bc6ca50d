"""Check every page of the built site in Chromium. Run `python -m tools.site.look [FOLDER]` after `make docs`.

The program reports broken links, broken images, and content that is cut off at phone or desktop width. If FOLDER is
given, screenshots of the pages that contain images are saved there.
"""

import re
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Final
from urllib.parse import unquote, urlsplit

from tools.site.browser import Browser
from tools.site.menu import MOVED_PAGES

SITE: Final = Path(__file__).parents[2] / "dist" / "manual" / "site"
WIDTHS: Final = (360, 1280)

FIND_OVERFLOW_SCRIPT: Final = """
    const article = document.querySelector("article"), edge = document.documentElement.clientWidth + 1;
    const scrolls = each => each !== article &&
        (/auto|scroll/.test(getComputedStyle(each).overflowX) || scrolls(each.parentElement));
    const beyond = [...article.querySelectorAll("*")].filter(each =>
        each.getBoundingClientRect().right > edge && !each.matches(".headerlink") && !scrolls(each.parentElement));
    const found = beyond.map(each => each.textContent.trim().slice(0, 60) || each.tagName);
    return edge > arguments[0] + 1 ? ["the page is wider than the screen", ...found] : found;
"""
"""JavaScript that lists the elements that overflow the screen, except those inside a scrollable container."""

LIST_LINKS_SCRIPT: Final = "return [...document.querySelectorAll('article a[href]')].map(each => each.href)"
LIST_IMAGES_SCRIPT: Final = (
    "return [...document.querySelectorAll('article img')].map(each => [each.src, each.naturalWidth > 0])"
)


def pages() -> list[Path]:
    """Return all HTML pages of the site, except redirect pages and the 404 page."""
    others = {SITE / "404.html", *(SITE / each.replace(".md", ".html") for each in MOVED_PAGES)}
    return sorted(set(SITE.rglob("*.html")) - others)


@cache
def anchors(page: Path) -> frozenset[str]:
    return frozenset(["", *re.findall(r'\bid="([^"]+)"', page.read_text(encoding="utf-8"))])


def is_broken_link(link: str) -> bool:
    """Return whether a link points to a missing page or anchor of the site. External links are not checked."""
    parts = urlsplit(link)
    target = Path(unquote(parts.path))
    return parts.scheme == "file" and not (target.is_file() and unquote(parts.fragment) in anchors(target))


def find_page_problems(browser: Browser, page: Path, screenshots: Path | None = None) -> Iterator[str]:
    """Yield a description of each broken link, broken image and overflowing element on a page."""
    browser.open(page.as_uri())
    yield from (f"dead link: {link}" for link in sorted(set(browser.run(LIST_LINKS_SCRIPT))) if is_broken_link(link))
    pictures = dict(browser.run(LIST_IMAGES_SCRIPT))
    yield from (f"no picture: {source}" for source, is_there in pictures.items() if not is_there)
    for width in WIDTHS:
        browser.look(width=width)
        yield from (f"cut off at {width}: {each}" for each in browser.run(FIND_OVERFLOW_SCRIPT, width)[:3])
        if screenshots and pictures:
            (screenshots / f"{page.stem}-{width}.png").write_bytes(browser.picture(whole=True))


def main(screenshots: Path | None) -> int:
    if not (every := pages()):
        sys.exit("the site is not built: run make docs")
    if screenshots:
        screenshots.mkdir(parents=True, exist_ok=True)
    with Browser() as browser:
        found = [
            f"{page.relative_to(SITE)}: {each}"
            for page in every
            for each in find_page_problems(browser, page, screenshots)
        ]
    sys.stdout.write("\n".join([*found, f"{len(every)} pages, {len(found)} faults\n"]))
    return bool(found)


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]) if sys.argv[1:] else None))
