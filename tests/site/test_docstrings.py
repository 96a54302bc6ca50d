"""Tests that the API pages show a constructor's options as its arguments."""

from inspect import signature

import griffe
import pytest
from tools.site.build import PRELOADED_PACKAGES

from copycat import CopycatReplica
from copycat.util.address import Address
from copycat.util.collector import paused_collector
from copycat.util.statistics import Latencies
from tests.support.repository import ROOT


@pytest.fixture(scope="module")
def package() -> griffe.Module:
    """The package as the site's builder sees it. It is loaded once, because that takes seconds."""
    loader = griffe.GriffeLoader(
        search_paths=[ROOT / "src"],
        allow_inspection=False,
        extensions=griffe.load_extensions(str(ROOT / "tools/site/docstrings.py")),
    )
    with paused_collector():
        for name in PRELOADED_PACKAGES:
            loader.load(name, try_relative_path=False)
        loaded = loader.load("copycat", try_relative_path=False)
    assert isinstance(loaded, griffe.Module)
    return loaded


@pytest.mark.nightly
def test_api_docs_list_constructor_options_with_their_descriptions(package: griffe.Module) -> None:
    construct = package["replica.CopycatReplica.__init__"]

    assert {each.name for each in construct.parameters} - {"self"} == set(signature(CopycatReplica).parameters)
    sections = construct.docstring.parse("google", warnings=False)
    explained = {item.name for section in sections if section.kind.value == "parameters" for item in section.value}
    assert {"members", "level_max", "session_timeout"} <= explained


@pytest.mark.long
def test_api_docs_show_struct_fields_as_constructor_parameters(package: griffe.Module) -> None:
    for place, kind in (("util.address.Address", Address), ("util.statistics.Latencies", Latencies)):
        shown = {each.name: each.kind.value for each in package[f"{place}.__init__"].parameters if each.name != "self"}
        assert shown == {each.name: each.kind.description for each in signature(kind).parameters.values()}
