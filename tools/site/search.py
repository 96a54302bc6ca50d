"""Filter and sort the site's search index: user pages come first, in menu order, followed by the API pages.

The order matters because the search breaks ties between results by their position in the index.
"""

import json
import re
from pathlib import Path
from typing import Any, Final

from tools.site.menu import MENU, pages_in

EXCLUDED_PAGES: Final = re.compile(
    r"architecture|changelog|contents|decisions/|files/|internals/|reference/(protocol|python)\.|api/copycat\.blocking\."
)
"""Matches the pages to exclude from the search: contributor pages, lists of links, and duplicates of API pages."""


def rewrite_index(site: Path) -> None:
    """Rewrite both copies of the search index: `search.json` for web servers, and `search.js` for local files."""
    index = json.loads((site / "search.json").read_text(encoding="utf-8"))
    index["items"] = filter_and_sort(index["items"])
    text = json.dumps(index, ensure_ascii=False, separators=(",", ":"))
    (site / "search.json").write_text(text, encoding="utf-8")
    (site / "search.js").write_text(f"var __index = {text}", encoding="utf-8")


def filter_and_sort(items: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the searchable sections in menu order.

    An API section gets its fully qualified name as its title, so that matching page titles rank higher.
    """
    order = {page.replace(".md", ".html"): number for number, page in enumerate(pages_in(MENU))}
    found = [each for each in items if not EXCLUDED_PAGES.match(each["location"])]
    for each in found:
        page, _, name = each["location"].partition("#")
        if name and page.startswith("api/"):
            each["title"] = name
    return sorted(found, key=lambda each: order.get(each["location"].partition("#")[0], len(order)))
