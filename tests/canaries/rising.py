"""Mistakes in how levels rise, by which members come to differ while a cluster is upgraded, or halt."""

from tests.canaries.canary import Canary

NOT_WANTED = "a level rises when every member wants it"

RISING = (
    Canary(
        name="A leader takes levels for raised as soon as it has asked for them",
        module="copycat.raft.server.leader_tasks",
        before="self._proposed_levels += rising",
        after="in_force.update(rising)",
        danger="it applies what was on its way by other rules than the others",
        judges=("6", "28", "30"),
    ),
    Canary(
        name="A member that begins with a snapshot begins at the first levels",
        module="copycat.raft.machine.snapshot",
        before="context.levels = dict(levels)",
        after="pass",
        danger="after a restart it computes something else, or cannot start at all",
        judges=("6", "28", "30", "the snapshot holds a state machine", "the snapshot holds a record"),
    ),
    Canary(
        name="Members without a vote are not asked whether levels may rise",
        module="copycat.raft.server.identity",
        before="others = [self.announced_levels.get(name) for name in self.ids if name != self.member.id]",
        after="others = [self.announced_levels.get(each.id) for each in self.voters if each.id != self.member.id]",
        danger="those that are yet to be upgraded halt",
        judges=(NOT_WANTED,),
    ),
    Canary(
        name="A member applies a command class that the log does not list",
        module="copycat.raft.machine.handlers",
        before="if listed is None or context.level < CHECKED_COMMANDS_LEVEL:",
        after="if listed is None or operation_id not in listed:",
        danger="an acknowledged call is lost in a deployment, or a refused call is applied",
        judges=("6", "10", "28", "30"),
        simulation="commands",
    ),
    Canary(
        name="An orderly restart forgets the wait for a level",
        module="copycat.raft.server.storage.directory",
        before="self.stored_level_wait = metadata.level_wait or None",
        after="pass",
        danger="no version begins while a web server keeps replacing its workers",
        judges=("34",),
        simulation="recycling",
    ),
    Canary(
        name="A crash resets the wait for a level only on the crashed member",
        module="copycat.raft.server.cluster.level_wait",
        before="self._sum_ms = min(self._sum_ms, peer_ms)",
        after="pass",
        danger="a release that keeps crashing loses its rollback",
        judges=("a level rose although members kept crashing",),
        simulation="recycling",
    ),
)
