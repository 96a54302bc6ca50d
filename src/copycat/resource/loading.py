"""Resolves a server's `resources` argument to the state machine classes that the server can run."""

import importlib
from collections.abc import Iterable
from types import ModuleType
from typing import Any, get_origin

from copycat.errors import ConfigurationError
from copycat.raft.protocol.state_machine import StateMachine
from copycat.resource.resource import Resource
from copycat.util.options import tag_errors_with_option

RESOURCE_LIST_ATTRIBUTE = "COPYCAT_RESOURCES"


@tag_errors_with_option("resources")
def state_machine_classes(resources: Iterable[Any]) -> list[type[StateMachine]]:
    """Return the state machine classes of `resources`, in order and without duplicates.

    Args:
        resources: Resource classes, such as `DistributedMap` or `DistributedMap[str, int]`, or StateMachine classes.

    Raises:
        ConfigurationError: If an item is neither, if a state machine has no name, or if two different classes have the
            same name and version.
    """
    machines: dict[tuple[str, int], type[StateMachine]] = {}
    for resource in resources:
        machine = _state_machine_class(resource)
        known = machines.setdefault((machine.type_name, machine.type_version), machine)
        if known is not machine:
            raise ConfigurationError(
                f"{known.__module__}.{known.__qualname__} and {machine.__module__}.{machine.__qualname__} are both "
                f"{machine.type_name!r} version {machine.type_version}: rename one, or raise its version"
            )
    return list(machines.values())


@tag_errors_with_option("resources")
def load_resources(where: str) -> list[Any]:
    """Import and return the resource classes that `where` names.

    Args:
        where: Either `package.module:Class` for a single class, or `package.module` for all classes in that module's
            COPYCAT_RESOURCES.

    Raises:
        ConfigurationError: If the module cannot be imported, or does not define the name.
    """
    module_name, _, name = where.partition(":")
    if not module_name:
        raise ConfigurationError(f"{where!r} names no module: write package.module:Class or package.module")
    try:
        module = importlib.import_module(module_name)
    except ImportError as error:
        raise ConfigurationError(f"resources {where!r}: {error}") from error
    found = getattr(module, name or RESOURCE_LIST_ATTRIBUTE, None)
    if found is None:
        missing = name or f"{RESOURCE_LIST_ATTRIBUTE}, nor does {where!r} name a class, as in {module_name}:Class"
        raise ConfigurationError(f"module {module_name!r} has no {missing}")
    return [found] if name else list(found)


def exported_resource_classes(*modules: ModuleType) -> tuple[type[Resource], ...]:
    """Return the Resource classes that the modules export in `__all__`."""
    exported = [getattr(module, name) for module in modules for name in module.__all__]
    return tuple(each for each in exported if isinstance(each, type) and issubclass(each, Resource))


def _state_machine_class(resource: Any) -> type[StateMachine]:
    kind = get_origin(resource) or resource
    if isinstance(kind, type) and issubclass(kind, Resource):
        return kind.machine_class()
    if not isinstance(kind, type) or not issubclass(kind, StateMachine):
        raise ConfigurationError(f"resources must be Resource or StateMachine classes, not {resource!r}")
    if not kind.type_name:
        raise ConfigurationError(
            f"state machine {kind.__qualname__} has no name: declare class {kind.__name__}(StateMachine, "
            'name="company.thing", version=1)'
        )
    return kind
