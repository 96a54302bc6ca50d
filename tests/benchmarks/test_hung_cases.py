"""A system that stops answering costs one case, and not the whole benchmark."""

import asyncio
from contextlib import nullcontext
from dataclasses import replace

import pytest
from benchmarks.cases.cluster import peers
from benchmarks.harness.benchmark import Case, Options, Plan, run


@pytest.mark.slow
async def test_hung_case_is_noted_and_the_next_case_is_measured(tmp_path):
    async def answer():
        return {"per_second": 7}

    plan = Plan([Case("hung", asyncio.Event().wait), Case("healthy", answer)])
    benchmark = replace(peers.BENCHMARK, prepare=lambda _: nullcontext(plan), overtime_seconds=0)

    report = await run(benchmark, Options(directory=tmp_path, rounds=1, seconds=0.01), lambda _: None)

    assert report["results"] == [{"case": "hung"}, {"case": "healthy", "per_second": 7}]
    assert report["notes"] == ["hung was not measured in round 1: it did not finish within 0.02 s"]
