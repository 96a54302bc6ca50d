"""A mypy plugin that checks the use of handles on custom state machines.

Enable it in mypy's configuration:

    [tool.mypy]
    plugins = ["copycat.mypy"]

The result of `await cc.create("bank", Bank)` is typed as a Bank, because it has the operations of Bank. However, the
state exists only on the members. With this plugin, `bank.accounts` is an error, as it is at run time, and so is calling
a method that is not an operation.

The plugin also knows that `self.deposit(...)` is a plain call, that an operation may have the name of a hook, and that
a blocking handle has the operations as methods.
"""

from collections.abc import Callable
from functools import partial

from mypy.erasetype import erase_typevars
from mypy.nodes import (
    ARG_STAR2,
    Decorator,
    Expression,
    FuncDef,
    MemberExpr,
    NameExpr,
    SuperExpr,
    SymbolNode,
    TypeInfo,
    Var,
)
from mypy.plugin import AttributeContext, ClassDefContext, MethodContext, MethodSigContext, Plugin
from mypy.typeops import bind_self
from mypy.types import (
    AnyType,
    CallableType,
    ExtraAttrs,
    FunctionLike,
    Instance,
    Parameters,
    Type,
    TypeOfAny,
    get_proper_type,
)

from copycat.raft.protocol.methods import HOOK_NAMES

HANDLE_RETURNING_METHODS = frozenset({"copycat.handle.Copycat.create", "copycat.handle.Copycat.get"})
BLOCKING_HANDLE_RETURNING_METHODS = frozenset(
    {"copycat.blocking.handle.Copycat.create", "copycat.blocking.handle.Copycat.get"}
)
BLOCKING_HANDLE_FULLNAME = "copycat.blocking.copycat.MachineHandle"
OPERATION_FULLNAME = "copycat.resource.methods.OperationMethod"
STATE_MACHINE_FULLNAME = "copycat.raft.protocol.state_machine.StateMachine"
RESOURCE_FULLNAME = "copycat.resource.resource.Resource"
EVENT_STREAM_FULLNAME = "copycat.resource.event_stream.EventStream"

UNCHECKED_HANDLE_METHODS = frozenset({"with_consistency", "with_guard", "with_timeout"})
"""The handle methods that `StateMachine` itself declares, so the plugin does not check them."""


class HandlePlugin(Plugin):
    """Marks the results of `create` and `get` as handles, and reports access to members that handles lack."""

    def get_method_hook(self, fullname: str) -> Callable[[MethodContext], Type] | None:
        """Return a hook that marks the result of `Copycat.create` or `Copycat.get` as a handle."""
        if fullname in BLOCKING_HANDLE_RETURNING_METHODS:
            return _add_blocking_operations
        return self._mark_as_handle if fullname in HANDLE_RETURNING_METHODS else None

    def get_base_class_hook(self, fullname: str) -> Callable[[ClassDefContext], None] | None:
        """Return a hook that lets the methods of a state machine take `**kwargs`."""
        found = self.lookup_fully_qualified(fullname)
        is_machine = found and isinstance(found.node, TypeInfo) and found.node.has_base(STATE_MACHINE_FULLNAME)
        return _make_self_positional if is_machine else None

    def get_attribute_hook(self, fullname: str) -> Callable[[AttributeContext], Type] | None:
        """Return a hook that types an operation, or reports access to a state machine's state through a handle."""
        owner, node = self._lookup_class_and_attribute(fullname)
        if isinstance(node, Decorator) and node.type is not None and _has_base(node.type, OPERATION_FULLNAME):
            return partial(_type_of_operation, node.name)
        if owner is None or not isinstance(node, Var):
            return None

        def check(context: AttributeContext) -> Type:
            if _is_handle(context.type) and not _has_base(context.default_attr_type, EVENT_STREAM_FULLNAME):
                problem = f'"{node.name}" is state of {owner.name}: members have it, handles do not'
                context.api.fail(problem, context.context)
            return context.default_attr_type

        return check

    def get_method_signature_hook(self, fullname: str) -> Callable[[MethodSigContext], FunctionLike] | None:
        """Return a hook that reports calls, through a handle, of methods that are not operations.

        Methods that all handles have get their signature from `Resource`.
        """
        if fullname.startswith(f"{BLOCKING_HANDLE_FULLNAME}."):
            return partial(_signature_on_blocking_handle, fullname.rpartition(".")[2])
        owner, node = self._lookup_class_and_attribute(fullname)
        if owner is None or not isinstance(node, FuncDef) or node.name in UNCHECKED_HANDLE_METHODS:
            return None
        own = self.lookup_fully_qualified(f"{RESOURCE_FULLNAME}.{node.name}")

        def check(context: MethodSigContext) -> FunctionLike:
            if not _is_handle(context.type):
                return context.default_signature
            if own is not None and isinstance(own.node, FuncDef) and isinstance(own.node.type, CallableType):
                return bind_self(own.node.type)
            problem = f'"{node.name}" of {owner.name} is not an operation, so handles do not have it'
            context.api.fail(problem, context.context)
            return context.default_signature

        return check

    def _lookup_class_and_attribute(self, fullname: str) -> tuple[TypeInfo | None, SymbolNode | None]:
        """Return the state machine class and the member that `fullname` refers to, or two Nones for other names."""
        owner, _, name = fullname.rpartition(".")
        found = self.lookup_fully_qualified(owner)
        kind = found.node if found is not None else None
        if (
            not isinstance(kind, TypeInfo)
            or not kind.has_base(STATE_MACHINE_FULLNAME)
            or (member := kind.get(name)) is None
        ):
            return None, None
        return kind, member.node

    def _mark_as_handle(self, context: MethodContext) -> Type:
        awaitable = get_proper_type(context.default_return_type)
        if not isinstance(awaitable, Instance) or not awaitable.args:
            return awaitable
        handle = get_proper_type(awaitable.args[-1])
        if not isinstance(handle, Instance) or not _has_base(handle, STATE_MACHINE_FULLNAME):
            return awaitable
        marked = handle.copy_modified()
        marked.extra_attrs = ExtraAttrs({"path": context.api.named_generic_type("builtins.str", [])}, mod_name=None)
        return awaitable.copy_modified(args=[*awaitable.args[:-1], marked])


def _make_self_positional(context: ClassDefContext) -> None:
    """Keep mypy from refusing `@command` on the grounds that `**kwargs` could receive the key "self"."""
    for each in context.cls.defs.body:
        if (
            isinstance(each, Decorator)
            and isinstance(kind := each.func.type, CallableType)
            and ARG_STAR2 in kind.arg_kinds
        ):
            each.func.type = kind.copy_modified(arg_names=[None, *kind.arg_names[1:]])


def _type_of_operation(name: str, context: AttributeContext) -> Type:
    """Return the type of an operation that is looked up on an object. By default, its result is a future."""
    method = get_proper_type(context.default_attr_type)
    node = context.context
    if not isinstance(node, Expression) and name in HOOK_NAMES:  # mypy is comparing it with the hook
        return AnyType(TypeOfAny.special_form)
    variable = node.expr.node if isinstance(node, MemberExpr) and isinstance(node.expr, NameExpr) else None
    is_inner = isinstance(node, SuperExpr) or (isinstance(variable, Var) and variable.is_self)
    if (
        is_inner
        and isinstance(method, CallableType)
        and isinstance(future := get_proper_type(method.ret_type), Instance)
    ):
        return method.copy_modified(ret_type=future.args[0])
    return method


def _add_blocking_operations(context: MethodContext) -> Type:
    handle = get_proper_type(context.default_return_type)
    given = [get_proper_type(each) for kinds in context.arg_types for each in kinds]
    classes = [each.type_object() for each in given if isinstance(each, FunctionLike) and each.is_type_obj()]
    if not (isinstance(handle, Instance) and _has_base(handle, BLOCKING_HANDLE_FULLNAME) and classes):
        return handle
    operations: dict[str, Type] = {}
    fallback = context.api.named_generic_type("builtins.function", [])
    for base in reversed(classes[0].mro):
        for name, member in base.names.items():
            method = get_proper_type(member.type)
            if isinstance(member.node, Decorator) and method is None:  # its class is further down in the module
                operations[name] = AnyType(TypeOfAny.special_form)
            elif isinstance(method, Instance) and _has_base(method, OPERATION_FULLNAME):
                taken = get_proper_type(method.args[0])
                operations[name] = AnyType(TypeOfAny.special_form)
                if isinstance(taken, Parameters):
                    signature = CallableType(
                        taken.arg_types, taken.arg_kinds, taken.arg_names, method.args[1], fallback, name=name
                    )
                    operations[name] = erase_typevars(signature)
    marked = handle.copy_modified()
    marked.extra_attrs = ExtraAttrs(operations, mod_name=None)
    return marked


def _signature_on_blocking_handle(name: str, context: MethodSigContext) -> FunctionLike:
    """If the user's class has an operation named like a method of the handle, return that operation's signature.

    An example is an operation named `close`.
    """
    added = context.type.extra_attrs if isinstance(context.type, Instance) else None
    operation = get_proper_type(added.attrs.get(name)) if added else None
    if not isinstance(operation, CallableType):
        return context.default_signature
    # `start` and `watch` keep their meaning if they get an operation or a stream.
    members = [each for group in context.args for each in group if isinstance(each, MemberExpr)]
    for each in map(context.api.get_expression_type, members):
        if _has_base(each, OPERATION_FULLNAME) or _has_base(each, EVENT_STREAM_FULLNAME):
            return context.default_signature
    return operation


def _is_handle(kind: Type) -> bool:
    return isinstance(kind, Instance) and kind.extra_attrs is not None and _has_base(kind, STATE_MACHINE_FULLNAME)


def _has_base(kind: Type, base: str) -> bool:
    proper = get_proper_type(kind)
    return isinstance(proper, Instance) and proper.type.has_base(base)


def plugin(_version: str) -> type[Plugin]:
    """Return the plugin class. This is the entry point that mypy calls."""
    return HandlePlugin
