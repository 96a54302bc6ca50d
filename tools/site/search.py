"""What the search of the site finds: the pages for users in the order of the menu, and after them the API.

Of equally good results the search shows that one first which is first in its index.
"""

import json
import re
from pathlib import Path
from typing import Any, Final

from tools.site.menu import MENU, pages_in

LEFT_OUT: Final = re.compile(
    r"architecture|changelog|contents|decisions/|files/|internals/|reference/(protocol|python)\.|api/copycat\.blocking\."
)
"""Pages for people who work on Copycat, lists of links, and what another page of the API says already."""


def arrange(site: Path) -> None:
    """Rewrite the index of a site, which is there twice: for servers, and for a site that is opened from a folder."""
    index = json.loads((site / "search.json").read_text(encoding="utf-8"))
    index["items"] = arranged(index["items"])
    text = json.dumps(index, ensure_ascii=False, separators=(",", ":"))
    (site / "search.json").write_text(text, encoding="utf-8")
    (site / "search.js").write_text(f"var __index = {text}", encoding="utf-8")


def arranged(items: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """The sections that are found, in their order. Names of the API are whole, so that titles of pages are better."""
    order = {page.replace(".md", ".html"): number for number, page in enumerate(pages_in(MENU))}
    found = [each for each in items if not LEFT_OUT.match(each["location"])]
    for each in found:
        page, _, name = each["location"].partition("#")
        if name and page.startswith("api/"):
            each["title"] = name
    return sorted(found, key=lambda each: order.get(each["location"].partition("#")[0], len(order)))
