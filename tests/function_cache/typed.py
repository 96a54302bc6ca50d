"""What type checkers infer for cached functions. `make types` reads this file, and nothing runs it.

An unneeded `type: ignore` is an error, so each wrong call below must be reported.
"""

from collections.abc import Callable
from typing import Any, assert_type

import copycat

cache = copycat.FunctionCache("data/")


@cache.memoize(ttl=60)
def plain(item: int, *, currency: str = "EUR") -> float:
    return item


@cache.memoize(ttl=None, key=lambda item: item)
async def awaited(item: int) -> list[str] | None:
    return None


class Shop:
    @cache.memoize(ttl=60, ignore=["self"])
    async def price(self, item: int) -> float:
        return item

    @cache.memoize(ttl=60, ignore=["self"])
    def stock(self, item: int) -> int:
        return item

    @cache.memoize(ttl=60, ignore=["self"])
    def search(self, filters: dict[str, Any], *, limit: int = 10) -> list[Any]:
        return []

    @cache.memoize(ttl=60, ignore=["self"])
    async def describe(self, item: Any) -> dict[str, Any]:
        return {}

    @staticmethod
    @cache.memoize(ttl=60)
    async def currencies() -> list[str]:
        return []

    @staticmethod
    @cache.memoize(ttl=60)
    def tax(item: int) -> float:
        return item


async def use(shop: Shop) -> Callable[[int], float]:
    assert_type(plain(1, currency="USD"), float)
    assert_type(plain.invalidate(1), None)
    assert_type(await awaited(1), list[str] | None)
    assert_type(await awaited.invalidate_all(), None)
    assert_type(await shop.price(1), float)
    assert_type(Shop.tax(1), float)
    await Shop.price.invalidate(shop, 1)
    plain("1")  # type: ignore[arg-type]
    plain.invalidate("1")  # type: ignore[arg-type]
    await shop.price("1")  # type: ignore[arg-type]
    return plain


async def use_methods(shop: Shop) -> None:
    """A method keeps its signature, also if that contains `Any`."""
    assert_type(shop.stock(1), int)
    assert_type(shop.search({}, limit=1), list[Any])
    assert_type(await shop.describe(1), dict[str, Any])
    assert_type(await Shop.describe(shop, 1), dict[str, Any])
    assert_type(await shop.currencies(), list[str])
    assert_type(Shop.search.invalidate(shop, {}), None)
    shop.stock("1")  # type: ignore[arg-type]
    shop.search({}, limit="1")  # type: ignore[arg-type]
    await shop.describe()  # type: ignore[call-arg]
