"""Tests that the API pages show a constructor's options as its arguments."""

from inspect import signature
from pathlib import Path

import griffe
import pytest
from tools.site.docstrings import DataStructs

from copycat import CopycatReplica
from copycat.util.address import Address
from copycat.util.statistics import Latencies

ROOT = Path(__file__).parent.parent.parent


@pytest.mark.long
def test_a_constructor_that_takes_options_is_shown_with_each_and_its_explanation() -> None:
    package = griffe.load(
        "copycat",
        search_paths=[ROOT / "src"],
        try_relative_path=False,
        allow_inspection=False,
        extensions=griffe.load_extensions(str(ROOT / "tools/site/docstrings.py")),
    )

    construct = package["replica.CopycatReplica.__init__"]

    assert {each.name for each in construct.parameters} - {"self"} == set(signature(CopycatReplica).parameters)
    assert all(f"**`{name}`**" in construct.docstring.value for name in ("members", "level_max", "session_timeout"))


@pytest.mark.long
def test_what_a_struct_is_made_of_is_shown_as_that_of_a_dataclass() -> None:
    package = griffe.load(
        "copycat",
        search_paths=[ROOT / "src"],
        try_relative_path=False,
        allow_inspection=False,
        extensions=griffe.load_extensions(DataStructs),
    )

    for place, kind in (("util.address.Address", Address), ("util.statistics.Latencies", Latencies)):
        shown = {each.name: each.kind.value for each in package[f"{place}.__init__"].parameters if each.name != "self"}
        assert shown == {each.name: each.kind.description for each in signature(kind).parameters.values()}


PUT = '''
def put(ttl, mode, key):
    """Put.

    ttl: seconds. mode: see there. none: is none.
    key: text.
    """
'''


def test_each_argument_begins_a_line_of_its_own() -> None:
    extensions = griffe.load_extensions(str(ROOT / "tools/site/docstrings.py"))
    with griffe.temporary_visited_package("told", {"__init__.py": PUT}, extensions=extensions) as package:
        docstring = package["put"].docstring

    assert (
        docstring.value == "Put.\n\n- **`ttl`**: seconds.\n- **`mode`**: see there. none: is none.\n- **`key`**: text."
    )
