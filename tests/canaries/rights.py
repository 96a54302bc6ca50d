"""Mistakes in what users may do, by which somebody does what was forbidden."""

from tests.canaries.canary import Canary

RIGHTS = (
    Canary(
        name="Sessions keep the rights that were taken from their user",
        module="copycat.raft.machine.access",
        before="""
            if self.mode == Mode.ON:
                self._evict_sessions(lambda owner: owner.name == name)
            self.refresh_session_rights()
        """,
        after="""
            if self.mode == Mode.ON:
                self._evict_sessions(lambda owner: owner.name == name)
        """,
        danger="who was locked out goes on writing until its session ends",
        judges=("6", "37"),
    ),
    Canary(
        name="Users and their rights are missing from a snapshot",
        module="copycat.raft.machine.executor",
        before="return {**hosts, ACCESS_TARGET_ID: self._access_host} if self.access.is_used else hosts",
        after="return hosts",
        danger="a member that begins with one lets everybody do everything, and differs from the others",
        judges=("6", "27", "28", "30", "37"),
    ),
    Canary(
        name="A listener that may not read any more is not told that it misses something",
        module="copycat.raft.machine.interface",
        before="if receiver.level < Level.PERMISSION_GAP_EVENTS or receiver.id in context.access.evicted_sessions:",
        after="if receiver.level:",
        danger="a copy of the state stays as it was, and looks right",
        judges=("44",),
    ),
    Canary(
        name="Any right is enough to take backups",
        module="copycat.raft.machine.access",
        before="if act == AdminCommand.BACKUP and self._has_cluster_right(caller, Right.BACKUP):",
        after="if act == AdminCommand.BACKUP and caller.name in self.grants:",
        danger="a team reads what belongs to all others",
        judges=("37",),
    ),
    Canary(
        name="What is on its way into the state does not count against a quota",
        module="copycat.raft.server.requests.usage",
        before="self._uncounted_amount += amount",
        after="",
        danger="a team that calls quickly gets more than its quota",
        judges=("43",),
    ),
    Canary(
        name="A new leader does not know the quotas that a snapshot holds",
        module="copycat.raft.machine.access",
        before="self.quotas = {team: Quota(*numbers) for team, numbers in later[0].items()} if later else {}",
        after="self.quotas = {}",
        danger="after some restarts a team may take what it likes",
        judges=("6", "27", "28", "30", "43"),
    ),
)
