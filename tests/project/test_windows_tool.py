"""Tests of `make windows` that need no Wine, and of the selection of tests by system."""

from pathlib import Path

import pytest
from tools import foreign_python, windows

from tests.platforms import applies_here

pytestmark = pytest.mark.posix


def test_requirements_are_those_of_windows_and_not_of_this_host() -> None:
    names = {each.partition("==")[0] for each in windows.windows_requirements()}

    assert {"colorama", "tzdata", "msgspec", "pytest"} <= names
    assert names.isdisjoint({"uvloop", "gunicorn", "mypy"})


def test_quick_tests_exist() -> None:
    named = (*windows.QUICK_TESTS, *windows.SLOW_TESTS)

    assert [each for each in named if not (foreign_python.ROOT / "tests" / each).exists()] == []


@pytest.mark.parametrize(
    ("statuses", "passed"), [((0, 0), True), ((5, 0), True), ((5, 5), False), ((1, 0), False), ((0, -9), False)]
)
def test_run_passes_only_if_some_tests_ran_and_none_failed(statuses: tuple[int, int], passed: bool) -> None:
    assert windows.have_passed(*statuses) is passed


def test_set_up_is_repeated_only_after_a_failure_or_a_change(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(foreign_python, "ROOT", tmp_path)
    directory = tmp_path / "python"

    def fail() -> None:
        directory.mkdir()
        raise foreign_python.SetUpError

    with pytest.raises(foreign_python.SetUpError):
        foreign_python.build_once(directory, "3.13", fail)
    foreign_python.build_once(directory, "3.13", directory.mkdir)
    foreign_python.build_once(directory, "3.13", fail)
    with pytest.raises(foreign_python.SetUpError):
        foreign_python.build_once(directory, "3.14", fail)


def test_missing_programs_are_reported_with_how_to_install_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))

    with pytest.raises(foreign_python.SetUpError, match=r"run: sudo apt-get install .* wine wine64"):
        windows.install_wine()
    with pytest.raises(foreign_python.SetUpError, match=r"micromamba.* is not on PATH. Install it"):
        windows.install_python()


@pytest.mark.parametrize(
    ("source", "applies"),
    [
        ("pytestmark = pytest.mark.windows\n", False),
        ("pytestmark = [pytest.mark.slow, pytest.mark.windows]\n", False),
        ("pytestmark = [\n    pytest.mark.slow,\n    pytest.mark.windows,\n]\n", False),
        ("pytestmark = [pytest.mark.posix]\n\n@pytest.mark.windows\ndef test(): ...\n", True),
        ("@pytest.mark.windows\ndef test(): ...\n", True),
    ],
)
def test_only_a_marker_of_the_whole_module_prevents_its_import(tmp_path: Path, source: str, applies: bool) -> None:
    module = tmp_path / "test_module.py"
    module.write_text(source)

    assert applies_here(module) is applies
