"""Tests of loading a server's state machines from its configured resources, and of the errors for invalid ones."""

import sys
from types import ModuleType
from typing import Any

import pytest

from copycat.builtin_resources import BUILTIN_RESOURCES
from copycat.collections import DistributedMap
from copycat.collections.map_machine import MapMachine
from copycat.errors import ConfigurationError
from copycat.resource import Resource, StateMachine
from copycat.resource.loading import exported_resource_classes, load_resources, state_machine_classes
from tests.support.machines import Bank, BankAccount, Counter, CounterMachine


class Nameless(StateMachine):
    pass


class OtherBank(StateMachine, name="test.bank", version=1):
    pass


class NewerBank(StateMachine, name="test.bank", version=2):
    pass


@pytest.mark.slow
def test_machines_of_accepts_resources_and_machines_and_removes_duplicates() -> None:
    resources = [DistributedMap, DistributedMap[str, int], MapMachine, Bank, Counter, BankAccount, NewerBank]

    assert state_machine_classes(resources) == [MapMachine, Bank, CounterMachine, NewerBank]


def test_resources_in_returns_exported_resource_classes_of_module() -> None:
    module = ModuleType("company.things")
    vars(module).update(Bank=Bank, Counter=Counter, BankAccount=BankAccount, LIMIT=7, _Hidden=DistributedMap)
    module.__all__ = ["BankAccount", "LIMIT", "Counter", "Bank"]  # type: ignore[attr-defined]  # as in a file

    assert exported_resource_classes(module) == (BankAccount, Counter)


def test_list_of_built_in_resources_is_complete() -> None:
    assert {each.__name__ for each in BUILTIN_RESOURCES} == {
        "DistributedAtomicValue",
        "DistributedCounter",
        "DistributedCache",
        "DistributedGroup",
        "DistributedLeaderElection",
        "DistributedLock",
        "DistributedLocks",
        "DistributedMap",
        "DistributedQueue",
        "DistributedReadWriteLock",
        "DistributedSemaphore",
        "DistributedSet",
        "DistributedTopic",
        "EtcdStore",
    }


@pytest.mark.parametrize(
    ("resources", "message"),
    [
        ([Nameless], r'Nameless has no name: declare class Nameless\(StateMachine, name="company.thing", version=1\)'),
        (
            [Bank, OtherBank],
            r"machines\.Bank and \S*ing\.OtherBank are both 'test\.bank' version 1: rename one, or raise its version",
        ),
        ([dict], "Resource or StateMachine classes, not <class 'dict'>"),
        (["bank"], "Resource or StateMachine classes, not 'bank'"),
        ([Bank()], "Resource or StateMachine classes, not <"),
        ([Resource], "Resource has no state machine"),
    ],
)
def test_machines_of_rejects_invalid_resources_with_clear_error(resources: list[Any], message: str) -> None:
    with pytest.raises(ConfigurationError, match=message):
        state_machine_classes(resources)


def test_load_resources_loads_class_by_module_and_name() -> None:
    assert load_resources("tests.support.machines:Bank") == [Bank]


def test_load_resources_reads_copycat_resources_list_of_module(monkeypatch: pytest.MonkeyPatch) -> None:
    module: Any = ModuleType("acme_resources")
    module.COPYCAT_RESOURCES = (Bank, Counter)
    monkeypatch.setitem(sys.modules, "acme_resources", module)

    assert load_resources("acme_resources") == [Bank, Counter]


@pytest.mark.parametrize(
    ("where", "message"),
    [
        ("", "'' names no module: write package.module:Class or package.module"),
        (":Bank", "':Bank' names no module"),
        ("no.such.module:Bank", "resources 'no.such.module:Bank': No module named 'no'"),
        ("tests.support.machines:Nope", r"module 'tests\.support\.machines' has no Nope"),
        (
            "tests.support.machines",
            r"has no COPYCAT_RESOURCES, nor does 'tests\.support\.machines' name a class, as in "
            r"tests\.support\.machines:Class",
        ),
    ],
)
def test_load_resources_error_explains_expected_syntax(where: str, message: str) -> None:
    with pytest.raises(ConfigurationError, match=message):
        load_resources(where)
