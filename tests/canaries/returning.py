"""Mistakes about members that return, links that were slow, and hours in which nothing happens.

Each needs several things in one order, so a directed schedule looks for it.
"""

from tests.canaries.canary import Canary

TIME_IS_KEPT_IN_MEMORY = Canary(
    name="The time is written only when a timer is due",
    module="copycat.raft.server.leader_tasks",
    before="return min(due, log_time + max(TICK_INTERVAL_MS_MIN, (due - log_time) // TICK_INTERVAL_DIVISOR))",
    after="return due",
    danger="after a rolling restart, timers wait again for the time in which nothing was written",
    judges=("24",),
    simulation="idle",
)

RETURNING = (
    Canary(
        name="What a member says counts, though it was put back",
        module="copycat.raft.core.leader",
        before="rolled_back_count = len(raft.other_voters) - len(role.quorum_members)",
        after="""
            role.quorum_members = [role.members[member] for member in raft.other_voters]
            rolled_back_count = 0
        """,
        danger="an old leader commits with a member that has forgotten who leads now: two entries at one index",
        judges=("5", "6", "11", "12"),
        simulation="copies",
    ),
    Canary(
        name="A member that was put back has everything once it has what any leader had",
        module="copycat.raft.core.recovering",
        before="is_proven = not raft.is_rolled_back or role.since_ms <= -request.echo_ms <= raft.now",
        after="is_proven = True",
        danger="refilled by a leader of long ago, it votes for somebody who lacks what it has forgotten",
        judges=("5", "6", "11", "12"),
        simulation="copies",
    ),
    Canary(
        name="A leader that is cut off waits for all that it has sent",
        module="copycat.raft.core.leader",
        before="return max(quorum_activity_ms + raft.config.election_timeout_ms, raft.stall_grace_until_ms)",
        after="""
            waits = max((progress.flow.in_transit_bytes // 20 for progress in role.quorum_members), default=0)
            return max(quorum_activity_ms + raft.config.election_timeout_ms + waits, raft.stall_grace_until_ms)
        """,
        danger="its clients wait for a minute, though all others have another leader",
        judges=("34",),
        simulation="delays",
    ),
    TIME_IS_KEPT_IN_MEMORY,
    Canary(
        name="A new leader counts the time since the last heartbeat alone",
        module="copycat.raft.core.raft",
        before="return self.log_time + now_ms - self.log_time_updated_ms",
        after="return self.log_time + now_ms - max(self.log_time_updated_ms, self.leader_contact_ms)",
        also=TIME_IS_KEPT_IN_MEMORY,
        danger="what was to live for a minute lives for hours, if nothing is written and leaders die",
        judges=("24",),
        simulation="idle",
    ),
    Canary(
        name="The last member that votes has promised nothing",
        module="copycat.raft.core.raft",
        before="is_alone = self.memberships.members_since_committed(self.commit_index) <= {member_id}",
        after="is_alone = not self.other_voters",
        danger="it leads at once after a restart, while a leader that leaves still reads by its promise",
        judges=("12",),
        simulation="restarts",
    ),
    Canary(
        name="A promise is as long as the setting of who has given it",
        module="copycat.raft.core.raft",
        before="self.vote_lockout_until_ms = now_ms if is_alone else now_ms + max(config.lease_ms, lease_ms)",
        after="self.vote_lockout_until_ms = now_ms if is_alone else now_ms + config.lease_ms",
        danger="members that start again with shorter times elect another, while the leader still reads by its lease",
        judges=("12",),
        simulation="restarts",
    ),
    Canary(
        name="A clock reading from before a restart is believed",
        module="copycat.raft.core.leader",
        before="progress.echo_ms = response.sent_ms",
        after="progress.echo_ms = max(progress.echo_ms, response.sent_ms)",
        also=Canary(
            name="A clock reading may be of a time that has not come",
            module="copycat.raft.core.follower",
            before=(
                "if request.has_committed_in_term and 0 < request.echo_ms <= raft.now:  # a future echo predates a "
                "reboot"
            ),
            after="if request.has_committed_in_term and request.echo_ms > 0:",
            danger="a follower takes what it knows for news",
            judges=("13",),
        ),
        danger="a follower that was cut off answers with what it has, for as long as its machine had been up",
        judges=("13",),
        simulation="restarts",
    ),
    Canary(
        name="Elections that a member has missed count as held in vain",
        module="copycat.raft.core.raft",
        before="""
            self.election_backoff_until_ms = self.now
            if self.leader != member:
        """,
        after="if self.leader != member:",
        danger="a member that was away refuses to elect anybody for many seconds after it is back",
        judges=("34",),
        simulation="outages",
    ),
    Canary(
        name="Of two who ask for one election both go on",
        module="copycat.raft.core.votes",
        before="""
            if granted and type(raft.role) is candidate.Candidate and raft.role.is_pre_vote and member < raft.member_id:
        """,
        after="if not raft.member_id:",
        danger="members that are far apart split their votes again and again, and nobody leads for long",
        judges=("34",),
        simulation="regions",
    ),
    Canary(
        name="A member whose class lacks a command passes over its calls",
        module="copycat.raft.machine.host",
        before="""
        if kind == "command" and (lost := recorded_command_name(recorded, type_name, self.version, operation_id)):
        """,
        after="""
        if kind != "command" and (lost := recorded_command_name(recorded, type_name, self.version, operation_id)):
        """,
        danger="what was acknowledged is gone on the member that was upgraded first",
        judges=("45",),
        simulation="lacking",
    ),
    Canary(
        name="A member that is asked alone says that it is up to date",
        module="copycat.raft.server.requests.reads",
        before="if self._is_current():",
        after="if True:",
        danger="people take what they see for the state of the cluster, and decide by it",
        judges=("46",),
        simulation="alone",
    ),
)
