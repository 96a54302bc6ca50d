"""Programs that run edited classes, and the checks of their data."""

import copycat
from tests.machines.edits.edit_grid import EDITS, EXPECTED, KINDS, load, source
from tests.support.repository import ROOT

PAGE = ROOT / "docs" / "reference" / "class-edits.md"


def problems(cluster, name):
    return {each.name: each.text for each in cluster.nodes[name].server.status().problems if not each.seems_over}


def program(*changes, kind="dataclass", spelling="typed"):
    return load(source(*changes, KINDS[kind], spelling=spelling))


def work(cluster, client):
    cluster.call(client.Shop.buy(*client.arguments()))
    cluster.advance(1500)
    cluster.call(client.Shop.later())
    cluster.check()


def assert_intact(cluster, count):
    cluster.advance(3000)
    for shop in cluster.machines:
        assert shop.orders == shop.orders[:1] * count
        del shop.orders[1:]
        assert type(shop).show.function(shop) == EXPECTED


HARMFUL = EDITS["member inserted"].changes


async def buy(cc, release):
    await (await cc.create("shop", release.Shop)).buy(*release.arguments())


async def run(directory, release, **options):
    async with copycat.open(directory, resources=[release.Shop], **options) as cc:
        await buy(cc, release)
