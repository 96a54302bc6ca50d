"""With `pickle=True`, a restart keeps what plain pickle keeps, and edits are refused wherever a class is defined."""

import sys
from itertools import count
from textwrap import dedent
from types import ModuleType

import pytest

from copycat.errors import CopycatError, SnapshotError
from copycat.raft.machine.failures import EditedClassError
from copycat.raft.protocol.levels import Level
from copycat.raft.server.start_check import edit_check_of
from copycat.resource.edited_code import _digests
from copycat.util.users_code import is_users_module
from tests.machines.members import Members

HEAD = """
import collections, decimal, enum, functools, hmac, logging, struct, threading, typing, uuid, pydantic
from dataclasses import dataclass, field
class Plain:
    def __init__(self, content=None):
        self.content = content
class Table(dict): ...
"""
SHOP = """
from stock import *
{hidden}
from copycat.resource import StateMachine, command
class Release: ...  # keeps the releases of this module apart in the caches of one process
class Shop(StateMachine, pickle=True):
    def __init__(self, release: Release = None):
        self.item = self.other = None
    @command
    def fill(self) -> None:
        {fill}
    @command
    def read(self) -> dict:
        return {{"": {read}}}
    {more}
"""
HOOKED = "@dataclass\nclass Item:\n    def __post_init__(self): {}\n    def __hidden(self): ...\n"


@pytest.fixture
def load(monkeypatch, tmp_path):
    numbers = count()

    def load_module(name, source="", folder=""):
        file = tmp_path / (folder or str(next(numbers))) / f"{name.replace('.', '/')}.py"
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(source)
        monkeypatch.setitem(sys.modules, name, module := ModuleType(name))
        module.__file__ = str(file)
        exec(compile(source, file, "exec"), vars(module))
        return module

    return load_module


@pytest.fixture
def shop(load):
    def build(models, fill="self.item = Item()", read="0", hidden="", more="", folder=""):
        load("stock", HEAD + dedent(models), folder)
        return load("store", SHOP.format(fill=fill, read=read, hidden=hidden, more=more), folder).Shop

    return build


@pytest.fixture
def site_packages(tmp_path):
    def install(environment):
        (metadata := tmp_path / environment / "site-packages/store-1.dist-info").mkdir(parents=True)
        (metadata / "RECORD").write_text("store.py,,\nstock.py,,\n")
        return f"{environment}/site-packages"

    return install


def restarted(cls):
    cluster = Members(cls, cls)
    cluster.call(cls.fill())
    cluster.restart(0, snapshots=True)
    cluster.check()
    return cluster


@pytest.mark.parametrize(
    ("initial", "later"),
    [("Plain", "Table"), ("min", "max"), ("[]", "[functools.partial(max, 1)]"), ("range(1)", "range(2)")],
)
def test_attribute_that_a_hook_assigns_keeps_its_later_value(shop, initial, later):
    cls = shop(HOOKED.format(f"self.rule = {initial}"), f"self.item = Item(); self.item.rule = {later}")
    restored, live = restarted(cls).machines

    assert repr(restored.item.rule) == repr(live.item.rule)


def test_model_keeps_a_value_that_validation_would_convert(shop):
    cls = shop("class Item(pydantic.BaseModel):\n    asks: dict = pydantic.Field(default_factory=Table)")

    assert type(restarted(cls).machines[0].item.asks).__name__ == "Table"


def test_factory_keeps_its_mutable_argument(shop):
    cls = shop("", "self.other = []; self.item = collections.defaultdict(functools.partial(list, self.other))")
    machine = restarted(cls).machines[0]
    machine.other.append(1)

    assert machine.item["new"] == [1]


@pytest.mark.parametrize(
    "helper",
    [
        "threading.Lock()",
        "threading.Condition()",
        "logging.getLogger('shop')",
        "max",
        "Plain",
        "lambda: 1",
        "{'hide': self.__hidden}",
        "struct.Struct('>I')",
        "functools.lru_cache(self.__hidden)",
    ],
)
def test_unchanged_helper_of_a_hook_is_neither_pickled_nor_reported(shop, helper):
    live = restarted(shop(HOOKED.format(f"self.helper = {helper}"))).members[1]
    live.snapshot()
    live.host.user_state.inspect(live.host.machine, 100)

    assert b"$pickle" not in b"".join(live.chunks)
    assert not live.host.user_state.problems


def test_one_changed_function_among_many_records_is_kept(shop):
    cls = shop(
        HOOKED.format("self._rule = None"), "self.item = [Item() for _ in range(900)]; self.item[700]._rule = max"
    )

    assert restarted(cls).machines[0].item[700]._rule is max


def test_command_can_restore_its_own_snapshot_of_records_with_functions(shop):
    cluster = restarted(cls := shop(HOOKED.format("self.rule = max"), read="self.restore(self.snapshot())"))

    assert cluster.call(cls.read()) == {"": None}


def test_function_causes_no_trial_of_a_hook_that_changes_a_global(shop):
    cluster = Members(
        cls := shop("IDS = iter(range(9))\n" + HOOKED.format("self.id = next(IDS); self.key = lambda: 1"))
    )
    cluster.call(cls.fill())
    cluster.members[0].snapshot()

    assert next(sys.modules["stock"].IDS) == 1


def test_hook_that_only_counts_its_records_keeps_the_guard(shop):
    models = "MADE = [0]\n" + HOOKED.format("repr(self); MADE[0] += 1; self.box = Plain(lambda: 1)")
    with pytest.raises(SnapshotError, match="The log is kept"):
        restarted(shop(models, "self.item = Item(); self.item.box.count = 1"))


@pytest.mark.parametrize(
    ("helper", "more"),
    [
        ("hmac.new(b'k', digestmod='md5')", ""),
        ("None", "self.item._helper = hmac.new(b'k', digestmod='md5')"),
        ("None", "self.item._helper = Plain(lambda: 1)"),
        ("self.compiled = None", "self.item.compiled = lambda: 1; self.other = Plain()"),
        ("None", "self.item._helper = self.item._Item__hidden"),  # it can be pickled, but not unpickled
    ],
)
def test_unpicklable_helper_without_data_is_only_reported(shop, helper, more):
    live = restarted(shop(HOOKED.format(f"self._helper = {helper}"), f"self.item = Item(); {more}")).members[1]
    live.snapshot()

    assert "pickled" in live.host.user_state.problems[0]


@pytest.mark.parametrize("container", ["{self.item}", "{self.item: 1}"])
def test_function_of_a_hook_does_not_expose_a_cycle_to_the_weakness_of_pickle(shop, container):
    models = HOOKED.format("self.rule = max") + "    name: str = ''\n    def __hash__(self): return hash(self.name)"
    item = restarted(shop(models, f"self.item = Item('ann'); self.item.team = {container}")).machines[0].item

    assert item in item.team
    with pytest.raises(SnapshotError, match="a key refers back"):
        restarted(shop(models, f"self.item = Item('ann'); self.item.team = {container}; self.item.rule = min"))


@pytest.mark.parametrize("other", ["None", "Plain()"])
@pytest.mark.parametrize("change", ["rule = max", "_queue = Table(a=1)"])
def test_data_beside_an_unpicklable_helper_fails_the_snapshot(shop, change, other):
    models = HOOKED.format("self.key = lambda: 1; self.rule = min; self._queue = None")
    with pytest.raises(SnapshotError, match="define it with `def`"):
        restarted(shop(models, f"self.item = Item(); self.item.{change}; self.other = {other}"))


@pytest.mark.parametrize("helper", ["max", "hmac.new(b'k', digestmod='md5')"])
def test_hook_that_registers_its_record_runs_only_in_a_real_restore(shop, helper):
    cluster = Members(cls := shop("ALL = {}\n" + HOOKED.format(f"self.helper = {helper}; ALL[0] = self")))
    cluster.call(cls.fill())
    cluster.members[0].snapshot()
    assert sys.modules["stock"].ALL[0] is cluster.machines[0].item

    cluster.restart(0)
    assert sys.modules["stock"].ALL[0] is cluster.machines[0].item


@pytest.mark.parametrize(
    ("state", "value", "is_kept"),
    [
        ("{k: v for k, v in vars(self).items() if k != 'own'}", "lambda: 1", False),
        ("{k: v for k, v in vars(self).items() if k != 'own'}", "[self]", True),
        ("{'a': 1}", "5", True),
    ],
)
def test_getstate_of_a_base_class_omits_only_what_cannot_be_pickled(shop, state, value, is_kept):
    subclass = f"class Item(Base):\n    def __init__(self): self.own = {value}"
    cls = shop(f"class Base:\n    def __getstate__(self): return {state}", hidden=subclass)

    assert hasattr(restarted(cls).machines[0].item, "own") == is_kept


MODELS = """
class Status(enum.Enum):
    NEW = enum.auto()
    PAID = enum.auto()
class Right(enum.Flag):
    READ = enum.auto()
class Spot(typing.NamedTuple):
    row: int = 0
@dataclass
class Line:
    cents: float = 0
    tags: list = None
    status: Status = Status.NEW
class Item:
    def __init__(self):
        self.parts = [Line(7.5, []), Status.PAID, Right.READ, Spot(3)]
"""
HIDDEN = "del Status, Right, Spot, Line"


@pytest.mark.parametrize(
    ("old", "new", "advice"),
    [
        ("    PAID =", "    LOST = enum.auto()\n    PAID =", "PAID = 2"),
        ("PAID", "SETTLED", "PAID = 2"),
        ("    READ =", "    WRITE = enum.auto()\n    READ =", "READ = 1"),
        ("cents", "amount", "__renamed__"),
        ("row", "seat", "lost the field 'row'"),
        ("float", "decimal.Decimal", r"float \| Decimal"),
        ("= None", "= None; id: uuid.UUID = field(default_factory=uuid.uuid4)", "constant default"),
        ("Spot(3)]", "Spot(3)]; self.notes = []\n    notes = []", "if that value is immutable"),
        ("    def __init__(self):\n        self.parts", "    all = ()\n    def __init__(self): self.all", "'parts'"),
    ],
)
def test_edit_of_a_class_that_only_a_pickle_reaches_refuses_only_a_start(shop, monkeypatch, caplog, old, new, advice):
    cluster = restarted(shop(MODELS, hidden=HIDDEN))
    edited = shop(MODELS.replace(old, new), hidden=HIDDEN)
    (follower := cluster.members[0]).start(edited)  # as when it installs the leader's snapshot
    assert "may misread data" in caplog.text
    assert edit_check_of(follower.executor.machines).may_affect_data({})

    with pytest.raises(EditedClassError, match=advice):
        cluster.restart(0, edited)

    monkeypatch.setenv("COPYCAT_ACCEPT_EDITS", "1")
    cluster.restart(0, edited)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("class Right", "    LOST = enum.auto()\nclass Right"),
        ("cents: float = 0", "amount: float = 0; __renamed__ = {'cents': 'amount'}"),
        ("tags: list = None", "note: str = ''; __renamed__ = {'tags': None}"),
        ("float", "float | decimal.Decimal"),
        ("float", "typing.Any"),
        ("float", "float | list[float]"),
        ("status: Status", "status: typing.Any"),
        ("= None", "= None; note: str = ''"),
    ],
)
def test_allowed_edit_of_such_a_class_is_read_in_both_directions(shop, old, new):
    cluster = restarted(shop(MODELS, hidden=HIDDEN))
    cluster.restart(0, shop(MODELS.replace(old, new), hidden=HIDDEN))
    cluster.members[0].snapshot()
    cluster.restart(0, shop(MODELS, hidden=HIDDEN))

    assert cluster.machines[0].item.parts[0].cents == 7.5


def test_new_attribute_of_an_installed_class_refuses_only_a_start(shop, site_packages):
    cluster = restarted(shop(MODELS, folder=site_packages("old")))
    edited = shop(MODELS.replace("Spot(3)]", "Spot(3)]; self.note = ''"), folder=site_packages("new"))
    cluster.members[0].start(edited)

    with pytest.raises(EditedClassError, match="lack the attribute 'note'"):
        cluster.restart(0, edited)


def test_digests_omit_other_installed_packages_as_in_release_0_13(shop, site_packages):
    first, second = (_digests(shop(f"def fee(): return {n}", "fee()", folder=site_packages(n)), (), ()) for n in "12")

    assert first == second


def test_edit_of_an_enum_beside_the_fields_of_a_pickled_record_is_refused(shop):
    models = MODELS + HOOKED.format("self.box = Plain(); self.status = Status.PAID")
    cluster = restarted(shop(models))
    with pytest.raises(CopycatError, match="PAID = 2"):
        cluster.restart(0, shop(models.replace("    PAID =", "    LOST = enum.auto()\n    PAID =")))


@pytest.mark.parametrize("home", ["my-packages/checkout", "site-packages", "target"])
@pytest.mark.parametrize("libraries", ["site-packages", "target"])
def test_own_code_is_told_from_libraries_wherever_both_are_installed(load, tmp_path, home, libraries):
    machine = load("store.machines", "class Shop: ...", home).Shop
    for name, folder in ("store.models", home), ("stock", home), ("tiny.stats", libraries):
        load(name, folder=folder)
    records = {f"{libraries}/tiny": "tiny/stats.py,,\n", f"{home}/store": "store/models.py,,\nstock.py,,\n"}
    for name, text in records.items():
        if "checkout" not in name:
            (tmp_path / f"{name}-1.dist-info").mkdir()
            (tmp_path / f"{name}-1.dist-info/RECORD").write_text(text)

    modules = "store.models", "stock", "tiny.stats", "json", "copycat.io"
    assert [each for each in modules if is_users_module(each, machine)] == ["store.models", "stock"]


@pytest.mark.parametrize(("length", "is_followed"), [(50, True), (150, False)])
def test_search_for_digests_stays_near_if_it_reaches_too_much_code(shop, length, is_followed):
    models = "".join(f"def step{each}(): return 1 + step{each + 1}()\n" for each in range(length))
    first = _digests(shop(models, "step0()"), (), ())

    assert first != _digests(shop(models, "step0() + 1"), (), ())
    assert (first != _digests(shop(models.replace("1 +", "2 +"), "step0()"), (), ())) == is_followed
    assert (first.version > 0) == is_followed


def test_timer_reports_what_its_argument_loses(shop, caplog):
    fill = "self.executor.schedule(5, self.ship, Item())"
    restarted(shop(HOOKED.format("self.box = Plain()"), fill, more="def ship(self, item: Item): ..."))

    assert "pass an id instead: Item.box is reset" in caplog.text


@pytest.mark.parametrize("level", [Level.PLAIN_RESULTS, Level.STATE_REPAIRS])
@pytest.mark.parametrize(("result", "advice"), [("Status.PAID", "remove the return"), ("Frame()", "plain values")])
def test_advice_for_the_result_of_a_command_changes_only_with_the_level(shop, level, result, advice):
    cls = shop(MODELS + "class Frame:\n    def __iter__(self): ...", read=result)
    with pytest.raises(CopycatError) as caught:
        Members(cls, level=level).call(cls.read())

    assert (advice in str(caught.value)) == (level is Level.STATE_REPAIRS)


@pytest.mark.parametrize(("present", "former"), [("1", ""), ("", "1"), ("1", "0")])
def test_either_variable_allows_a_lossy_snapshot_and_the_present_name_wins(shop, monkeypatch, present, former):
    cls = shop(HOOKED.format("self.rule = min"), "self.item = Item(); self.item.rule = lambda: 1")
    monkeypatch.setenv("COPYCAT_LOSSY_SNAPSHOTS", present)
    monkeypatch.setenv("COPYCAT_ACCEPT_LOSS", former)
    assert restarted(cls).machines[0].item.rule is min

    monkeypatch.setenv("COPYCAT_LOSSY_SNAPSHOTS", "0")
    with pytest.raises(SnapshotError, match="COPYCAT_LOSSY_SNAPSHOTS=1"):
        restarted(cls)
