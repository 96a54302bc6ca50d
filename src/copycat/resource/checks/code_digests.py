"""Computes a digest of the code that each method of a user's state machine may run.

The search follows names: to the user's functions, methods, decorators and constants, but not into libraries. It runs
none of that code. It may miss an edit, or report a harmless edit, so each refusal that a digest causes has a way out.

A digest comes from the syntax tree without docstrings and annotations, so it depends neither on the layout nor on the
release of Python. If the source is missing, or a deployment has already replaced it, the bytecode stands in for it, and
the upper bits of the digest identify the compiler.

For a constant, the digest covers the source of its assignments, because its value may be a process id or a large table.
Without source, constants are left out. A name that `__renamed__` declares is replaced with its stored name.

One model of Django can lead to a whole project, so a search fails after DISTANT_DEFINITIONS_MAX functions and classes
outside the *near* modules: those of the state machine and of the classes in its annotations. That failure does not
depend on the order of the search, so all processes fail alike, and repeat their searches with `stays_near`.

The log stores the digests. Any change to how they are computed therefore looks like an edit of the user's code.
"""

import ast
import linecache
import re
import sys
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from copy import copy
from functools import cache, lru_cache, partial, reduce
from importlib.util import resolve_name
from inspect import getattr_static
from operator import xor
from types import CodeType, FunctionType, MappingProxyType, MethodType, ModuleType
from typing import Any, Final, NamedTuple, Self
from zlib import crc32

from copycat.io.exact.objects import has_fields, record_class
from copycat.io.exact.shapes import KnownClasses, classes_in
from copycat.io.records import is_pydantic_class
from copycat.raft.machine.tables import PLAIN_TYPES
from copycat.raft.protocol.exact import annotations_and_modules
from copycat.raft.protocol.methods import Method, operation_methods
from copycat.raft.protocol.state_machine import StateMachine
from copycat.resource.checks.determinism import definitions_in
from copycat.util.renames import declared_renames
from copycat.util.users_code import is_in_site_packages, is_users_module, with_lazy_imports_resolved

DISTANT_DEFINITIONS_MAX: Final = 100  # parsing their modules takes about 0.3 s
IMPLICIT_DEFINITIONS_MAX: Final = 30_000  # summed over the searches of `implicit_digests`; about 0.5 s

_IGNORED_FIELDS: Final = frozenset({"annotation", "returns", "type_params", "kind", "decorator_list", "is_lazy"})
_IMPORT_MARK: Final = "\0"  # follows the fields of an import statement; see `Digest`. No other text has this character
# A top-level assignment that opens a bracket, as in `PRICES = {`, together with its continuation lines.
_TABLE: Final = re.compile(r"^(\w+)(?::[^=\n]+)? = [\w.]*[\[{(].*(?:\n+[ \t#\]})].*)*", re.MULTILINE)
_TABLE_CHARACTERS_MIN: Final = 20_000
_ANNOTATION_SUFFIX: Final = ":"
_VALIDATION_OPTIONS: Final = ("str_", "strict", "extra", "frozen", "coerce_", "use_enum", "validate_assignment")
_CHECKSUM_BITS: Final = 32
_COMPILER: Final = 10 * sys.version_info.minor + sys.flags.optimize

_Renames = frozenset[tuple[str, str]]  # pairs of a present name and a stored name


class TooMuchCodeError(Exception):
    """A search has exceeded DISTANT_DEFINITIONS_MAX."""


class Digest(int):
    """A digest of code, together with the digest that release 0.18 computes for the same code on Python 3.15.

    The two differ if the code contains an import: Python 3.15 has added the field `is_lazy` to the syntax tree of an
    import statement, and 0.18 includes that field. Stored data may have either digest.
    """

    with_is_lazy: int

    def __new__(cls, value: int, with_is_lazy: int) -> Self:
        digest = super().__new__(cls, value)
        digest.with_is_lazy = with_is_lazy
        return digest

    def __xor__(self, other: int) -> "Digest":
        return Digest(int(self) ^ int(other), self.with_is_lazy ^ getattr(other, "with_is_lazy", other))


def code_digest(machine: type, functions: list[Any], attributes: Collection[str], *, stays_near: bool = False) -> int:
    """Return a digest of `functions`, and of all code that they reach.

    The initial values of the state's `attributes` are left out.
    """
    return _Search(_scope_of(machine, stays_near), attributes).digest(functions)


def body_digest(machine: type, methods: list[Method], attributes: Collection[str], *, stays_near: bool) -> int:
    """Like `code_digest`, but without the defaults of the methods' own parameters, which most calls do not use."""
    search = _Search(_scope_of(machine, stays_near), attributes)
    search.without_defaults = [each.function for each in methods]
    return search.digest(methods)


def reads_version(machine: type, functions: list[Any], attributes: Collection[str], *, stays_near: bool) -> bool:
    """Return whether the code that `code_digest` covers may branch on `executor.version`."""
    search = _Search(_scope_of(machine, stays_near), attributes)
    search.digest(functions)
    # Users' data often has a `version`, too. The executor may be kept under a name such as `_executor`.
    return "version" in search.attribute_names and any("executor" in each for each in search.attribute_names)


def implicit_digests(machine: type, attributes: Collection[str], *, stays_near: bool = False) -> dict[str, int]:
    """Return digests of the code that commands run implicitly: field defaults, special methods and validators.

    Each member of a class has its own digest, so that adding a field or a class changes no existing digest.

    If many classes refer to each other, each search reaches all of them, and the total time is quadratic. Beyond
    IMPLICIT_DEFINITIONS_MAX, the result is empty: `open` stays fast, but edits of this code go unnoticed.
    """
    found: dict[str, set[int]] = {}
    scope = _scope_of(machine, stays_near)
    definition_count = 0
    # The order is fixed, so that all processes exceed the same limit first: the implicit or the distant limit.
    for cls in sorted(scope.classes, key=lambda each: (str(each.__module__), each.__qualname__)):
        if definition_count > IMPLICIT_DEFINITIONS_MAX:
            return {}
        members = () if cls in machine.__mro__ else (*_field_names(cls), *_implicit_methods(cls))
        for name in members:
            search = _Search(scope, attributes)
            search.add_member(cls, name)
            if search.has_content:
                found.setdefault(f"{cls.__name__}.{name}", set()).add(search.digest([]))
                definition_count += search.definition_count
        if is_pydantic_class(cls):
            for name, digest in _validation_digests(cls, scope, attributes):
                found.setdefault(f"the validation of {name}", set()).add(digest)
    # Classes may share a name, so combine their digests in a way that ignores the order. The sets drop duplicates,
    # because some releases of Python keep a second copy of a class with `slots=True`.
    return {key: reduce(xor, digests) for key, digests in sorted(found.items())}


def _validation_digests(model: Any, scope: "_Scope", attributes: Collection[str]) -> Iterator[tuple[str, int]]:
    """Yield digests of a pydantic model's validators, validation options and field constraints.

    The schema records only the plain types of the fields, so it does not show edits of these rules.
    """
    options = sorted(each for each in model.model_config.items() if each[0].startswith(_VALIDATION_OPTIONS))
    validators = [vars(model)[name] for name in _implicit_methods(model) if not name.endswith("__")]
    yield model.__name__, _Search(scope, attributes).digest(validators) ^ crc32(ascii(options).encode())
    for name, field in model.model_fields.items():
        search = _Search(scope, attributes)
        if field.metadata or re.search(r"Annotated\[|Literal\[", repr(field.annotation)):
            search.add_member(model, name)
            search.add_member(model, name + _ANNOTATION_SUFFIX)
        yield f"{model.__name__}.{name}", search.digest([])


def compiler_of(digest: int) -> int:
    """Return a number for the Python whose bytecode a digest covers, or 0 if it covers only source."""
    return digest >> _CHECKSUM_BITS


def is_edited(old: int, new: int) -> bool:
    """Return whether two digests prove an edit. Digests of bytecode from different Pythons prove nothing."""
    compilers = {compiler_of(old), compiler_of(new)} - {0}
    return old not in (new, getattr(new, "with_is_lazy", new)) and len(compilers) < 2


@lru_cache(maxsize=1024)
def _scope_of(machine: Any, stays_near: bool) -> "_Scope":
    """Return the scope for the searches of one state machine, with all user's classes that its commands may use.

    A command may call `order.total()` on an object that another method has created, without naming the object's class.
    """
    # Start with the classes in the annotations.
    hints, modules = annotations_and_modules(machine)
    takes_anything = any(each._argument_modules for each in operation_methods(machine))
    named = KnownClasses(hints, modules).imported if takes_anything else classes_in(hints)
    near_modules = {*modules, *(each.__module__ for each in named)}
    declared = _Scope(machine, [machine, *named], near_modules, stays_near)

    # Add the classes that any method of the machine reaches. This search runs only to fill `other_classes`.
    members = []
    for base in declared.bases_of(machine):
        members += [each for name, each in vars(base).items() if name == "__init__" or not name.endswith("__")]
    search = _Search(declared, ())
    search.digest(members)
    bases = (declared.classes | search.other_classes).difference(machine.__mro__)

    # Add the subclasses in the same modules. `__subclasses__` would depend on what else this process has imported.
    subclasses = []
    for module in {*modules, *(base.__module__ for base in bases)}:
        values = [*_variables_of(module).values()]
        subclasses += [each for each in values if issubclass(type(each), type) and _inherits(each, bases)]
    return _Scope(machine, [machine, *bases, *subclasses], near_modules, stays_near)


def _is_searched(module: str, machine: type) -> bool:
    """Return whether digests cover a module.

    The result must stay as in release 0.13. Otherwise an upgrade would change the digests of unedited classes.
    """
    is_in_package = str(module).partition(".")[0] == machine.__module__.partition(".")[0]
    return is_in_package or (not is_in_site_packages(module) and is_users_module(module, machine))


def _inherits(cls: type, bases: set[type]) -> bool:
    with suppress(TypeError):  # its metaclass is unhashable
        return not bases.isdisjoint(cls.__mro__) and StateMachine not in cls.__mro__
    return False


class _Scope:
    """The classes, renames and parsed modules that all searches for one state machine share.

    A search does not know the class of `order` in `order.total()`, so it looks up `total` in all of `classes`.
    """

    def __init__(self, machine: type, classes: list[type], near_modules: set[str], stays_near: bool) -> None:
        self.machine = machine
        self.near_modules = near_modules
        self.includes = cache(lambda name: (name in near_modules or not stays_near) and _is_searched(name, machine))
        self.classes = {base for each in classes for base in self.bases_of(each)}
        renames = set[tuple[str, str]]()
        for cls in self.classes:
            renames.update((new, old) for old, new in declared_renames(cls).items() if new)
        self.renames = frozenset(renames)
        self._bindings: dict[int, _Bindings] = {}

    def bases_of(self, cls: type) -> list[type]:
        return [each for each in cls.__mro__ if self.includes(each.__module__)]

    def bindings_of(self, module: dict[str, Any]) -> "_Bindings":
        if id(module) not in self._bindings:
            with_lazy_imports_resolved(module)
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
        self._stored_names = dict(sorted(scope.renames))
        self._found = set[_Code]()
        self._names = set[str]()  # of attributes, which may belong to any of the classes and modules
        self.other_classes = set[type]()
        self.without_defaults: list[Any] = []  # functions
        self._modules = set[ModuleType]()
        self._distant_count = 0
        self._pending: list[Any] = []
        self._seen_values: dict[int, object] = {}
        self._seen_variables = set[tuple[int, str]]()

    @property
    def has_content(self) -> bool:
        return bool(self._found or self._pending)

    @property
    def attribute_names(self) -> Collection[str]:
        return self._names

    @property
    def definition_count(self) -> int:
        return len(self._found) + len(self.other_classes)

    def digest(self, functions: list[Any]) -> int:
        """Return a digest of `functions`, of the code that is already queued, and of all code that they refer to."""
        self._pending += functions
        # Code names attributes, classes and modules. Looking up each attribute in each class and module finds more
        # code, so the two steps alternate until nothing is new. Each value and variable is added only once.
        while self._pending:
            while self._pending:
                self._add_value(self._pending.pop())
            for module in self._modules:
                _import_lazy_submodules(module, self._names)
                for name in self._names.intersection(vars(module)):
                    self._add_variable(vars(module), name)
            for cls in (*self._scope.classes, *self.other_classes) if self._names else ():
                for name in vars(cls).keys() & self._names:
                    # Skip the initial values of the state, and the defaults of fields, which `implicit_digests` covers.
                    is_state = cls in self._machine.__mro__ and self._stored_names.get(name, name) in self._attributes
                    if not is_state and name not in _field_names(cls):
                        self.add_member(cls, name)
        compiler = _COMPILER if any(each.is_bytecode for each in self._found) else 0

        def checksum(import_suffix: str) -> int:
            # The texts are sorted, because the order of the search differs between processes.
            texts = sorted({each.text.replace(_IMPORT_MARK, import_suffix) for each in self._found})
            return compiler << _CHECKSUM_BITS | crc32(ascii(texts).encode())

        return Digest(checksum(""), checksum(",is_lazy=0"))

    def _add_value(self, value: Any) -> None:
        """Include a class, module, function or operation in the digest, or the functions inside any other object."""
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
                    self._pending += [vars(base)[name] for name in _implicit_methods(base)]
        elif kind is ModuleType:
            if self._scope.includes(value.__name__):
                self._modules.add(value)
        elif kind is FunctionType and self._scope.includes(home := value.__globals__.get("__name__", "")):
            self._count_definition(home)
            self._add_code(
                value.__globals__, _describe_function(value, self._scope.renames, value in self.without_defaults)
            )
            self._pending += _enclosed_values(value)
        elif issubclass(kind, Method):
            self._pending += [value.function, value.precheck]
            self._found.update(map(_Code, _describe_same_named_classes(value, machine)))
        else:
            self._pending += _wrapped_functions(value)

    def _count_definition(self, module: str) -> None:
        if module not in self._scope.near_modules and self._scope.includes(module):
            self._distant_count += 1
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
                self._pending.append(vars(cls).get(name))
            module = _variables_of(cls.__module__)
            written = name.replace(f"_{cls.__name__.lstrip('_')}__", "__")  # undo name mangling
            for code in self._scope.bindings_of(module).assignments.get(f"{cls.__qualname__}.{written}", ()):
                text = f"{self._stored_names.get(name, written)} {code.text}"
                # The body of a class also sees the variables of that class.
                self._add_code(module, _Code(text, code.variables, code.attributes | code.variables))

    def _add_variable(self, module: dict[str, Any], name: str) -> None:
        """Add a variable of a module, with the statements that assign or import it."""
        if name not in module or (id(module), name) in self._seen_variables:
            return
        self._seen_variables.add((id(module), name))
        bindings = self._scope.bindings_of(module)  # first, because it resolves lazy imports
        self._pending.append(module[name])
        # For a library's object, as in `app = create_app()`, add only the text of the assignment. Following the names
        # in that text would lead to the whole program.
        home = str(type(module[name]).__module__)
        is_standard = home.partition(".")[0] in sys.stdlib_module_names
        is_data = name.isupper() or is_standard or self._scope.includes(home)
        for code in bindings.assignments.get(name, ()):
            text = f"{name} {code.text}"
            self._add_code(module, code._replace(text=text) if is_data else _Code(text))
        # An imported constant is assigned in the module that it comes from.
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
        self._stored_names = dict(sorted(renames))
        with suppress(SyntaxError, ValueError):
            self._add(ast.parse(_TABLE.sub(_shorten_table, source)), "")

    def _add(self, parent: ast.AST, prefix: str) -> None:
        for node in ast.iter_child_nodes(parent):
            if prefix and isinstance(node, ast.AnnAssign):
                name = prefix + ast.unparse(node.target) + _ANNOTATION_SUFFIX
                self.assignments[name] = [_describe_syntax([node.annotation], self._stored_names)]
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
        code = _describe_syntax([value], self._stored_names)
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
    return with_lazy_imports_resolved(getattr(sys.modules.get(module), "__dict__", {}))


def _import_lazy_submodules(package: ModuleType, names: set[str]) -> None:
    """Load the submodules among `names` that a package lacks until their first use, after `lazy import shop.fees`."""
    pending = getattr(sys, "lazy_modules", ())  # Python 3.14t has none
    for name in sorted(names.difference(vars(package))):
        if f"{package.__name__}.{name}" in pending:
            with suppress(ImportError, AttributeError):
                getattr(package, name)


def _field_names(cls: type) -> Collection[str]:
    return record_class(cls).stored_names if has_fields(cls) else ()


def _implicit_methods(cls: type) -> Iterator[str]:
    """Yield the names of a class's validators and special methods, such as `__post_init__`, unless generated."""
    decorators = vars(cls).get("__pydantic_decorators__")
    validators = ("model_post_init", *decorators.field_validators, *decorators.model_validators) if decorators else ()
    for name, each in vars(cls).items():
        is_special = name.endswith("__") and type(each) is FunctionType and not name.startswith("__annotate")
        is_written_in_class = is_special and each.__code__.co_qualname.endswith(f"{cls.__name__}.{name}")
        if name in validators or is_written_in_class:
            yield name


def _describe_same_named_classes(method: Method, machine: type) -> Iterator[str]:
    """Yield a text for each group of classes in a method's parameters that share a name.

    The text lists the classes in order, because that order decides how logged arguments are decoded.
    """
    classes = classes_in(method.kinds)
    for name in {each.__name__ for each in classes}:
        if len(group := [each for each in classes if each.__name__ == name]) > 1:
            # The name of a script's module differs between processes.
            yield ascii([(each.__module__.removeprefix(machine.__module__), each.__qualname__) for each in group])


def _enclosed_values(function: FunctionType) -> Iterator[object]:
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # the variable has no value yet
            yield cell.cell_contents


def _wrapped_functions(value: Any) -> list[Any]:
    """Return the objects that a container, descriptor or decorator may call. Some items may be None."""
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
def _describe_function(function: FunctionType, renames: _Renames, omits_defaults: bool) -> _Code:
    """Describe a function by its source, or by its bytecode if the source does not compile to the running code."""
    code = function.__code__
    codes = [*_nested_codes(code)]
    names = frozenset(name for each in codes for name in each.co_names if not name.endswith("__"))
    source = _source(code.co_filename, function.__globals__)
    if code not in _compiled_codes(source):
        text = ascii([(each.co_code, each.co_names, _constant(each.co_consts)) for each in codes])
        return _Code(text, names, names, is_bytecode=True)
    tree: Any = definitions_in(source)[code.co_firstlineno]
    arguments = copy(tree.args)
    if omits_defaults:
        arguments.defaults = arguments.kw_defaults = []
    found = _describe_syntax([arguments, tree.body], dict(sorted(renames)))
    # The default of a method's parameter may name a variable of the class, so these names count as attributes too.
    defaults = _describe_syntax([arguments.defaults, arguments.kw_defaults], {}).variables
    # The source has `self.__fee` where the bytecode and the class have `_Shop__fee`.
    mangled = {name for name in names if name.startswith("_") and name[name.find("__", 1) :] in found.attributes}
    return _Code(found.text, found.variables | defaults, found.attributes | defaults | mangled)


def _describe_syntax(trees: list[Any], stored: Mapping[str, str]) -> _Code:
    """Return the text of syntax trees, with the names of the globals and attributes that they use.

    The names in bytecode would differ between releases of Python, which optimize away different code.
    """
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
        case None | ast.Expr(ast.Constant()):  # such as a docstring
            return ""
        case list():
            return "".join(_syntax(each, stored) for each in node)
        case ast.AnnAssign(target, value=value):
            return "" if value is None else _syntax(ast.Assign([target], value), stored)
        case ast.JoinedStr(values):
            parts = [str(each.value) if type(each) is ast.Constant else _syntax(each, stored) for each in values]
            return "f" + ascii("".join(parts))
        case ast.Attribute(value, name) | ast.keyword(str(name), value):
            return f"{type(node).__name__}({_syntax(value, stored)},{stored.get(name, name)})"
        case ast.AST():
            fields = ((key, _syntax(each, stored)) for key, each in ast.iter_fields(node) if key not in _IGNORED_FIELDS)
            mark = _IMPORT_MARK if isinstance(node, ast.Import | ast.ImportFrom) else ""
            return f"{type(node).__name__}({','.join(f'{name}={text}' for name, text in fields if text)}{mark})"
    return ascii(node)
