"""Computes a digest of the code that each method of a user's state machine may run.

The search follows names: to the user's functions, methods, decorators and constants, but not into libraries. It runs
none of that code. It may miss an edit, or report a harmless edit, so a digest never refuses a start.

A digest comes from the syntax tree without docstrings and annotations, so it depends neither on the layout nor on the
release of Python. If the source is missing, or a deployment has already replaced it, the bytecode stands in for it, and
the upper bits of the digest identify the compiler.

A constant counts by the source of its assignments, because its value may be a process id or a large table. Without
source it does not count. A name that `__renamed__` declares counts as its stored name.

One model of Django can lead to a whole project, so a search fails after DISTANT_DEFINITIONS_MAX functions and classes
outside the *near* modules: those of the state machine and of the classes in its annotations. Whether it fails does not
depend on its order, so all processes then repeat their searches with `stays_near`.
"""

import ast
import linecache
import re
import sys
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from functools import cache, lru_cache, partial, reduce
from importlib.util import resolve_name
from inspect import getattr_static
from operator import xor
from types import CodeType, FunctionType, MappingProxyType, MethodType, ModuleType
from typing import Any, Final, NamedTuple
from zlib import crc32

from copycat.io.exact.objects import has_fields, record_class
from copycat.io.exact.shapes import KnownClasses, classes_in
from copycat.io.records import is_pydantic_class
from copycat.raft.machine.tables import PLAIN_TYPES
from copycat.raft.protocol.exact import annotations_and_modules
from copycat.raft.protocol.operations import Method, operation_methods
from copycat.raft.protocol.state_machine import StateMachine
from copycat.resource.checks.determinism import definitions_in
from copycat.util.renames import declared_renames
from copycat.util.users_code import is_in_site_packages, is_users_module

DISTANT_DEFINITIONS_MAX: Final = 100  # parsing their modules takes about 0.3 s
IMPLICIT_DEFINITIONS_MAX: Final = 30_000  # summed over the searches of `implicit_digests`; about 0.5 s

_IGNORED_FIELDS: Final = frozenset({"annotation", "returns", "type_params", "kind", "decorator_list"})
_TABLE: Final = re.compile(r"^(\w+)(?::[^=\n]+)? = [\w.]*[\[{(].*(?:\n+[ \t#\]})].*)*", re.MULTILINE)
_TABLE_CHARACTERS_MIN: Final = 20_000
_ANNOTATION_SUFFIX: Final = ":"
_VALIDATION_OPTIONS: Final = ("str_", "strict", "extra", "frozen", "coerce_", "use_enum", "validate_assignment")
_CHECKSUM_BITS: Final = 32
_COMPILER: Final = 10 * sys.version_info.minor + sys.flags.optimize

_Renames = frozenset[tuple[str, str]]  # pairs of a present name and a stored name


class TooMuchCodeError(Exception):
    """A search has exceeded DISTANT_DEFINITIONS_MAX."""


def code_digest(machine: type, functions: list[Any], attributes: Collection[str], *, stays_near: bool = False) -> int:
    """Return a digest of some methods, and of all that they reach except for the initial values of `attributes`."""
    return _Search(_scope_of(machine, stays_near), attributes).digest(functions)


def implicit_digests(machine: type, attributes: Collection[str], *, stays_near: bool = False) -> dict[str, int]:
    """Return digests of what commands may run without naming it: defaults of fields, special methods and validators.

    Each has a digest of its own, so that a new field or class is no edit. If many classes refer to each other, each
    search reaches all of them. The result is then empty, so that edits of this code go unnoticed, but `open` is quick.
    """
    found: dict[str, set[int]] = {}
    scope = _scope_of(machine, stays_near)
    definition_count = 0
    # The order is fixed, so that each process meets the same one of the two limits first.
    for cls in sorted(scope.classes, key=lambda each: (str(each.__module__), each.__qualname__)):
        if definition_count > IMPLICIT_DEFINITIONS_MAX:
            return {}
        for name in () if cls in machine.__mro__ else (*_field_names(cls), *_implicit_methods(cls)):
            search = _Search(scope, attributes)
            search.add_member(cls, name)
            if search.is_started:
                found.setdefault(f"{cls.__name__}.{name}", set()).add(search.digest([]))
                definition_count += search.definition_count
        if is_pydantic_class(cls):
            for name, digest in _validation_digests(cls, scope, attributes):
                found.setdefault(f"the validation of {name}", set()).add(digest)
    # Classes may share a name. With `slots=True`, some releases of Python also keep a copy of the class.
    return {key: reduce(xor, digests) for key, digests in sorted(found.items())}


def _validation_digests(model: Any, scope: "_Scope", attributes: Collection[str]) -> Iterator[tuple[str, int]]:
    """Yield digests of what makes a pydantic model refuse or change values. The schema has only the plain types."""
    options = sorted(each for each in model.model_config.items() if each[0].startswith(_VALIDATION_OPTIONS))
    validators = [vars(model)[name] for name in _implicit_methods(model) if not name.endswith("__")]
    yield model.__name__, _Search(scope, attributes).digest(validators) ^ crc32(ascii(options).encode())
    for name, field in model.model_fields.items():
        search = _Search(scope, attributes)
        if field.metadata or re.search(r"Annotated\[|Literal\[", repr(field.annotation)):
            search.add_member(model, name)
            search.add_member(model, name + _ANNOTATION_SUFFIX)
        yield f"{model.__name__}.{name}", search.digest([])


def is_edited(old: int, new: int) -> bool:
    """Return whether two digests prove an edit. Digests of bytecode from different Pythons prove nothing."""
    compilers = {old >> _CHECKSUM_BITS, new >> _CHECKSUM_BITS} - {0}
    return old != new and len(compilers) < 2


@lru_cache(maxsize=1024)
def _scope_of(machine: Any, stays_near: bool) -> "_Scope":
    """Return the user's classes whose objects a command may meet, although only another method names them."""
    hints, modules = annotations_and_modules(machine)
    takes_anything = any(each._argument_modules for each in operation_methods(machine))
    named = KnownClasses(hints, modules).imported if takes_anything else classes_in(hints)
    near_modules = {*modules, *(each.__module__ for each in named)}
    declared = _Scope(machine, [machine, *named], near_modules, stays_near)
    search = _Search(declared, ())
    members = [each for base in declared.bases_of(machine) for each in vars(base).items()]
    search.digest([each for name, each in members if name == "__init__" or not name.endswith("__")])
    bases = (declared.classes | search.other_classes).difference(machine.__mro__)
    # `__subclasses__` would depend on what else this process has imported.
    visible = [each for name in {*modules, *(e.__module__ for e in bases)} for each in _variables_of(name).values()]
    subclasses = [each for each in visible if issubclass(type(each), type) and _inherits(each, bases)]
    return _Scope(machine, [machine, *bases, *subclasses], near_modules, stays_near)


def _is_searched(module: str, machine: type) -> bool:
    """Return whether digests cover a module. One more module than in 0.13 would look like an edit at the upgrade."""
    is_in_package = str(module).partition(".")[0] == machine.__module__.partition(".")[0]
    return is_in_package or (not is_in_site_packages(module) and is_users_module(module, machine))


def _inherits(cls: type, bases: set[type]) -> bool:
    with suppress(TypeError):  # its metaclass is unhashable
        return not bases.isdisjoint(cls.__mro__) and StateMachine not in cls.__mro__
    return False


class _Scope:
    """What all searches for one state machine share: the classes in which any attribute may be looked up."""

    def __init__(self, machine: type, classes: list[type], near_modules: set[str], stays_near: bool) -> None:
        self.machine = machine
        self.near_modules = near_modules
        self.includes = cache(lambda name: (name in near_modules or not stays_near) and _is_searched(name, machine))
        self.classes = {base for each in classes for base in self.bases_of(each)}
        self.renames = frozenset((new, old) for e in self.classes for old, new in declared_renames(e).items() if new)
        self._bindings: dict[int, _Bindings] = {}

    def bases_of(self, cls: type) -> list[type]:
        return [each for each in cls.__mro__ if self.includes(each.__module__)]

    def bindings_of(self, module: dict[str, Any]) -> "_Bindings":
        if id(module) not in self._bindings:
            self._bindings[id(module)] = _bindings(_source(module.get("__file__") or "", module), self.renames)
        return self._bindings[id(module)]


class _Code(NamedTuple):
    """The text that stands for a function or a statement, and the names of the globals and attributes that it uses."""

    text: str
    variables: frozenset[str] = frozenset()
    attributes: frozenset[str] = frozenset()
    is_bytecode: bool = False


class _Search:
    """Collects the texts of the functions and assignments that some methods reach."""

    def __init__(self, scope: _Scope, attributes: Collection[str]) -> None:
        self._scope = scope
        self._machine = scope.machine
        self._attributes = attributes
        self._stored = dict(sorted(scope.renames))
        self._found = set[_Code]()
        self._names = set[str]()  # of attributes, which may belong to any of the classes and modules
        self.other_classes = set[type]()
        self._modules = set[ModuleType]()
        self._distant_count = 0
        self._left: list[Any] = []
        self._seen_values: dict[int, object] = {}
        self._seen_variables = set[tuple[int, str]]()

    @property
    def is_started(self) -> bool:
        return bool(self._found or self._left)

    @property
    def definition_count(self) -> int:
        return len(self._found) + len(self.other_classes)

    def digest(self, functions: list[Any]) -> int:
        self._left += functions
        while self._left:
            while self._left:
                self._add_value(self._left.pop())
            for module in self._modules:
                for name in self._names.intersection(vars(module)):
                    self._add_variable(vars(module), name)
            for cls in (*self._scope.classes, *self.other_classes) if self._names else ():
                for name in vars(cls).keys() & self._names:
                    is_state = cls in self._machine.__mro__ and self._stored.get(name, name) in self._attributes
                    if not is_state and name not in _field_names(cls):
                        self.add_member(cls, name)
        compiler = _COMPILER if any(each.is_bytecode for each in self._found) else 0
        return compiler << _CHECKSUM_BITS | crc32(ascii(sorted({each.text for each in self._found})).encode())

    def _add_value(self, value: Any) -> None:
        if id(value) in self._seen_values:
            return
        self._seen_values[id(value)] = value
        machine = self._machine
        kind: Any = type(value)
        if issubclass(kind, type):
            self.other_classes.update(bases := self._scope.bases_of(value))
            self._count_definition(value.__module__)
            for base in bases:
                if base not in machine.__mro__:
                    self._left += [vars(base)[name] for name in _implicit_methods(base)]
        elif kind is ModuleType:
            if self._scope.includes(value.__name__):
                self._modules.add(value)
        elif kind is FunctionType and self._scope.includes(home := value.__globals__.get("__name__", "")):
            self._count_definition(home)
            self._add_code(value.__globals__, _describe_function(value, self._scope.renames))
            self._left += _enclosed_values(value)
        elif issubclass(kind, Method):
            self._left += [value.function, value.precheck]
            self._found.update(map(_Code, _namesake_orders(value, machine)))
        else:
            self._left += _wrapped_functions(value)

    def _count_definition(self, module: str) -> None:
        self._distant_count += module not in self._scope.near_modules and self._scope.includes(module)
        if self._distant_count > DISTANT_DEFINITIONS_MAX:
            raise TooMuchCodeError

    def _add_code(self, module: dict[str, Any], code: _Code) -> None:
        self._found.add(code)
        self._names.update(code.attributes)
        for name in code.variables:
            self._add_variable(module, name)

    def add_member(self, cls: type, name: str) -> None:
        """Add a method or a variable of a class, with the statements that assign it."""
        if (id(cls), name) not in self._seen_variables:
            self._seen_variables.add((id(cls), name))
            if name not in _field_names(cls):
                self._left.append(vars(cls).get(name))
            module = _variables_of(cls.__module__)
            written = name.replace(f"_{cls.__name__.lstrip('_')}__", "__")
            for code in self._scope.bindings_of(module).assignments.get(f"{cls.__qualname__}.{written}", ()):
                text = f"{self._stored.get(name, written)} {code.text}"
                # The body of a class also sees the variables of that class.
                self._add_code(module, _Code(text, code.variables, code.attributes | code.variables))

    def _add_variable(self, module: dict[str, Any], name: str) -> None:
        """Add a variable of a module, with the statements that assign or import it."""
        if name not in module or (id(module), name) in self._seen_variables:
            return
        self._seen_variables.add((id(module), name))
        self._left.append(module[name])
        bindings = self._scope.bindings_of(module)
        # A library's object, as in `app = create_app()`, would lead to the whole program.
        home = str(type(module[name]).__module__)
        is_standard = home.partition(".")[0] in sys.stdlib_module_names
        is_data = name.isupper() or is_standard or self._scope.includes(home)
        for code in bindings.assignments.get(name, ()):
            text = f"{name} {code.text}"
            self._add_code(module, code._replace(text=text) if is_data else _Code(text))
        for origin, original in (*bindings.imports.get(name, ()), *bindings.imports.get("*", ())):
            with suppress(ImportError, KeyError):  # the statement has not run
                if self._scope.includes(absolute := resolve_name(origin, module.get("__package__"))):
                    self._add_variable(vars(sys.modules[absolute]), name if original == "*" else original)


class _Bindings:
    """The statements of a module that give values to names outside of functions, by qualified name.

    Attributes:
        assignments: The statements that assign or fill each variable. A field's annotation has `_ANNOTATION_SUFFIX`.
        imports: The module of each `from` statement, and the name in that module.
    """

    def __init__(self, source: str, renames: _Renames) -> None:
        self.assignments: dict[str, list[_Code]] = {}
        self.imports: dict[str, list[tuple[str, str]]] = {}
        self._stored = dict(sorted(renames))
        with suppress(SyntaxError, ValueError):
            self._add(ast.parse(_TABLE.sub(_shorten_table, source)), "")

    def _add(self, parent: ast.AST, prefix: str) -> None:
        for node in ast.iter_child_nodes(parent):
            if prefix and isinstance(node, ast.AnnAssign):
                name = prefix + ast.unparse(node.target) + _ANNOTATION_SUFFIX
                self.assignments[name] = [_describe_syntax([node.annotation], self._stored)]
            match node:
                case ast.Assign(targets, value):
                    self._add_assignment(prefix, targets, value)
                case ast.AnnAssign(target, value=ast.expr() as value) | ast.AugAssign(target, value=value):
                    self._add_assignment(prefix, [target], value)
                case ast.Expr(ast.Call(ast.Attribute(target, "update" | "append" | "extend" | "add")) as call):
                    self._add_assignment(prefix, [target], call)
                case ast.For(target, value):
                    self._add_assignment(prefix, [target], value)
                    self._add(node, prefix)
                case ast.ImportFrom(module, aliases, level):
                    for each in aliases:
                        found = self.imports.setdefault(prefix + (each.asname or each.name), [])
                        found.append(("." * level + (module or ""), each.name))
                case ast.ClassDef(name):
                    self._add(node, f"{prefix}{name}.")
                case ast.If() | ast.Try() | ast.ExceptHandler() | ast.With():
                    self._add(node, prefix)

    def _add_assignment(self, prefix: str, targets: list[ast.expr], value: ast.expr) -> None:
        code = _describe_syntax([value], self._stored)
        for target in targets:
            for each in target.elts if isinstance(target, ast.Tuple) else [target]:
                name = ast.unparse(each).partition("[")[0]
                for changed in {name, name.partition(".")[0]}:  # `settings.fee = 1` also changes `settings`
                    self.assignments.setdefault(prefix + changed, []).append(code)


_bindings = lru_cache(maxsize=64)(_Bindings)


def _shorten_table(table: re.Match[str]) -> str:
    """Replace a long literal with a checksum of its text and layout, because parsing it may take seconds."""
    return table[0] if len(table[0]) < _TABLE_CHARACTERS_MIN else f"{table[1]} = {crc32(table[0].encode())}"


def _source(file: str, module: dict[str, Any]) -> str:
    return "".join(linecache.getlines(file, module))


def _variables_of(module: str) -> dict[str, Any]:
    return getattr(sys.modules.get(module), "__dict__", {})


def _field_names(cls: type) -> Collection[str]:
    return record_class(cls).stored_names if has_fields(cls) else ()


def _implicit_methods(cls: type) -> Iterator[str]:
    """Name validators, and methods such as `__post_init__`, except for those that Python or a library has generated."""
    decorators = vars(cls).get("__pydantic_decorators__")
    validators = ("model_post_init", *decorators.field_validators, *decorators.model_validators) if decorators else ()
    for name, each in vars(cls).items():
        is_special = name.endswith("__") and type(each) is FunctionType and not name.startswith("__annotate")
        is_written_in_class = is_special and each.__code__.co_qualname.endswith(f"{cls.__name__}.{name}")
        if name in validators or is_written_in_class:
            yield name


def _namesake_orders(method: Method, machine: type) -> Iterator[str]:
    """Describe the order of the parameters' classes that share a name, which decides how logged arguments are read."""
    classes = classes_in(method.kinds)
    for name in {each.__name__ for each in classes}:
        if len(namesakes := [each for each in classes if each.__name__ == name]) > 1:
            # The name of a script's module differs between processes.
            yield ascii([(each.__module__.removeprefix(machine.__module__), each.__qualname__) for each in namesakes])


def _enclosed_values(function: FunctionType) -> Iterator[object]:
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # the variable has no value yet
            yield cell.cell_contents


def _wrapped_functions(value: Any) -> list[Any]:
    kind = type(value)
    if kind in (dict, MappingProxyType, list, tuple):  # such as a table of handlers
        items = value if kind in (list, tuple) else value.values()
        return [each for each in items if issubclass(type(each), FunctionType | type)]
    if kind in (staticmethod, classmethod, MethodType):
        return [value.__func__]
    if kind is property:
        return [value.fget, value.fset]
    if kind is partial:
        return [value.func]
    # The last two belong to `singledispatch` and `singledispatchmethod`.
    return [getattr_static(value, name, None) for name in ("__wrapped__", "func", "registry", "dispatcher")]


def _constant(value: Any) -> str:
    """Return a text for a literal in bytecode that is the same in every process."""
    if type(value) in (tuple, frozenset):
        items = [*map(_constant, value)]
        if type(value) is frozenset:  # its order differs between processes
            items.sort()
        return f"({','.join(items)})"
    return ascii(value) if type(value) in PLAIN_TYPES else ""


@lru_cache(maxsize=4096)
def _describe_function(function: FunctionType, renames: _Renames) -> _Code:
    code = function.__code__
    codes = [*_nested_codes(code)]
    names = frozenset(name for each in codes for name in each.co_names if not name.endswith("__"))
    source = _source(code.co_filename, function.__globals__)
    if code not in _compiled_codes(source):
        text = ascii([(each.co_code, each.co_names, _constant(each.co_consts)) for each in codes])
        return _Code(text, names, names, is_bytecode=True)
    tree: Any = definitions_in(source)[code.co_firstlineno]
    found = _describe_syntax([tree.args, tree.body], dict(sorted(renames)))
    defaults = _describe_syntax([tree.args.defaults, tree.args.kw_defaults], {}).variables  # may be those of a class
    # The source has `self.__fee` where the bytecode and the class have `_Shop__fee`.
    mangled = {name for name in names if name.startswith("_") and name[name.find("__", 1) :] in found.attributes}
    return _Code(found.text, found.variables | defaults, found.attributes | defaults | mangled)


def _describe_syntax(trees: list[Any], stored: Mapping[str, str]) -> _Code:
    """Take the names from the syntax, too. Those in bytecode depend on what the compiler optimizes away."""
    variables = set[str]()
    attributes = set[str]()
    local = set[str]()
    left = [*trees]
    for node in left:  # the list grows during the iteration
        match node:
            case list():
                left += node
            case ast.Name(name, ast.Store()) | ast.arg(name):
                local.add(name)
            case ast.Name(name):
                variables.add(name)
            case ast.Attribute(value, name) if not name.endswith("__"):
                attributes.add(name)
                left.append(value)
            case ast.AST():
                left += [each for key, each in ast.iter_fields(node) if key not in _IGNORED_FIELDS]
    return _Code(_syntax(trees, stored), frozenset(variables - local), frozenset(attributes))


@lru_cache(maxsize=8)
def _compiled_codes(source: str) -> frozenset[CodeType]:
    with suppress(SyntaxError, ValueError):
        return frozenset(_nested_codes(compile(source, "<source>", "exec", dont_inherit=True)))
    return frozenset()


def _nested_codes(code: CodeType) -> Iterator[CodeType]:
    yield code
    for each in code.co_consts:
        if type(each) is CodeType:
            yield from _nested_codes(each)


def _syntax(node: object, stored: Mapping[str, str]) -> str:
    """Like `ast.dump`, but without the empty fields and the empty parts of f-strings, which vary between releases."""
    match node:
        case None | ast.Expr(ast.Constant()):
            return ""
        case list():
            return "".join(_syntax(each, stored) for each in node)
        case ast.AnnAssign(target, value=value):
            return "" if value is None else _syntax(ast.Assign([target], value), stored)
        case ast.JoinedStr(values):
            return "f" + ascii("".join(str(e.value) if type(e) is ast.Constant else _syntax(e, stored) for e in values))
        case ast.Attribute(value, name) | ast.keyword(str(name), value):
            return f"{type(node).__name__}({_syntax(value, stored)},{stored.get(name, name)})"
        case ast.AST():
            fields = ((key, _syntax(each, stored)) for key, each in ast.iter_fields(node) if key not in _IGNORED_FIELDS)
            return f"{type(node).__name__}({','.join(f'{name}={text}' for name, text in fields if text)})"
    return ascii(node)
