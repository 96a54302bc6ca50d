"""Tests of what `make versions` and `make threads` run, and of which warnings fail a test."""

import warnings
from pathlib import Path

import pytest
from tools import free_threaded, versions


def test_oldest_trial_pins_every_dependency_to_its_lower_bound() -> None:
    wanted = versions.requirements(versions.Environment(name="oldest", has_oldest_dependencies=True))

    assert [each for each in wanted if "==" not in each] == []
    assert versions.pin_to_lower_bound("h2>=4.1,<5; sys_platform != 'win32'") == "h2==4.1; sys_platform != 'win32'"


@pytest.mark.parametrize("has_extras", [False, True])
def test_no_package_is_pinned_to_two_versions(has_extras: bool) -> None:
    environment = versions.Environment(name="oldest", has_oldest_dependencies=True, has_extras=has_extras)

    names = [each.partition("==")[0] for each in set(versions.requirements(environment))]

    assert len(names) == len(set(names))
    assert "cronsim" in names


def test_every_extra_for_users_is_tested() -> None:
    (everything,) = versions.project_metadata()["optional-dependencies"]["all"]

    assert set(everything.partition("[")[2].rstrip("]").split(",")) <= set(versions.EXTRAS)


@pytest.mark.parametrize(
    ("arguments", "status", "tried"),
    [("", 1, "newest oldest"), ("--only oldest", 1, "oldest"), ("--only newest", 0, "newest")],
)
def test_run_fails_if_a_selected_environment_fails(arguments: str, status: int, tried: str, monkeypatch) -> None:
    runs = []

    def fail_with_oldest(environment, tests, *, is_quick):
        runs.append(environment.name)
        return not environment.has_oldest_dependencies

    monkeypatch.setattr(versions, "run_tests", fail_with_oldest)

    assert versions.main(arguments.split()) == status
    assert sorted(runs) == tried.split()


@pytest.mark.parametrize(
    ("installed", "installable", "chosen"),
    [("3.14 3.15", "", "3.15t"), ("3.14", "3.15", "3.15t"), ("", "3.14", "3.14t"), ("", "", None)],
)
def test_threads_are_tested_on_newest_available_python(installed, installable, chosen, monkeypatch) -> None:
    monkeypatch.setattr(free_threaded, "find_python", lambda version: Path() if version in installed else None)
    monkeypatch.setattr(free_threaded, "install_python", lambda version: Path() if version in installable else None)

    environment = free_threaded.choose_environment(has_extras=False)

    assert (environment and environment.name) == chosen


def test_paths_listed_in_versions_tool_exist() -> None:
    named = (*versions.QUICK_TESTS, *versions.DEPENDENCY_TESTS, *versions.SLOW_TESTS, *versions.DEV_TOOL_TESTS)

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
