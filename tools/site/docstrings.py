"""Has the API pages show the `name: what it is` lines of docstrings as lists. `build` names it in the settings."""

import re
from collections.abc import Collection, Iterator
from typing import Any

import griffe

_ITEM = re.compile(r"^(\w+(?:, \w+)*): ", re.MULTILINE)
_WITHIN = re.compile(r"(?<=\.)\s(\w+): ")
_PLAIN = ("Raises", "Returns", "Source")


class Lists(griffe.Extension):
    def on_object(self, *, obj: griffe.Object, **_: Any) -> None:
        if obj.docstring is not None:
            named = {each.name for each in obj.parameters} if isinstance(obj, griffe.Function) else obj.members.keys()
            paragraphs = obj.docstring.value.split("\n\n")
            obj.docstring.value = "\n\n".join(_listed(each, named) for each in paragraphs)


def _listed(paragraph: str, named: Collection[str]) -> str:
    """The paragraph as a list, if it begins with an item. named: what may also begin one within a line."""
    if not _ITEM.match(paragraph) or paragraph.startswith(_PLAIN):
        return paragraph
    apart = _WITHIN.sub(lambda found: f"\n{found[1]}: " if found[1] in named else found[0], paragraph)
    return _ITEM.sub(lambda found: f"- **`{found[1]}`**: ", apart)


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
                if decorator.callable_path == "copycat.util.options.takes":
                    options = construct.resolve(str(decorator.value.arguments[0]))
                    given = pkg.modules_collection[options]
                    construct.parameters = given.parameters
                    told = [each.docstring.value for each in (given, *given.mro()) if each.name != "Options"]
                    construct.docstring = griffe.Docstring("\n\n".join(told), parent=construct)


def _classes(place: griffe.Object) -> Iterator[griffe.Class]:
    for each in place.members.values():
        if not each.is_alias and (each.is_module or each.is_class):
            if each.is_class:
                yield each
            yield from _classes(each)
