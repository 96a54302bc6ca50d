"""A state machine that uses attrs or pydantic objects behaves as in 0.9.0 until the feature level allows them."""

from typing import Any

import attrs
import pytest
from pydantic import BaseModel
from tools.release.released import HERE, Release, released

from copycat.io.serializer import decode_value, encode_value
from copycat.raft.protocol.entries import ItemKind, pack_item, pack_types
from copycat.raft.protocol.levels import CORE_LEVEL_NAME, Level
from copycat.raft.protocol.wire import decode_results
from tests.resource import large_results

TAKE, RETURN, PUBLISH, SCHEDULE = range(1, 5)


class Order(BaseModel):
    id: int


@attrs.frozen
class Account:
    id: int


def start(release: Release, cls: Any, is_single: bool, monkeypatch: pytest.MonkeyPatch) -> large_results.Member:
    """Return a member at the newest level of 0.9.0, whose state machine counts the commands that got past a model."""
    resource = release.module("resource")

    class Shop(resource.StateMachine, name="test.amplifier"):  # type: ignore[name-defined,call-arg,misc]
        count: int = 0

        @resource.command(id=TAKE)  # type: ignore[untyped-decorator]  # of a module that is loaded by name
        def take(self, value: cls) -> None:
            self.count += value.id

        @resource.command(id=RETURN)  # type: ignore[untyped-decorator]
        def give(self, value: dict[str, int]) -> cls:
            return cls(**value)

        @resource.command(id=PUBLISH)  # type: ignore[untyped-decorator]
        def publish(self, value: dict[str, int]) -> None:
            self.executor.encode_as(cls(**value), cls)
            self.count += 1

        @resource.command(id=SCHEDULE)  # type: ignore[untyped-decorator]
        def schedule(self, value: dict[str, int]) -> None:
            self.executor.schedule(1000, self.ring, cls(**value))
            self.count += 1

        def ring(self, value: Any) -> None: ...

    monkeypatch.setattr(large_results, "amplifier", lambda _: Shop)
    return large_results.Member(release, Level.METRICS_RIGHT, is_single=is_single)


def call(member: large_results.Member, operation_id: int) -> Any:
    """Return the result of a command, or the class name of its error."""
    (outcome,) = member.run([member.amplifier, 0, operation_id, encode_value(({"id": 1},))])
    (result,) = decode_results(outcome.data)
    return decode_value(result) if isinstance(result, bytes) else getattr(result, "kind", result)


@pytest.mark.long
@pytest.mark.parametrize("is_single", [False, True])
@pytest.mark.parametrize(("cls", "taken"), [(Order, "DecodeError"), (Account, None)])
def test_models_in_a_state_machine_wait_for_the_feature_level(
    cls: type, taken: str | None, is_single: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = (start(each, cls, is_single, monkeypatch) for each in (released("8ba5934e"), HERE))
    commands = (TAKE, RETURN, PUBLISH, SCHEDULE)

    for member in (old, new):
        assert [call(member, each) for each in commands] == [taken, *["SerializationError"] * 3]
    assert new.hashes() == old.hashes()

    new.apply(pack_item(ItemKind.LEVEL, 0, 0, 0, 1, pack_types([(CORE_LEVEL_NAME, int(Level.MODELS_IN_MACHINES))])))
    assert [call(new, each) for each in commands] == [None, {"id": 1}, None, None]
