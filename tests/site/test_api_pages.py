"""Tests that the API pages show every listed name, and label the provisional names.

The tests read the site built by `make docs`, which CI runs just before them.
"""

import re

import pytest
from tools.site.build import REFERENCE_ENTRY, link_names_to_api_pages
from tools.site.interface import PAGE
from tools.site.public_names import MODULES, PUBLIC

from tests.site.built import SITE, needs_site


def headings(module: str) -> dict[str, bool]:
    """Return the id of each heading on a module's API page, and whether the heading has the label `advanced`."""
    page = (SITE / "api" / f"{module}.html").read_text(encoding="utf-8")
    found = re.findall(r'<h\d id="([\w.]+)"(.*?)</h\d>', page, re.DOTALL)
    return {name: "doc-label-advanced" in html for name, html in found}


@needs_site
@pytest.mark.long
@pytest.mark.parametrize("module", MODULES)
def test_api_page_shows_each_listed_name_and_member_and_labels_provisional_ones(module: str) -> None:
    expected = {}
    for name, listed in PUBLIC[module].children.items():
        expected[f"{module}.{name}"] = listed.is_provisional
        expected |= {f"{module}.{name}.{member}": each.is_provisional for member, each in listed.children.items()}

    shown = headings(module)

    assert {name: shown.get(name, "missing") for name in expected} == expected


@needs_site
@pytest.mark.long
@pytest.mark.parametrize("module", MODULES)
def test_api_page_shows_no_private_name_of_its_module(module: str) -> None:
    shown = {name.removeprefix(f"{module}.").partition(".")[0] for name in headings(module) if f"{module}." in name}

    assert shown == set(PUBLIC[module].children)


@needs_site
@pytest.mark.long
def test_each_link_from_the_python_reference_has_a_heading_on_an_api_page() -> None:
    page = (SITE / "reference" / "python.html").read_text(encoding="utf-8")
    links = set(re.findall(r'href="\.\./api/([\w.]+)\.html#([\w.]+)"', page))
    shown = {(module, name) for module in MODULES for name in headings(module)}

    assert ("copycat.collections", "copycat.collections.MapMirror") in links
    assert links - shown == set()


def test_every_entry_of_the_python_reference_links_to_an_api_page() -> None:
    linked = link_names_to_api_pages(PAGE.read_text(encoding="utf-8"))

    assert "- [**`MapMirror`**](../api/copycat.collections.md#copycat.collections.MapMirror)" in linked
    assert REFERENCE_ENTRY.findall(linked.partition("\n## Plug-ins")[0]) == []
