"""Replicated values and counters with atomic updates."""

from typing import TYPE_CHECKING

from copycat.util.lazy_import import load_later

if TYPE_CHECKING:
    from copycat.atomic.counter import CounterChange, DistributedCounter
    from copycat.atomic.value import DistributedAtomicValue, ValueChange, ValueMirror
else:  # `load_later` explains why these imports are lazy
    __getattr__ = load_later(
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
