"""Mistakes that let a block write after it has lost its lock."""

from tests.canaries.canary import Canary

FENCES = (
    Canary(
        name="The block of a lock has no fence",
        module="copycat.coordination.scope",
        before="enter_block(grant)",
        after="",
        danger="a holder that has stalled overwrites the updates of later holders",
        judges=("39",),
        simulation="fences",
    ),
    Canary(
        name="A fenced write is not checked when it is submitted",
        module="copycat.util.fences",
        before="raise fence.refuse(what)",
        after="pass",
        danger="a holder that already has a new session writes its stale value",
        judges=("39",),
        simulation="fences",
    ),
    Canary(
        name="A refused write moves to the next session",
        module="copycat.raft.client.submitter",
        before="self._session.withdraw_unsent_commands(refused.__contains__)",
        after="",
        danger="a stale write is applied, although its caller was told that it was not",
        judges=("39",),
        simulation="fences",
    ),
)
