"""A `lazy import` in a state machine's module acts like a plain import, whatever the process has used so far."""

import sys
from importlib import import_module

import pytest

import copycat
from copycat.resource.checks.code_digests import code_digest

pytestmark = pytest.mark.skipif(sys.version_info < (3, 15), reason="`make windows` uses a Python without lazy imports")

FILES = {
    "__init__": "",
    "records": "from dataclasses import dataclass\n@dataclass\nclass Sale:\n    cents: int",
    "fees": "def fee(cents): return cents + 1",
    "taxes": "def tax(cents): return cents + 2",
    "machine": """
from copycat.resource import StateMachine, command, query
lazy from lazy_shop.records import Sale
lazy from lazy_shop.fees import fee
lazy import lazy_shop.taxes
lazy import lazy_shop_optional_library

class Till(StateMachine):
    sales: list = []

    @command
    def sell(self, cents: int) -> None:
        self.sales.append(Sale(lazy_shop.taxes.tax(fee(cents))))

    @query
    def show(self):
        return self.sales
""",
}


def forget_package():
    for name in [each for each in sys.modules if each.partition(".")[0] == "lazy_shop"]:
        del sys.modules[name]


@pytest.fixture
def deploy(tmp_path_factory, monkeypatch):
    """Return a function that imports the state machine's module as a new process would, after a textual edit."""

    def deploy(old="", new=""):
        forget_package()
        package = tmp_path_factory.mktemp("release") / "lazy_shop"
        package.mkdir()
        for name, text in FILES.items():
            (package / f"{name}.py").write_text(text.replace(old, new))
        monkeypatch.syspath_prepend(package.parent)
        return import_module("lazy_shop.machine")

    yield deploy
    forget_package()


def digest(module):
    return code_digest(module.Till, [module.Till.sell], ["sales"])


@pytest.mark.slow
def test_digest_is_that_of_plain_imports_and_notices_edits(deploy):
    unused = digest(deploy())
    used = deploy()
    assert used.fee(0) + used.lazy_shop.taxes.tax(0) == 3

    assert unused == digest(used) == digest(deploy("lazy from", "from"))
    assert unused != digest(deploy("+ 1", "+ 10"))
    assert unused != digest(deploy("+ 2", "+ 20"))


@pytest.mark.slow
async def test_record_keeps_its_class_in_results_and_through_a_restart(deploy, tmp_path):
    for count in (1, 2):
        module = deploy()
        assert "lazy_shop.records" not in sys.modules  # the class statement alone imports nothing
        async with copycat.open(tmp_path, resources=[module.Till]) as cc:
            till = await cc.create("till", module.Till)
            await till.sell(10)
            assert await till.show() == [module.Sale(13)] * count
