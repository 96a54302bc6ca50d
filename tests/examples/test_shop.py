"""Tests of examples/shop.py, and of the figures that its campaign reports."""

import asyncio
import logging
from importlib import import_module
from pathlib import Path

import pytest
from tools.endurance.shop import EXAMPLES, CampaignFigures, LogLine, compute_figures

from copycat import blocking, function_cache
from copycat.util.fail_fast import FailFast
from tests.support.locations import close_plugin_locations


def test_example_has_at_most_a_hundred_lines() -> None:
    assert len((EXAMPLES / "shop.py").read_text().splitlines()) <= 100


@pytest.mark.long
async def test_shop_ships_an_order_and_counts_sales_once(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("fastapi")
    monkeypatch.setattr(logging, "basicConfig", lambda **_: None)
    # A busy machine must not count as an outage, or outlast the time to live.
    monkeypatch.setattr(function_cache, "_FAIL_FAST", FailFast.create(60, 60))
    monkeypatch.setattr(function_cache, "OPEN_WAIT_SECONDS", 60)
    memoize = function_cache.FunctionCache.memoize
    monkeypatch.setattr(function_cache.FunctionCache, "memoize", lambda cache, ttl: memoize(cache, ttl=None))
    shop = import_module("examples.shop")
    monkeypatch.setattr(shop, "store", shop.Location(shop.DATA, setting="shop"))
    order = shop.Order(id="a", quantity=2)

    async with shop.lifespan(shop.app):
        try:
            await asyncio.to_thread(shop.place, order)
            await asyncio.to_thread(lambda: shop.store.handle("orders", blocking.DistributedQueue).join())
            shipped = await shop.app.state.shipped.get("a")
            first, *others = await asyncio.gather(*(shop.sales() for _ in range(3)))
        finally:
            await asyncio.to_thread(close_plugin_locations)

    assert shipped == order
    assert (type(first), first.orders, others) == (shop.Sales, 1, [first, first])
    assert "Sales" in str(shop.app.openapi()["paths"]["/sales"])


def test_campaign_tells_the_effects_of_a_kill_from_faults() -> None:
    lines = [
        *(LogLine(1, 7, "counting sales"), LogLine(2, 8, "counting sales")),
        *(LogLine(8, 8, "counting sales"), LogLine(9, 9, "counting sales")),
        *(LogLine(20, 9, "functions/shop.sales runs uncached"), *[LogLine(21, 9, "counting sales")] * 3),
        *(LogLine(1, 7, "shipping a"), LogLine(2, 8, "shipping a"), LogLine(3, 9, "shipping a")),
        *(LogLine(second, 8, f"stock taken for 1970-01-01T00:00:0{second}+00:00") for second in (2, 6, 6)),
    ]

    figures = compute_figures(lines, {7: 1.5, 8: 20}, lost=["b"], ended_at=9)

    assert figures == CampaignFigures(
        orders_lost=1,
        computations=[(2, 1), (2, 0), (3, 0)],
        computations_in_outages=[3],
        runs=2,
        runs_skipped=2,
        jobs_repeated_by_kill=1,
        jobs_repeated_otherwise=1,
    )
    assert not figures.has_passed


@pytest.mark.parametrize(("computations", "has_passed"), [(2, True), (3, False)])
def test_campaign_allows_one_more_computation_per_kill_even_in_an_outage(computations: int, has_passed: bool) -> None:
    lines = [
        LogLine(1, 7, "counting sales"),
        LogLine(2, 8, "stock taken for 1970-01-01T00:00:02+00:00"),
        LogLine(20, 7, "counting sales"),
        LogLine(23, 8, "functions/shop.sales runs uncached"),
        *[LogLine(23, 8, "counting sales")] * (computations - 1),
    ]

    assert compute_figures(lines, {7: 20.1}, lost=[], ended_at=2).has_passed == has_passed
