"""Outages for the tests of Django's cache."""

import asyncio
from typing import Any
from unittest.mock import patch

from copycat.collections import DistributedCache
from copycat.errors import ConnectError


def outage() -> Any:
    return patch.object(DistributedCache, "command", side_effect=ConnectError("connection refused"))


def call(target: object, name: str, *arguments: Any) -> Any:
    result = getattr(target, name)(*arguments)
    return asyncio.run(result) if asyncio.iscoroutine(result) else result
