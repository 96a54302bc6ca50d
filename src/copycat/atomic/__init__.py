"""Replicated values and counters with atomic updates."""

from typing import TYPE_CHECKING

from copycat.util.lazy_import import lazy_module_getattr

if TYPE_CHECKING:
    from copycat.atomic.counter import CounterChange, DistributedCounter
    from copycat.atomic.value import DistributedAtomicValue, ValueChange, ValueMirror
else:  # `lazy_module_getattr` explains why these imports are lazy
    __getattr__ = lazy_module_getattr(
        __name__,
        {
            "CounterChange": "copycat.atomic.counter",
            "DistributedAtomicValue": "copycat.atomic.value",
            "DistributedCounter": "copycat.atomic.counter",
            "ValueChange": "copycat.atomic.value",
            "ValueMirror": "copycat.atomic.value",
        },
    )

__all__ = ["CounterChange", "DistributedAtomicValue", "DistributedCounter", "ValueChange", "ValueMirror"]


def __dir__() -> list[str]:
    return __all__
