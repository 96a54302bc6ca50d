"""The former name of the `copycat_pytest` plugin, which keeps `pytest -p copycat.testing.pytest_plugin` working."""

from copycat_pytest import (
    copycat_cluster,
    pytest_addoption,
    pytest_configure,
    pytest_generate_tests,
    pytest_pyfunc_call,
    pytest_runtest_makereport,
)

__all__ = [
    "copycat_cluster",
    "pytest_addoption",
    "pytest_configure",
    "pytest_generate_tests",
    "pytest_pyfunc_call",
    "pytest_runtest_makereport",
]
