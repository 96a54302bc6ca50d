"""A scheduler, second release: a job that three workers have not survived is put aside."""

from dataclasses import dataclass

from copycat.resource import Session, StateMachine, command, query


@dataclass
class Job:
    name: str
    worker: int = 0  # the session that does it
    failures: int = 0  # new


class Jobs(StateMachine, version=2, upgrades=1):
    waiting: dict[str, Job]
    due: dict[str, Job]
    taken: dict[str, Job]
    failed: dict[str, Job]  # new: without a value in version 1, so that its snapshots are as they were

    def __init__(self) -> None:
        self.waiting, self.due, self.taken = {}, {}, {}

    def upgrade(self, version: int) -> None:
        """Called on every member at one index, once for each new version."""
        if version == 2:
            self.failed = {}

    @command
    def add(self, name: str, due: int) -> bool:
        """due: in milliseconds since 1970. False if there is a job of this name."""
        if name in self.waiting or name in self.due or name in self.taken:
            return False
        if self.executor.version >= 2 and name in self.failed:
            return False
        self.waiting[name] = Job(name)
        self.executor.schedule(max(1, due - self.commit.time), self.ring, name)
        return True

    def ring(self, name: str) -> None:
        self.due[name] = self.waiting.pop(name)

    @command
    def take(self, count: int = 1) -> list[str]:
        """Take up to `count` more jobs, and return all jobs that this worker has taken and not done.

        A call that times out or is cancelled may still take jobs, so the next call returns them, too. A worker is a
        session: tasks that share a Copycat get the same jobs.
        """
        worker = self.commit.session.id
        for name in [*self.due][:count]:
            self.taken[name] = self.due.pop(name)
            self.taken[name].worker = worker
        return [job.name for job in self.taken.values() if job.worker == worker]

    @command
    def done(self, name: str) -> None:
        if name not in self.taken or self.taken[name].worker != self.commit.session.id:
            raise LookupError(f"{name!r} is another worker's by now")
        del self.taken[name]

    def close(self, session: Session) -> None:
        """A worker has gone: others do what it had taken, up to three times."""
        for job in [job for job in self.taken.values() if job.worker == session.id]:
            del self.taken[job.name]
            if self.executor.version >= 2:
                job.failures += 1
            (self.failed if job.failures == 3 else self.due)[job.name] = job

    @query
    def counts(self) -> dict[str, int]:
        return {"waiting": len(self.waiting), "due": len(self.due), "taken": len(self.taken)}

    @command(since=2)
    def retry(self) -> int:
        """Let workers try again what was put aside."""
        count = len(self.failed)
        for job in self.failed.values():
            self.due[job.name] = Job(job.name)
        self.failed.clear()
        return count
