"""Tests that the calls in `coming-from` do what the calls do that they replace.

Each test takes its calls from the page. Redis, etcd, APScheduler and `shelve` run beside them. For kazoo, Curator and
Hazelcast, the expected results are those of their documentation.
"""

import ast
import asyncio
import inspect
import re
import shelve
import subprocess
from contextlib import closing, suppress
from datetime import UTC, timedelta
from functools import partial, wraps
from textwrap import indent

import pytest

import copycat
from copycat import PersistenceMode, blocking, errors
from copycat.atomic import DistributedCounter
from copycat.collections import DistributedCache, DistributedMap, DistributedSet
from copycat.coordination import (
    DistributedGroup,
    DistributedLeaderElection,
    DistributedLock,
    DistributedLocks,
    DistributedQueue,
    DistributedReadWriteLock,
    DistributedSemaphore,
    DistributedTopic,
)
from copycat.etcd.messages import PutRequest, RangeRequest
from copycat.testing import simulate
from tests.etcd.peer import Etcd
from tests.fragments.hosts import running_hosts
from tests.fragments.inventory import FRAGMENTS
from tests.fragments.translations import code_for, offered_for
from tests.support.redis_server import running_redis
from tests.support.waiting import block_until

pytestmark = pytest.mark.long

SESSION_SECONDS = 5
RESOURCES = {
    **dict.fromkeys(("users", "hits"), DistributedMap[str, int]),
    **dict.fromkeys(("invoices", "lock"), DistributedLock),
    "orders": DistributedLocks[int],
    "shards": DistributedLocks[str],
    "rules": DistributedReadWriteLock,
    "gpus": DistributedSemaphore,
    "election": DistributedLeaderElection,
    "pages": DistributedCache[str, bytes],
    "visits": DistributedCounter,
    "online": DistributedSet[str],
    "jobs": DistributedQueue[str],
    "news": DistributedTopic[str],
    "workers": DistributedGroup[str],
}


class Reader:
    """A client that runs the page's code, and creates the resources that the code names."""

    def __init__(self, cluster, name, cc):
        self.cluster = cluster
        self.name = name
        self.cc = cc
        self.names = {"cc": cc, "PersistenceMode": PersistenceMode, "timedelta": timedelta}

    async def resource(self, name):
        if name not in self.names:
            self.names[name] = await self.cc.create(name, RESOURCES[name])
        return self.names[name]

    async def call(self, code, **names):
        """Return the result of an expression, which is awaited if it can be."""
        result = await self._evaluate(code, names, "eval")
        is_scope = hasattr(result, "__aenter__")
        return await result if inspect.isawaitable(result) and not is_scope else result

    async def block(self, code, body, **names):
        """Run `body` in the block that `code` begins. A reader takes code without `with` to be a plain statement."""
        source = f"async {code}:\n{indent(body, '    ')}" if code.startswith("with ") else f"{code}\n{body}"
        await self._evaluate(source, names, "exec")

    async def _evaluate(self, source, names, mode):
        for name in RESOURCES.keys() & re.findall(r"\w+", source):
            await self.resource(name)
        code = compile(source, "<coming-from>", mode, flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
        result = eval(code, {"asyncio": asyncio, **self.names, **names})
        return await result if code.co_flags & inspect.CO_COROUTINE else result

    def start(self, work):
        return self.cluster.run_on(self.name, work)

    async def lose_session(self):
        heal = self.cluster.partition([self.name], list(self.cluster.nodes))
        await asyncio.sleep(2 * SESSION_SECONDS)
        heal()
        await asyncio.sleep(SESSION_SECONDS)


def simulated(test, members=1):
    """Run a coroutine function with the readers `one` and `other` of a simulated cluster, and with its fixtures."""

    @wraps(test)
    def run(**fixtures):
        async def scenario(cluster):
            clients = {name: await cluster.client(name, session_timeout=SESSION_SECONDS) for name in ("one", "other")}
            async with asyncio.timeout(10_000):
                await test(*(Reader(cluster, name, cc) for name, cc in clients.items()), **fixtures)

        simulate(scenario, members)

    del run.__wrapped__
    run.__signature__ = inspect.Signature(list(inspect.signature(test).parameters.values())[2:])
    return run


simulated_on_three = partial(simulated, members=3)


@pytest.fixture(scope="module")
def redis_server(tmp_path_factory):
    with running_redis(tmp_path_factory.mktemp("redis")) as server:
        yield server


@pytest.fixture
def r(redis_server):
    with pytest.importorskip("redis").Redis.from_url(redis_server.url(), decode_responses=True) as client:
        client.flushall()
        yield client


@pytest.fixture(scope="module")
def etcd(tmp_path_factory):
    with closing(Etcd(tmp_path_factory.mktemp("etcd"))) as server:
        server.wait()
        yield server


def on_ann(code):
    """Complete a call of a map whose receiver and first arguments the page leaves out."""
    if code.isidentifier():
        code += "(…)"
    elif "(" not in code.partition("=")[0]:
        code = f"put(…, {code})"
    return "users." + code.removeprefix("users.").replace("…", '"ann", 41')


# -- locks -------------------------------------------------------------------------------------------------------------

HOLD = "blocking_timeout"


async def start_holding(reader, body="await asyncio.Event().wait()", mention=HOLD, **names):
    task = reader.start(reader.block(code_for(mention, "hold("), body, **names))
    await asyncio.sleep(1)
    return task


@simulated
async def test_lock_of_a_killed_holder_becomes_free(one, other):
    await start_holding(one)
    one.cluster.crash(one.name)
    await asyncio.sleep(SESSION_SECONDS + 1)

    assert not await other.call("invoices.locked()")


@simulated_on_three
async def test_holder_keeps_its_lock_without_extending_it(one, other):
    seen = []
    await start_holding(one, f"await asyncio.sleep(20); seen.append({code_for('owned')})", seen=seen)
    one.cluster.crash(one.cluster.leader())
    await asyncio.sleep(15)
    assert await other.call("invoices.locked()")
    await asyncio.sleep(5)

    assert seen == [True]


@simulated
async def test_holder_that_loses_its_lock_is_told_and_cannot_write(one, other):
    holding = await start_holding(one, "await asyncio.sleep(60); await users.put('ann', 41)")
    await one.lose_session()

    with pytest.raises(getattr(errors, code_for("LockNotOwnedError"))):
        await holding
    assert await other.call("users.get('ann')") is None


@simulated
async def test_waiters_get_the_lock_in_order_with_growing_tokens(one, other):
    turns, tasks = [], []
    for number, reader in enumerate([one, other, one, other]):
        body = f"turns.append(({number}, held.token)); await asyncio.sleep(1.5)"
        tasks.append(await start_holding(reader, body, turns=turns))
    await asyncio.gather(*tasks)

    numbers, tokens = zip(*turns, strict=True)
    assert (numbers, list(tokens)) == ((0, 1, 2, 3), sorted(set(tokens)))


@simulated
async def test_lock_is_not_reentrant(one, other, r):
    with r.lock("invoices") as lock:
        assert not lock.acquire(blocking=False)
    with pytest.raises(errors.UsageError):
        await one.block(code_for(HOLD, "hold("), "async with invoices: pass")


@pytest.mark.parametrize(("mention", "seconds"), [(HOLD, 5), ("acquire(10)", 10)])
@simulated
async def test_timeout_of_a_held_lock_raises(one, other, mention, seconds):
    holding = await start_holding(one, mention=mention)
    start = one.cluster.now

    with pytest.raises(getattr(errors, code_for("filelock `Timeout`"))):
        await other.block(code_for(mention, "hold("), "pass")

    assert one.cluster.now - start == pytest.approx(seconds, abs=1)
    holding.cancel()


@simulated
async def test_calls_of_a_lock_answer_as_in_redis(one, other, r):
    locks = {one: r.lock("invoices"), other: r.lock("invoices")}
    acquire = "acquire(blocking=False)"
    steps = [(one, acquire), (other, acquire), (other, "locked()"), (one, "release()"), (other, "locked()")]

    for reader, call in [*steps, (other, acquire)]:
        assert await reader.call(f"lock.{call}") == eval(f"lock.{call}", {"lock": locks[reader]}), call


@pytest.mark.parametrize(
    ("mention", "word", "ids", "expected"),
    [
        ("a lock for each key", "hold(", [7] * 6, 1),
        ("a lock for each key", "hold(", [7, 7, 8, 8, 9, 9], 3),
        ("RWMutex", "read", range(6), 6),
        ("RWMutex", "write", range(6), 1),
        ("get_semaphore", "hold(", range(6), 4),
        ("LeaderLatch", "lead", range(6), 1),
    ],
)
@simulated
async def test_block_admits_as_many_as_there(one, other, mention, word, ids, expected):
    inside, counts = [], []
    body = "inside.append(id); await asyncio.sleep(1); counts.append(len(inside)); inside.pop()"

    await asyncio.gather(
        *(
            reader.block(code_for(mention, word), body, id=id_, inside=inside, counts=counts)
            for reader, id_ in zip([one, other] * 3, ids, strict=True)
        )
    )

    assert max(counts) == expected


@simulated
async def test_elected_function_runs_once_unless_it_loses_its_leadership(one, other):
    runs = []

    async def start_candidate(reader):
        async def function():
            runs.append(reader.name)
            await asyncio.sleep(8)

        task = reader.start(reader.call(code_for("Election.run"), function=function))
        await asyncio.sleep(1)
        return task

    await asyncio.gather(await start_candidate(one), await start_candidate(other), one.lose_session())

    assert runs == ["one", "other", "one"]
    assert "repeats the function after a loss" in offered_for("Election.run")


@simulated
async def test_missed_runs_are_coalesced_as_in_apscheduler(one, other):
    scheduler = pytest.importorskip("apscheduler.schedulers.asyncio").AsyncIOScheduler(timezone=UTC)
    scheduler.start(paused=True)
    assert scheduler.add_job(print, "interval", seconds=60).coalesce
    scheduler.shutdown()
    runs = []

    async def function():
        runs.append(one.cluster.now)

    await one.call(code_for("APScheduler"), path="job", function=function)
    await asyncio.sleep(61)
    await one.cc.close()
    await asyncio.sleep(180)
    runs.clear()
    await other.call(code_for("APScheduler"), path="job", function=function)
    await asyncio.sleep(5)

    assert 1 <= len(runs) <= 2  # a scheduled time may fall into these seconds


# -- keys --------------------------------------------------------------------------------------------------------------

WRITES = {
    "r.set('ann', 41)": lambda: code_for("r.delete", "put"),
    "r.delete('ann')": lambda: code_for("r.delete", "remove"),
    "r.set('ann', 41, ex=60)": lambda: on_ann(code_for("ex=60")),
    "r.set('ann', 41, ex=timedelta(hours=1))": lambda: on_ann(code_for("timedelta")),
    "r.set('ann', 41, nx=True)": lambda: on_ann(code_for("SETNX")),
    "r.set('ann', 41, keepttl=True)": lambda: on_ann(code_for("keepttl")),
    "r.expire('ann', 60)": lambda: on_ann(code_for("r.expire")),
}


@pytest.mark.nightly_after(3)
@pytest.mark.parametrize("write", WRITES)
@simulated
async def test_writes_and_expiries_are_those_of_redis(one, other, r, write):
    """Each write meets a missing key, a permanent key, and a key with 30 seconds left."""
    keys = ("missing", "permanent", "expiring")
    for key, ttl in (("permanent", None), ("expiring", 30)):
        r.set(key, 7, ex=ttl)
        await other.call("users.put(key, 7, ttl=ttl)", key=key, ttl=ttl)
    for key in keys:
        eval(write.replace("ann", key), {"r": r, "timedelta": timedelta})
        await one.call(WRITES[write]().replace("ann", key), key=key)
    stored = {key: (int(r.get(key)), r.ttl(key)) for key in keys if r.exists(key)}
    start = one.cluster.now

    for seconds in (0, 45, 75, *((3590, 3610) if "hours" in write else ())):
        if seconds == 3590:  # an hour passes quickly only while no member runs
            one.cluster.crash(*one.cluster.nodes, one.name, other.name)
            await asyncio.sleep(start + 3580 - one.cluster.now)
            one.cluster.start(*one.cluster.nodes)
            other = Reader(one.cluster, "later", await one.cluster.client("later"))
        await asyncio.sleep(start + seconds - one.cluster.now)
        found = {key: await other.call(code_for("r.delete", ".get").replace("ann", key)) for key in keys}
        expected = {key: value for key, (value, ttl) in stored.items() if ttl < 0 or ttl > seconds}
        assert found == dict.fromkeys(keys) | expected, seconds


@simulated
async def test_remaining_lifetimes_are_those_of_redis(one, other, r):
    for key, ttl in (("permanent", None), ("expiring", 3000)):
        r.set(key, 7, ex=ttl)
        await other.call("users.put(key, 7, ttl=ttl)", key=key, ttl=ttl)

    for key in ("missing", "permanent", "expiring"):
        expected = {-1: None, -2: 0}.get(seconds := r.ttl(key), pytest.approx(seconds, rel=0.1))
        assert await one.call(code_for("r.ttl(key)"), key=key) == expected


@pytest.mark.parametrize("mention", ["kazoo `create`", "ephemeral=True"])
@simulated
async def test_only_one_client_creates_a_node(one, other, mention):
    code = on_ann(code_for(mention))

    assert [await one.call(code), await other.call(code.replace("41", "42"))] == [True, False]
    assert await other.call("users.get('ann')") == 41


@simulated
async def test_update_creates_no_key_as_in_etcd(one, other, etcd):
    assert etcd.ask(PutRequest(b"ann", b"42", ignore_lease=True))[1] == "etcdserver: key not found"

    assert await one.call(on_ann(code_for("ignore_lease"))) is None
    assert await other.call("users.get('ann')") is None


def versioned_update():
    return code_for("ModRevision").replace("…", "version").replace("entry.version", "version")


@pytest.mark.parametrize("update", [lambda: on_ann(code_for("ignore_lease")), versioned_update], ids=["set", "version"])
@simulated
async def test_update_keeps_a_node_ephemeral(one, other, update):
    await one.call("users.insert('ann', 7, mode=PersistenceMode.EPHEMERAL)")
    entry = await other.call("users.entry('ann')")
    await other.call(update(), key="ann", value=42, version=entry.version)
    assert await other.call("users.get('ann')") != 7

    await one.cc.close()

    assert await other.call("users.get('ann')") is None


@simulated
async def test_one_of_two_updates_of_a_version_succeeds(one, other):
    await one.call("users.put('ann', 7)")
    names = {"key": "ann", "version": (await one.call("users.entry('ann')")).version}

    assert [await reader.call(versioned_update(), value=7, **names) for reader in (one, other)] == [True, False]


@pytest.mark.parametrize(("mention", "expected"), [("ephemeral=True", None), ("PersistentNode", 41)])
@simulated
async def test_only_a_persistent_node_returns_after_a_lost_session(one, other, mention, expected):
    await one.call(on_ann(code_for(mention)))
    await one.lose_session()
    assert await other.call("users.get('ann')") == expected

    await one.cc.close()

    assert await other.call("users.get('ann')") is None


def test_views_behave_as_a_shelf_and_a_set(tmp_path):
    def use(mapping, members):
        mapping["ann"] = [1]
        mapping["ann"].append(2)
        members.add("ann")
        return dict(mapping), mapping.pop("bob", 0), "ann" in members, len(members)

    with blocking.open() as cc, shelve.open(str(tmp_path / "shelf")) as shelf:
        names = {
            "users": cc.create("users", blocking.DistributedMap),
            "online": cc.create("s", blocking.DistributedSet),
        }
        views = [eval(code_for("shelve", word), names) for word in ("as_dict", "as_set")]

        assert use(*views) == use(shelf, set())
    assert "Values are copies" in offered_for("shelve"), "unlike those of a plain dict"


@simulated
async def test_full_cache_drops_the_oldest_write(one, other):
    put, get = code_for("memcached", ".put"), code_for("memcached", ".get")
    await one.call("pages.set_limit(2500)")
    for key in "abc":
        await one.call(put, key=key, value=bytes(1000))
        await other.call(get, key="a")

    assert [key for key in "abc" if await other.call(get, key=key)] == ["b", "c"]


@simulated
async def test_counts_are_those_of_redis(one, other, r):
    for reader in (one, other):
        assert await reader.call(code_for("r.incr(key)"), key="home") == r.incr("home")
        assert await reader.call(code_for("SharedCount", "add")) == r.incr("visits", 5)
    await asyncio.sleep(90)

    assert r.ttl("home") == -1
    many = await other.call(code_for("r.mget", "get_many").replace("users", "hits"), keys=["home", "none"])
    assert (many, r.mget(["home", "none"])) == ({"home": 2}, ["2", None])
    assert "a dict without the missing keys" in offered_for("r.mget")


@simulated
async def test_ranges_and_watches_are_those_of_etcd(one, other, etcd):
    await (await one.resource("users")).watch().__aenter__()  # the map keeps its changes from now on
    revisions = {}
    for key in ("a", "app/1", "app/2", "apple", "b", "app/3", "c"):
        await one.call("users.put(key, 1)", key=key)
        entry = await one.call("users.entry(key)", key=key)
        revisions[key] = entry.version, etcd.ask(PutRequest(key.encode(), b"1")).revision

    def in_etcd(start, end):
        return [each.key.decode() for each in etcd.ask(RangeRequest(start, end)).kvs]

    assert [key for key, _ in await other.call(code_for("with a prefix"))] == in_etcd(b"app/", b"app0")
    assert [key for key, _ in await other.call(code_for("WithSort"))] == in_etcd(b"a", b"c")[::-1]
    assert await other.call(code_for("a tree of nodes"), prefix="us") == ["users"]
    here, there = revisions["app/2"]
    watch = await other.call(code_for("etcd `Watch`"), revision=here, version=here)
    assert (await anext(aiter(watch)))[0].key == etcd.events(there, there)[0].kv.key.decode()


@simulated
async def test_each_listener_gets_its_kind_of_change(one, other):
    seen = []
    for word in ("add", "update", "remove"):
        listen = code_for("add_entry_listener", word)
        await one.call(f"{listen}(note)", note=lambda change, word=word: seen.append((word, change.old, change.new)))
    for call in ("put('ann', 1)", "put('ann', 2)", "remove('ann')"):
        await other.call(f"users.{call}")
    await asyncio.sleep(1)

    assert seen == [("add", None, 1), ("update", 1, 2), ("remove", 2, None)]


@simulated
async def test_watcher_has_the_first_and_last_state(one, other):
    states, changes = [], []
    await other.call("users.put('ann', 1)")
    body = "states.append(dict(local)); await asyncio.sleep(30); states.append(dict(local))"
    watching = one.start(one.block(code_for("DataWatch"), body, states=states, function=changes.extend))
    await asyncio.sleep(1)
    await asyncio.gather(one.lose_session(), other.call("users.put('ann', 2)"))
    await watching

    assert (states, [change.new for change in changes]) == ([{"ann": 1}, {"ann": 2}], [2])


@simulated
async def test_concurrent_transactions_lose_no_update(one, other):
    async def increment_twice(reader):
        users = await reader.resource("users")

        async def function(t):
            t.use(users).put("ann", (await t.use(users).get("ann") or 0) + 1)

        await reader.call(code_for("NewSTM", "transaction"), function=function)
        await reader.call(code_for("NewSTM", "update"), function=lambda count: count + 1)

    await asyncio.gather(*map(increment_twice, [one, other] * 3))

    assert await one.call("users.get('ann')") == 12


@simulated
async def test_set_answers_as_in_redis(one, other, r):
    for reader in (one, other):
        assert await reader.call(code_for("r.sadd", "contains")) == r.sismember("online", "ann")
        assert await reader.call(code_for("r.sadd", ".add")) == r.sadd("online", "ann")


@simulated
async def test_ranking_is_that_of_redis(one, other, r):
    recipe = FRAGMENTS["recipes#leaderboard/1"].text.partition("await asyncio.gather")[0]
    names = {"cc": one.cc, "copycat": copycat, "DistributedMap": DistributedMap, "DistributedSet": DistributedSet}
    await eval(compile(recipe, "<recipes>", "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), names)
    for name, points in (("ann", 1200), ("cyd", 50), ("bob", 1300), ("ann", 100), ("dan", 900), ("cyd", -70)):
        r.zincrby("scores", points, name)
        await names["score"](name, points)

    ranking = await names["ranking"].members(ordered=True)

    assert [(name, points) for points, name in ranking] == r.zrange("scores", 0, -1, withscores=True)


# -- queues, topics and groups -----------------------------------------------------------------------------------------


@simulated
async def test_list_delivers_as_in_redis(one, other, r):
    pop = code_for("r.blpop", "jobs.")
    waiting = other.start(other.call(pop))
    await asyncio.sleep(60)  # like `blpop`, it waits without a limit
    for item in "abc":
        r.rpush("jobs", item)
        await one.call(code_for("r.rpush", "jobs."), item=item)

    async with asyncio.timeout(1):
        popped = [await waiting, await one.call(pop), await other.call(pop)]

    assert popped == [r.blpop("jobs")[1] for _ in "abc"]
    assert await one.call("jobs.size()") == r.llen("jobs")


@simulated
async def test_locked_item_returns_and_delayed_item_waits(one, other):
    taken, start = [], one.cluster.now
    take = code_for("LockingQueue", "take")
    await one.call(code_for("DistributedDelayQueue", "put"), item="a")
    one.start(one.block(take, "taken.append(job.item); await asyncio.Event().wait()", taken=taken))
    await one.cluster.until(lambda: taken, 90, "the item")
    assert one.cluster.now - start == pytest.approx(60, abs=1)

    one.cluster.crash(one.name)
    await other.block(take, "taken.append(job.item)", taken=taken)

    assert (taken, await other.call("jobs.size()")) == (["a", "a"], 0)


@simulated
async def test_subscriber_gets_what_it_gets_in_redis(one, other, r):
    async def publish(text):
        assert await one.call(code_for("r.publish", "publish"), text=text) == r.publish("news", text)

    await publish("too early")
    with r.pubsub() as pubsub:
        pubsub.subscribe("news")
        there = pubsub.listen()
        assert next(there)["type"] == "subscribe"
        here = await other.call(code_for("r.publish", "messages"))
        await asyncio.sleep(1)
        for text in "ab":
            await publish(text)

        assert [await anext(here) for _ in "ab"] == [next(there)["data"] for _ in "ab"]


@simulated
async def test_shard_has_one_worker_at_a_time(one, other):
    """A worker that is cut off still believes that it owns its shard, so `owner` alone is not enough."""
    inside, workers = set(), set()
    owner, *locks = re.findall(r"`(.+?)`", offered_for("SetPartitioner"))

    async def work(name):
        assert not inside, "the shard has two workers"
        inside.add(name)
        workers.add(name)
        try:
            await asyncio.sleep(2 * SESSION_SECONDS)
        finally:
            inside.remove(name)

    async def take_part(reader, team):
        while True:
            await asyncio.sleep(0.1)
            if await reader.call(owner, team=team) == team.name:
                with suppress(errors.CopycatError):
                    await reader.block(locks[0] if locks else "pass", "await work(name)", work=work, name=reader.name)

    def join(reader):
        code = code_for("GroupMember", "join").replace("w1", reader.name)
        return reader.start(reader.block(code, "await run(reader, team)", run=take_part, reader=reader))

    await one.resource("shards"), await other.resource("shards")
    tasks = [join(one), join(other)]
    await asyncio.sleep(2 * SESSION_SECONDS + 3)
    assert sorted(await one.call("workers.members()")) == ["one", "other"]
    workers.intersection_update(inside)
    await (one if "one" in inside else other).lose_session()

    assert [task.exception() for task in tasks if task.done()] == []
    assert workers == {"one", "other"}
    for task in tasks:
        task.cancel()


# -- clients and commands ----------------------------------------------------------------------------------------------


@simulated
async def test_states_are_those_of_kazoo(one, other):
    states = []
    await one.call(f"{code_for('client.add_listener')}(states.append)", states=states)
    await one.lose_session()
    await one.cc.close()

    assert [state.name for state in states] == ["SUSPENDED", "EXPIRED", "CONNECTED", "CLOSED"]
    assert all(state.name in offered_for("client.add_listener") for state in copycat.ClientState)


@simulated_on_three
async def test_call_is_repeated_and_counts_once(one, other):
    visits = await one.resource("visits")
    calls = []
    for number in range(20):
        calls.append(visits.add())
        await asyncio.sleep(0.001)
        if number == 10:
            one.cluster.crash(one.cluster.leader())

    assert await asyncio.gather(*calls) == list(range(1, 21))


@pytest.mark.posix
@pytest.mark.process
def test_get_in_a_shell_answers_as_redis_cli(tmp_path, r, redis_server):
    def compare():
        there = subprocess.run(["redis-cli", "-u", redis_server.url(), "get", "ann"], capture_output=True, text=True)
        here = hosts.run(code_for("redis-cli get"))
        assert (here.returncode, here.stdout) == (there.returncode, there.stdout)

    with running_hosts(tmp_path, 1) as hosts:
        compare()
        r.set("ann", 41)
        hosts.copycat("put", "users", "ann", "41")
        compare()


@pytest.mark.posix
@pytest.mark.process
@pytest.mark.nightly
def test_stale_read_needs_no_majority(tmp_path):
    with running_hosts(tmp_path) as hosts:
        hosts.copycat("put", "users", "ann", "41")
        hosts.leader()  # all members have the write
        hosts.cluster.kill(["b", "c"])

        assert hosts.run(code_for("-stale")).stdout == "41\n"


@pytest.mark.posix
@pytest.mark.process
@pytest.mark.nightly
def test_scheduled_backup_is_a_service(tmp_path):
    with running_hosts(tmp_path, 1) as hosts:
        command = hosts.start("exec " + code_for("snapshot save").replace("…", "10.0.0.1:5001 backups/"))
        block_until(lambda: any(tmp_path.glob("backups/*.backup")))

        with pytest.raises(subprocess.TimeoutExpired):
            command.wait(2)
    assert "as a service" in offered_for("snapshot save")
