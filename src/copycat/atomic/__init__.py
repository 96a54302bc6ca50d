"""Replicated values and numbers that change in one step."""

from copycat.atomic.counter import CounterChange, DistributedCounter
from copycat.atomic.value import DistributedAtomicValue, ValueChange, ValueMirror

__all__ = ["CounterChange", "DistributedAtomicValue", "DistributedCounter", "ValueChange", "ValueMirror"]
