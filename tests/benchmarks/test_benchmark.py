"""Tests of the benchmark runner: rounds, medians and ratios."""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
from benchmarks.__main__ import BENCHMARKS, main
from benchmarks.harness.benchmark import Benchmark, BenchmarkError, Case, ChartSpec, Options, Plan, run
from benchmarks.reporting.figures import MEDIAN_MS, PER_SECOND, Ratio, compute_ratio

from copycat.cli.measuring import Measurements

HERE = Path()
FAILS = -1.0


@pytest.fixture(autouse=True)
def quick_look(monkeypatch: pytest.MonkeyPatch) -> None:
    """Whether the machine is quiet is looked at before each round, for half a second."""
    monkeypatch.setattr("benchmarks.harness.benchmark.SAMPLE_S", 0.001)


def ignore(_: str) -> None:
    """Of progress."""


def made_up(values: dict[str, list[float | None]], seen: list[str], ratios: Sequence[Ratio] = ()) -> Benchmark:
    """Cases whose figures are these, round by round; `seen` is told what happens."""

    def case(name: str) -> Case:
        async def measure() -> Measurements:
            seen.append(name)
            value = values[name].pop(0)
            if value == FAILS:
                raise BenchmarkError("the leader changed")
            return {"per_second": value, "median_ms": 1.0}

        return Case(name, measure)

    @asynccontextmanager
    async def prepare(options: Options) -> AsyncIterator[Plan]:
        async def before_round() -> None:
            seen.append("round")

        yield Plan([case(name) for name in values], before_round, ["A note."])
        seen.append("ended")

    return Benchmark(
        name="made-up",
        description="How many?",
        columns=(PER_SECOND, MEDIAN_MS),
        chart=ChartSpec(PER_SECOND),
        prepare=prepare,
        ratios=ratios,
    )


async def test_each_benchmark_round_measures_all_cases_in_order() -> None:
    seen: list[str] = []
    benchmark = made_up({"one": [1.0, 2.0], "other": [3.0, 4.0]}, seen)

    await run(benchmark, Options(directory=HERE, rounds=2), seen.append)

    assert [each for each in seen if not each.startswith("made-up")] == [
        *("round", "one", "other"),
        *("round", "one", "other"),
        "ended",
    ]
    assert seen[1] == "made-up, round 1 of 2: one"


async def test_alternating_plan_reverses_every_second_round_and_measures_slow_cases_once() -> None:
    seen: list[str] = []

    async def measure(name: str) -> Measurements:
        seen.append(name)
        return {"per_second": 1.0}

    cases = [Case(name, partial(measure, name), first_round_only=name == "slow") for name in ("one", "other", "slow")]
    benchmark = replace(made_up({}, []), prepare=lambda _: nullcontext(Plan(cases, alternates_order=True)))

    report = await run(benchmark, Options(directory=HERE, rounds=3), ignore)

    assert seen == ["one", "other", "slow", "other", "one", "one", "other"]
    assert report["results"][-1] == {"case": "slow", "per_second": 1.0}


async def test_report_contains_medians_and_the_results_of_each_round() -> None:
    benchmark = made_up({"one": [1.0, 9.0, 2.0], "other": [3.0, None, 4.0]}, [])

    report = await run(benchmark, Options(directory=HERE), ignore)

    assert report["results"] == [
        {"case": "one", "per_second": 2.0, "median_ms": 1.0},
        {"case": "other", "per_second": None, "median_ms": 1.0},
    ]
    assert [each["one"]["per_second"] for each in report["measured"]] == [1.0, 9.0, 2.0]
    assert report["notes"] == ["A note."]
    assert (report["rounds"], report["seconds"], report["benchmark"]) == (3, 3.0, "made-up")


async def test_failed_case_is_omitted_only_from_the_round_in_which_it_failed() -> None:
    seen: list[str] = []
    ratio = Ratio(name="one / other", key="per_second", case="one", baseline_case="other")
    benchmark = made_up(
        {"one": [1.0, FAILS, 3.0, 4.0], "other": [2.0, 3.0, 4.0, 5.0], "no": [FAILS] * 4}, seen, [ratio]
    )

    report = await run(benchmark, Options(directory=HERE, rounds=4), ignore)

    assert [each.get("per_second") for each in report["results"]] == [3.0, 3.5, None]
    assert report["notes"][:2] == [
        "A note.",
        "no was not measured in round 1: the leader changed",
    ]
    assert "one was not measured in round 2: the leader changed" in report["notes"]
    assert report["ratios"] == [{"ratio": "one / other", "median": 0.75, "least": 0.5, "most": 0.8}]


async def test_only_option_selects_cases_by_name() -> None:
    seen: list[str] = []

    report = await run(
        made_up({"one": [1.0], "other": []}, seen), Options(directory=HERE, rounds=1, only="one"), ignore
    )

    assert [each["case"] for each in report["results"]] == ["one"]
    with pytest.raises(BenchmarkError, match="no case has 'none' in its name"):
        await run(made_up({"one": []}, seen), Options(directory=HERE, only="none"), ignore)


async def test_benchmark_without_cases_raises_an_error_that_includes_its_notes() -> None:
    with pytest.raises(BenchmarkError, match=r"made-up: there is nothing to measure: A note\."):
        await run(made_up({}, []), Options(directory=HERE), ignore)


async def test_ratios_are_computed_per_round_before_taking_the_median() -> None:
    ratio = Ratio(name="one / other", key="per_second", case="one", baseline_case="other")
    absent = Ratio(name="one / none", key="per_second", case="one", baseline_case="none")
    benchmark = made_up({"one": [1.0, 90.0, 4.0], "other": [2.0, 30.0, 4.0]}, [], [ratio, absent])

    report = await run(benchmark, Options(directory=HERE), ignore)

    assert report["ratios"] == [{"ratio": "one / other", "median": 1.0, "least": 0.5, "most": 3.0}]


def test_ratio_is_none_if_a_value_is_missing_or_the_divisor_is_zero() -> None:
    ratio = Ratio(name="", key="a", case="x", baseline_case="x", baseline_key="b")

    assert compute_ratio(ratio, [{"x": {"a": 6, "b": 2}}]) == {"ratio": "", "median": 3, "least": 3, "most": 3}
    assert compute_ratio(ratio, [{"x": {"a": 6, "b": 2}}, {"x": {"a": None, "b": 2}}]) is None
    assert compute_ratio(ratio, [{"x": {"a": 6, "b": 0}}]) is None
    assert compute_ratio(ratio, [{"y": {"a": 6, "b": 2}}]) is None


def test_benchmark_names_are_unique_and_match_their_module_names() -> None:
    names = [benchmark.name for benchmark in BENCHMARKS]

    assert len(set(names)) == len(names)
    assert set(names) == {path.stem for path in Path("benchmarks/cases").glob("*/[a-z]*.py")}


def test_former_name_of_a_benchmark_still_runs_it(monkeypatch: pytest.MonkeyPatch) -> None:
    started = []
    monkeypatch.setattr("benchmarks.__main__.run_and_report", lambda benchmark, *_: started.append(benchmark.name))

    assert main(["alone", "life", "crowds", "secured", "tenfold"]) == 0
    assert started == ["latency", "sustained", "contention", "tls", "large_state"]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["nothing"], "there is no benchmark nothing; there are cache,"),
        (["commands", "--ceiling", "/nowhere/ceiling.py --flush inline"], "there is no file /nowhere/ceiling.py"),
        (["published", "--rounds", "1"], "published does not accept --rounds"),
        (["commands", "--rounds", "0"], "invalid positive_integer value: '0'"),
    ],
)
def test_invalid_arguments_print_a_usage_error_and_exit_with_status_2(
    arguments: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as end:
        main(arguments)

    assert end.value.code == 2
    assert message in capsys.readouterr().err
