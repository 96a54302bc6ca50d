"""Two releases of a type, and edits by the release that lacks a field."""

import copy
import dataclasses

import attrs
import msgspec
import pydantic

from copycat.collections import DistributedMap
from copycat.testing import Replicas, connect

KINDS = {
    "dataclass": lambda fields: dataclasses.make_dataclass("Member", fields),
    "Struct": lambda fields: msgspec.defstruct("Member", fields),
    "array": lambda fields: msgspec.defstruct("Member", fields, array_like=True, tag=True),
    "attrs": lambda fields: attrs.make_class("Member", {n: attrs.field(type=t, default=d) for n, t, d in fields}),
    "pydantic": lambda fields: pydantic.create_model("Member", **{n: (t, d) for n, t, d in fields}),
}
SHAPES = {  # the last row is for newcomers
    "name": {"name": ["ann", "bob", "cyd", "eve"], "points": [3, 4, 5, 5]},
    "name last": {"points": [1000, 1001, 1002, 1002], "team": ["red"] * 4, "name": ["ann", "bob", "cyd", "eve"]},
    "id": {"id": [1, 2, 3, 4], "points": [3, 4, 5, 5]},
    "equal names": {"name": ["ann", "ann", "ann", "eve"], "points": [3, 30, 300, 3]},
    "small labels": {"user_id": [1, 2, 3, 4], "points": [3, 4, 5, 5]},
    "equal letters": {"grade": ["a", "a", "a", "b"], "points": [3, 4, 5, 5]},
    "numbers": {"points": [3, 4, 5, 50]},
}


def changed(item, **fields):
    if isinstance(item, pydantic.BaseModel):
        return item.model_copy(update=fields)
    if isinstance(item, msgspec.Struct):
        return msgspec.structs.replace(item, **fields)
    return (attrs.evolve if attrs.has(type(item)) else dataclasses.replace)(item, **fields)


def score_in_place(team, _):
    for number, each in enumerate(team):
        each.points += number + 1
    return team


IN_PLACE = {
    "score": score_in_place,
    "sort": lambda team, _: team.sort(key=lambda each: -each.points) or team,
    "remove first": lambda team, _: team[1:],
    "replace last": lambda team, new: [*team[:-1], new()],
    "insert": lambda team, new: [new(), *team],
}
EDITS = IN_PLACE | {
    "copy all": lambda team, _: [changed(each, points=each.points + 1) for each in team],
    "copy last": lambda team, _: [*team[:-1], changed(team[-1], points=77)],
    "deepcopy": lambda team, _: copy.deepcopy(team),
}


async def releases(kind="dataclass", shape="name", holder=lambda cls: list[cls]):
    fields = [(name, type(column[0]), column[-1]) for name, column in SHAPES[shape].items()]
    classes = KINDS[kind](fields), KINDS[kind]([*fields, ("role", str, "")])
    cc = await connect(Replicas(DistributedMap))
    team = [classes[1](**{n: each[i] for n, each in SHAPES[shape].items()}, role=f"role {i}") for i in range(3)]
    return cc, team, *classes, *[await cc.create("teams", DistributedMap[int, holder(cls)]) for cls in classes]
