"""What type checkers infer for cached functions. `make types` reads this file, and nothing runs it.

An unneeded `type: ignore` is an error, so each wrong call below must be reported.
"""

from collections.abc import Callable
from typing import assert_type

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
