"""Implements `--strict-skips`, with which CI fails if a missing program or package has kept tests from running."""

import re
from typing import Final

import pytest

EXPECTED_REASONS: Final = (
    # `make threads` runs these tests.
    r"^the GIL prevents this switch of threads$",
    # These tests need privileges, which a runner or its container may withhold.
    r"^only root ",
    r"^strace: .*Operation not permitted",
    r"^another process answers the calls of this one",
    r"^this system lets no process answer the calls of another$",
    # These tests run only on request.
    r"^runs with `make arm`$",
    r"pip install -e '\.\[peers\]'",
    r"NODE_ETCD3",
)
"""Patterns of the reasons for which CI may skip a test on Linux on x86-64."""


class StrictSkips:
    """A pytest plugin that lets all tests run, and then fails the run if any skip was unexpected."""

    def __init__(self) -> None:
        self._unexpected: dict[str, str] = {}  # the first test or module that was skipped for each reason

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        self._record(report)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._record(report)

    def _record(self, report: pytest.CollectReport | pytest.TestReport) -> None:
        if not report.skipped or hasattr(report, "wasxfail"):  # pytest reports an expected failure as skipped
            return
        _path, _line, message = report.longrepr
        reason = message.removeprefix("Skipped: ")
        if not any(re.search(pattern, reason) for pattern in EXPECTED_REASONS):
            self._unexpected.setdefault(reason, report.nodeid)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if self._unexpected and session.exitstatus == pytest.ExitCode.OK:
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter) -> None:
        if not self._unexpected:
            return
        terminalreporter.section("unexpected skips", red=True)
        for reason, test in self._unexpected.items():
            terminalreporter.line(f"FAILED {test} - skipped: {reason}")
        terminalreporter.line("Install what is missing, or add the reason to EXPECTED_REASONS in tests/skips.py.")
