"""Griffe extensions that make the API pages match the running code and the list of public names."""

from collections.abc import Iterator
from copy import copy
from pathlib import Path
from runpy import run_path
from typing import Any

import griffe


class DataStructs(griffe.Extension):
    """Has griffe take a DataStruct for the dataclass that it is, too. So it knows the arguments of its constructor."""

    def on_package(self, *, pkg: griffe.Module, **_: Any) -> None:
        for kind in _classes(pkg):
            if "DataStruct" in map(str, kind.bases):
                told = [griffe.ExprKeyword("kw_only", "True")] if "kw_only" in kind.keywords else []
                kind.decorators.append(
                    griffe.Decorator(_of_dataclasses("dataclass", told), lineno=None, endlineno=None)
                )
                for field in kind.attributes.values():
                    if getattr(field.value, "canonical_path", "") == "msgspec.field":
                        field.value = _of_dataclasses("field", field.value.arguments)


def _of_dataclasses(function: str, arguments: list[griffe.Expr]) -> griffe.ExprCall:
    return griffe.ExprCall(griffe.ExprName(function, parent="dataclasses"), arguments)


class Taken(griffe.Extension):
    """Shows the options of a class that `takes` an object of them, and what that says of each."""

    def on_package(self, *, pkg: griffe.Module, **_: Any) -> None:
        griffe.DataclassesExtension().on_package(pkg=pkg)  # it would come after this one, and gives them `__init__`
        for kind in _classes(pkg):
            construct = kind.members.get("__init__")
            for decorator in getattr(construct, "decorators", ()):
                if decorator.callable_path == "copycat.util.options.with_options_signature":
                    options = construct.resolve(str(decorator.value.arguments[0]))
                    given = pkg.modules_collection[options]
                    construct.parameters = given.parameters
                    told = [each.docstring.value for each in (given, *given.mro()) if each.name != "Options"]
                    # The fields of the options are arguments here.
                    text = "\n\n".join(told).replace("\nAttributes:\n", "\nArgs:\n")
                    construct.docstring = griffe.Docstring(text, parent=construct, parser="google")


class PrivateMembers(griffe.Extension):
    """Removes the private members that have no underscore."""

    def on_package(self, *, pkg: griffe.Module, **_: Any) -> None:
        private = _load_public_names()["PRIVATE_MEMBERS"]
        for kind in _classes(pkg):
            for name in private.get(kind.name, "").split():
                kind.members.pop(name, None)


class ListedMembers(griffe.Extension):
    """Adds to each class the listed members that it inherits, and labels the provisional names.

    The option `inherited_members` would instead repeat every method of `Resource` under every resource.
    """

    def on_package(self, *, pkg: griffe.Module, **_: Any) -> None:
        if pkg.name != "copycat":
            return
        names = _load_public_names()
        found = [
            (_resolve(pkg.modules_collection[f"{module}.{name}"]), listed)
            for module in names["MODULES"]
            for name, listed in names["PUBLIC"][module].children.items()
        ]
        # An inherited member is copied before any label is set, because it may be provisional in only one class.
        for owner, listed in found:
            for name in listed.children:
                if name not in owner.members:
                    member = copy(_resolve(owner.inherited_members[name]))
                    member.labels = {*member.labels}
                    owner.set_member(name, member)
        for owner, listed in found:
            if listed.is_provisional:
                owner.labels.add("advanced")
            for name, member in listed.children.items():
                if member.is_provisional:
                    owner.members[name].labels.add("advanced")


def _load_public_names() -> dict[str, Any]:
    """Return the globals of `public_names.py`. Griffe loads this file by its path, so `tools` is not importable."""
    return run_path(str(Path(__file__).with_name("public_names.py")))


def _resolve(found: griffe.Object | griffe.Alias) -> griffe.Object:
    return found.final_target if isinstance(found, griffe.Alias) else found


def _classes(place: griffe.Object) -> Iterator[griffe.Class]:
    for each in place.members.values():
        if not each.is_alias and (each.is_module or each.is_class):
            if each.is_class:
                yield each
            yield from _classes(each)
