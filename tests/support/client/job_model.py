"""A reference model of jobs. Its table of states and actions is read from ``docs/reference/jobs.md``."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

ACTIONS: Final = ("enqueue", "replace", "cancel", "requeue", "delete", "expire")
ATTEMPTS: Final = 2
BACKOFF_MS: Final = 3_600_000
EXPIRES_MS: Final = 600_000
# The delay of a job that needs the result of another job which has been requeued.
RECHECK_MS: Final = 10_000
REPLACEMENT_MS: Final = 300_000  # for how long ``after`` finds the replacement of a job
RETRY = "retrying"
DEAD = "failed"
FINISHED = "finished"
GONE = "gone"


def _read_table() -> dict[tuple[str, str], str]:
    page = (Path(__file__).parents[3] / "docs/reference/jobs.md").read_text("utf-8")
    table = page.partition("## What each action does in each state")[2].split("\n\n")[1]
    rows = [[cell.strip() for cell in line.strip("|").split("|")] for line in table.splitlines()]
    return {
        (state, action): effect
        for state, *effects in rows[2:]
        for action, effect in zip(ACTIONS, effects, strict=True)
    }


TABLE: Final = _read_table()
"""(state, action) -> the effect."""


@dataclass(eq=False, kw_only=True)
class ModelJob:
    """One job in the model. Successive jobs can share a key. ``number`` is both its argument and its result."""

    number: int
    key: str
    needs: str = "success"  # or "end", or "result" if its dependency is an argument
    dependencies: list["ModelJob"] = field(default_factory=list, repr=False)
    delay_ms: int = 0
    expires: bool = False
    state: str = "blocked"
    waits_for: list["ModelJob"] = field(default_factory=list, repr=False)
    due_ms: int = 0
    attempt: int = 0
    is_held: bool = False  # a cancelled job stays held until its function stops
    is_followed: bool = False
    was_claimed: bool = False
    was_unblocked: bool = False
    replacement: "ModelJob | None" = field(default=None, repr=False)
    replaced_ms: int = 0

    def has_ended(self) -> bool:
        return self.state in {"cancelled", FINISHED, GONE} and not self.is_held


class JobModel:
    """The jobs of one function. ``visited`` collects the cells of the table that were applied."""

    def __init__(self) -> None:
        self.jobs: list[ModelJob] = []
        self.visited: set[tuple[str, str]] = set()
        self.now_ms = 0

    def latest(self, key: str) -> ModelJob | None:
        uses = [job for job in self.jobs if job.key == key]
        return uses[-1] if uses and uses[-1].state != GONE else None

    def with_dependents(self, key: str) -> list[ModelJob]:
        """Return the jobs with this key, and all jobs that wait for them, directly or indirectly."""
        found = [job for job in self.jobs if job.key == key]
        for job in found:
            found += [other for other in self.jobs if job in other.waits_for and other not in found]
        return found

    def awaited(self, dependency: ModelJob, needs: str) -> ModelJob:
        """Return the job for which a new dependent waits: the dependency, or its latest replacement."""
        job = dependency
        while job.replacement is not None and job.state != FINISHED and needs != "result":
            if self.now_ms >= job.replaced_ms + REPLACEMENT_MS:
                break
            job = job.replacement
        return job

    def _effect(self, job: ModelJob, action: str) -> str:
        self.visited.add((job.state, action))
        return TABLE[job.state, action]

    # --- actions ---------------------------------------------------------------------------------

    def enqueue(self, new: ModelJob, action: str) -> ModelJob:
        """Apply the action "enqueue" or "replace", and return the job that has the key afterwards."""
        old = self.latest(new.key)
        effect = "" if old is None else self._effect(old, action)
        if old is not None and effect == "nothing":
            return old
        awaited = [self.awaited(job, new.needs) for job in new.dependencies]
        new.waits_for = [*awaited, *self._running(new.key)]
        self.jobs.append(new)
        for ended in [job for job in new.waits_for if job.has_ended()]:
            self._notify(new, ended)
        if not new.waits_for and new.state == "blocked":
            self._unblock(new)
        if old is not None:
            old.is_followed = True
            if old.state not in {"cancelled", FINISHED}:
                old.replacement, old.replaced_ms = new, self.now_ms
            if old.state not in {"cancelled", FINISHED} and not new.has_ended():
                for job in self.jobs:
                    if job is not new and job.needs != "result" and old in job.waits_for:
                        job.waits_for = [new if other is old else other for other in job.waits_for]
            if effect == "replaced":
                self._end(old, GONE)
        return new

    def cancel(self, job: ModelJob) -> bool:
        """Cancel a job, and return whether that had an effect."""
        if self._effect(job, "cancel") == "nothing":
            return False
        if job.is_held:
            job.state = "cancelled"
        else:
            self._end(job, "cancelled")
        return True

    def requeue(self, job: ModelJob) -> bool:
        """Requeue a job. Return False if the request is refused."""
        if self._effect(job, "requeue") == "nothing":
            return True
        lacks_dependencies = job.dependencies and job.needs != "end" and not job.was_unblocked
        is_revival = job.state in {"cancelled", FINISHED}
        if is_revival and (job.is_followed or lacks_dependencies or self._running(job.key)):
            return False
        job.attempt = 0
        self._schedule(job, 0)
        return True

    def delete(self, job: ModelJob) -> bool:
        """Delete a job. Return False if the request is refused."""
        if self._effect(job, "delete") == "refused" or job.is_held:
            return False
        self._end(job, GONE)
        return True

    def pass_time(self, ms: int) -> None:
        self.now_ms += ms
        for job in self.jobs:
            if job.state in {"scheduled", RETRY} and job.due_ms <= self.now_ms:
                job.state = "waiting"
        expiring = [job for job in self.jobs if job.expires and job.state != GONE]
        for job in [job for job in expiring if self._effect(job, "expire") == "cancelled"]:
            if not job.was_claimed and job.due_ms + EXPIRES_MS <= self.now_ms:
                self._end(job, "cancelled")

    # --- workers ---------------------------------------------------------------------------------

    def claim(self, job: ModelJob) -> list[int] | None:
        """Claim a job. Return the dependencies' results that its function gets, or None if it is not called."""
        job.was_claimed = True
        parents = job.dependencies if job.needs == "result" else []
        if all(parent.state == FINISHED for parent in parents):
            job.state = "running"
            job.is_held = True
            return [parent.number for parent in parents]
        if parents[0].has_ended():  # the parent succeeded, but was deleted or cancelled later
            job.state = DEAD
            job.attempt = job.attempt + 1
        else:
            self._schedule(job, RECHECK_MS)
        return None

    def stop(self, job: ModelJob, outcome: str) -> None:
        """End a run with ``success``, ``failure``, ``rejection`` or a ``crash`` of its worker."""
        job.is_held = False
        if job.state != "cancelled" and outcome == "success":
            self._end(job, FINISHED)
        elif job.state == "cancelled" or job.is_followed:
            self._end(job, "cancelled")
        elif outcome == "crash":
            self._schedule(job, 0)
        else:
            job.attempt += 1
            self._schedule(job, BACKOFF_MS)
            job.state = DEAD if job.attempt >= ATTEMPTS or outcome == "rejection" else RETRY

    # --- dependencies ----------------------------------------------------------------------------

    def _running(self, key: str) -> list[ModelJob]:
        return [job for job in self.jobs if job.key == key and job.is_held]

    def _schedule(self, job: ModelJob, delay_ms: int) -> None:
        job.due_ms = self.now_ms + delay_ms
        job.state = "waiting" if not delay_ms else RETRY if job.attempt else "scheduled"

    def _unblock(self, job: ModelJob) -> None:
        job.was_unblocked = True
        self._schedule(job, job.delay_ms)

    def _end(self, job: ModelJob, state: str) -> None:
        job.state = state
        job.waits_for = []
        for dependent in self.jobs:
            if job in dependent.waits_for:
                self._notify(dependent, job)

    def _notify(self, dependent: ModelJob, ended: ModelJob) -> None:
        if dependent.state != "blocked":
            return
        dependent.waits_for = [job for job in dependent.waits_for if job is not ended]
        needs_success = dependent.needs != "end" and dependent.key != ended.key
        if needs_success and dependent.dependencies and ended.state != FINISHED:
            self._end(dependent, "cancelled")
        elif not dependent.waits_for:
            self._unblock(dependent)
