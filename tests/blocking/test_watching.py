"""Tests of watches and mirrors through the blocking API."""

import os
import threading
from typing import Any

import pytest

from copycat import blocking
from copycat.blocking import DistributedMap, MapMirror
from copycat.errors import ClosedError, ForkedError, QueryTimeoutError


def test_map_watch_yields_every_change_after_given_version(cc: blocking.Copycat) -> None:
    flags = cc.create("flags", DistributedMap[str, int])
    with flags.mirror():  # keeps changes from now on
        flags.put("a", 1)
        entry = flags.entry("a")
        assert entry is not None
        flags.put("b", 2)
        flags.clear()

        watch = flags.watch(after=entry.version - 1)
        steps = [(watch.version, next(watch)) for _ in range(3)]

    seen = [[(change.key, change.old, change.new) for change in step] for _, step in steps]
    assert seen == [[("a", None, 1)], [("b", None, 2)], [("a", 1, None), ("b", 2, None)]]
    assert watch.version == steps[1][1][0].version  # the last are not dealt with until more is asked for
    watch.close()
    assert list(watch) == []
    assert watch.version >= steps[2][1][0].version


def test_set_watch_yields_changes_made_after_entering_with_block(cc: blocking.Copycat) -> None:
    online = cc.create("online", blocking.DistributedSet[str])
    with online.watch() as changes:
        online.add("ann")
        assert list(online.members()) == ["ann"]
        online.remove("ann")
        steps = [next(changes), next(changes)]
    assert [[(change.member, change.is_added) for change in step] for step in steps] == [
        [("ann", True)],
        [("ann", False)],
    ]
    assert list(changes) == []


def test_map_mirror_stays_current_and_is_readable_from_any_thread(cc: blocking.Copycat) -> None:
    flags = cc.create("flags", DistributedMap[str, int])
    flags.put("new", 1)
    told: list[Any] = []
    threads_seen: list[Any] = []
    with flags.mirror(on_change=told.append) as local:
        flags.put("old", 2)
        local.reached()
        reader = threading.Thread(target=lambda: threads_seen.append((dict(local), list(local.values()), len(local))))
        reader.start()
        reader.join()
        assert threads_seen == [({"new": 1, "old": 2}, [1, 2], 2)]

        flags.start.put("third", 3)
        local.wait_for(lambda flags: len(flags) == 3)
        with pytest.raises(QueryTimeoutError):
            local.wait_for(lambda flags: not flags, timeout=0.01)
        cc._bridge.callbacks.drain()
        assert [[change.key for change in changes] for changes in told] == [["old"], ["third"]]
        assert local.version == told[-1][0].version
    with pytest.raises(ClosedError):
        len(local)


def test_map_mirror_raises_after_fork_or_close(cc: blocking.Copycat) -> None:
    local: MapMirror[str, int]
    with cc.create("flags", DistributedMap[str, int]).mirror() as local:
        cc._bridge._process_id = os.getpid() + 1  # as it is in a child
        with pytest.raises(ForkedError, match="create a new one in this process"):
            local.get("a")
        cc._bridge._process_id = os.getpid()
        cc.close()
        with pytest.raises(ClosedError):
            local.get("a")


@pytest.mark.long
def test_closing_shared_iterator_stops_all_consuming_threads(cc: blocking.Copycat) -> None:
    flags, news = cc.create("flags", DistributedMap[str, int]), cc.create("news", blocking.DistributedTopic[int])
    heard: list[Any] = []

    def follow(items: Any) -> None:
        heard.extend(items)

    messages = news.messages()
    with flags.watch() as changes:
        threads = [threading.Thread(target=follow, args=[each]) for each in (changes, changes, messages, messages)]
        for thread in threads:
            thread.start()
        for number in range(10):
            flags.put("a", number)
    while not news.publish(7):
        pass  # no thread listens yet
    messages.close()  # type: ignore[attr-defined]  # an Iterator that can be closed
    for thread in threads:
        thread.join(10)
        assert not thread.is_alive()
