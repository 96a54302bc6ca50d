"""A mypy plugin that checks the use of handles on custom state machines.

Enable it in mypy's configuration:

    [tool.mypy]
    plugins = ["copycat.mypy"]

The result of `await cc.create("bank", Bank)` is typed as a Bank, because it has the operations of Bank. However, the
state exists only on the members. With this plugin, `bank.accounts` is an error, as it is at run time, and so is calling
a method that is not an operation.
"""

from collections.abc import Callable

from mypy.nodes import FuncDef, SymbolNode, TypeInfo, Var
from mypy.plugin import AttributeContext, MethodContext, MethodSigContext, Plugin
from mypy.typeops import bind_self
from mypy.types import CallableType, ExtraAttrs, FunctionLike, Instance, Type, get_proper_type

HANDLE_RETURNING_METHODS = frozenset({"copycat.handle.Copycat.create", "copycat.handle.Copycat.get"})
STATE_MACHINE_FULLNAME = "copycat.raft.protocol.state_machine.StateMachine"
RESOURCE_FULLNAME = "copycat.resource.resource.Resource"
EVENT_STREAM_FULLNAME = "copycat.resource.event_stream.EventStream"

UNCHECKED_HANDLE_METHODS = frozenset({"with_consistency", "with_guard", "with_timeout"})
"""The handle methods that `StateMachine` itself declares, so the plugin does not check them."""


class HandlePlugin(Plugin):
    """Marks the results of `create` and `get` as handles, and reports access to members that handles lack."""

    def get_method_hook(self, fullname: str) -> Callable[[MethodContext], Type] | None:
        """Return a hook that marks the result of `Copycat.create` or `Copycat.get` as a handle."""
        return self._mark_as_handle if fullname in HANDLE_RETURNING_METHODS else None

    def get_attribute_hook(self, fullname: str) -> Callable[[AttributeContext], Type] | None:
        """Return a hook that reports access to a state machine's state through a handle."""
        owner, node = self._lookup_class_and_attribute(fullname)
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


def _is_handle(kind: Type) -> bool:
    return isinstance(kind, Instance) and kind.extra_attrs is not None and _has_base(kind, STATE_MACHINE_FULLNAME)


def _has_base(kind: Type, base: str) -> bool:
    proper = get_proper_type(kind)
    return isinstance(proper, Instance) and proper.type.has_base(base)


def plugin(_version: str) -> type[Plugin]:
    """Return the plugin class. This is the entry point that mypy calls."""
    return HandlePlugin
