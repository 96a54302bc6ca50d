"""Tests of the version matrix of `make versions`, and of which warnings fail a test."""

import warnings
from pathlib import Path

import pytest
from tools import versions


@pytest.mark.parametrize(
    ("there", "tried"),
    [
        ("3.11 3.12 3.14", "3.11-oldest+ 3.14-newest+ 3.12-newest"),
        ("3.11", "3.11-oldest+ 3.11-newest+"),
        ("3.13", "3.13-newest+"),
    ],
)
def test_extras_are_tested_on_oldest_and_newest_available_python(there: str, tried: str) -> None:
    found = versions.environments_to_test(
        dict.fromkeys(there.split(), Path()), versions.supported_versions(), is_quick=True
    )

    assert [f"{each}{'+' * each.has_extras}" for each in found] == tried.split()


def test_oldest_trial_pins_every_dependency_to_its_lower_bound() -> None:
    wanted = versions.requirements(
        versions.Environment(version="3.11", python=Path(), has_oldest_dependencies=True, has_extras=True)
    )

    assert [each for each in wanted if "==" not in each] == []
    assert versions.pin_to_lower_bound("h2>=4.1,<5; sys_platform != 'win32'") == "h2==4.1; sys_platform != 'win32'"


@pytest.mark.parametrize("has_extras", [False, True])
def test_no_package_is_pinned_to_two_versions(has_extras: bool) -> None:
    environment = versions.Environment(
        version="3.11", python=Path(), has_oldest_dependencies=True, has_extras=has_extras
    )

    names = [each.partition("==")[0] for each in set(versions.requirements(environment))]

    assert len(names) == len(set(names))
    assert "cronsim" in names


def test_every_extra_for_users_is_tested() -> None:
    (everything,) = versions.project_metadata()["optional-dependencies"]["all"]

    assert set(everything.partition("[")[2].rstrip("]").split(",")) <= set(versions.EXTRAS)


@pytest.fixture
def runs(monkeypatch: pytest.MonkeyPatch) -> dict[str, list[str]]:
    """The further arguments of pytest by version, on a machine that has every Python but the newest."""
    recorded = {}

    def record(environment, tests, *, is_quick):
        recorded[environment.version] = tests
        return True

    monkeypatch.setattr(versions, "supported_versions", lambda: ["3.11", "3.12", "3.13", "3.14"])
    monkeypatch.setattr(versions, "find_python", lambda version: None if version == "3.14" else Path())
    monkeypatch.setattr(versions, "run_tests", record)
    return recorded


@pytest.mark.parametrize(
    ("arguments", "status", "tried"),
    [
        ("", 1, "3.11 3.12 3.13"),
        ("--allow-missing", 0, "3.11 3.12 3.13"),
        ("--outermost", 1, "3.11 3.13"),
        ("--outermost --allow-missing", 0, "3.11 3.13"),
        ("--only 3.12", 0, "3.12"),
        ("--only oldest", 0, "3.11"),
        ("--only 3.14 --allow-missing", 1, ""),
        ("--only typo", 1, ""),
    ],
)
def test_run_fails_if_a_selected_python_is_missing(arguments: str, status: int, tried: str, runs) -> None:
    assert versions.main(arguments.split()) == status
    assert sorted(runs) == tried.split()


def test_quick_run_tests_pickles_on_every_python(runs) -> None:
    versions.main(["--quick"])

    assert ["tests/machines/test_pickle.py" in tests for tests in runs.values()] == [True] * 3


def test_paths_listed_in_versions_tool_exist() -> None:
    named = (*versions.QUICK_TESTS, *versions.DEPENDENCY_TESTS, *versions.SLOW_TESTS, *versions.DEV_TOOL_TESTS)
    named += versions.BYTECODE_TESTS

    assert [each for each in versions.pytest_paths(named) if not (versions.ROOT / each).exists()] == []


@pytest.mark.parametrize(
    ("module", "warning", "fails"),
    [
        ("celery.app", UserWarning("is slow"), False),
        ("copycat.django.cache", DeprecationWarning("will be removed in Django 9"), False),
        ("copycat.handle", DeprecationWarning("slated for removal in Python 3.16"), True),
        ("copycat.handle", RuntimeWarning("was compared without await"), True),
        ("asyncio.base_events", ResourceWarning("unclosed transport"), True),
        ("contextlib", RuntimeWarning("coroutine 'put' was never awaited"), True),
    ],
)
def test_third_party_warnings_do_not_fail_tests(module: str, warning: Warning, fails: bool) -> None:
    with warnings.catch_warnings(record=True) as shown:
        try:
            warnings.warn_explicit(warning, type(warning), "a.py", 1, module)
        except Warning:
            assert fails
        else:
            assert (fails, len(shown)) == (False, 1)
