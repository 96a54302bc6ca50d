"""The public import path of the virtual-time event loop in `copycat.testing.simulator.loop`."""

from copycat.testing.simulator.loop import Host, VirtualLoop, VirtualLoopError

__all__ = ["Host", "VirtualLoop", "VirtualLoopError"]
