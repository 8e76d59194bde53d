"""What a worker's code declares about a function or a shared limit, and the record in which the cluster keeps it. Pure.

:mod:`raftq.jobs.deploys.deploy_sync` stores the declarations, and explains the versions in a record.
"""

from dataclasses import dataclass
from hashlib import blake2b
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from raftq.jobs.config import DEFAULT_POOL
from raftq.jobs.definition import JobDefinition, spec_of
from raftq.jobs.deploys.in_code import schedule_in_code
from raftq.jobs.limits.limit import Limit, limit_spec

# A worker with older code probes whether any worker still runs the current code. This is the
# minimum time between two probes for a function, across all workers.
PROBE_INTERVAL_MS: Final = 50_000
# After this many unanswered probes, workers assume that the current code no longer runs, and the older code takes over.
MAX_MISSED_PROBES: Final = 4
# How many code versions, each identified by a digest, a function's record remembers.
MAX_SEEN: Final = 20
BOUNDS: Final = ("max_running", "max_running_per_group", "rate", "rate_per_group", "burst")
_DIGEST_BYTES: Final = 8
# The digest of a job function that has only default options, no schedule and no limits.
_EMPTY_DIGEST: Final = ""


class CodeVersions(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The digests of the code versions that workers have run."""

    seen: tuple[str, ...]
    """The last ``MAX_SEEN`` digests, in the order in which they first appeared."""
    current: str
    """The digest of the current code version. Only workers with this version may store the schedule and limits."""
    missed_probes: int = 0
    """How often workers with older code have probed for the current code without an answer.

    A worker with the current code answers by resetting this count to 0.
    """
    probed_at: int = 0
    """The time of the last probe, in ms since the epoch."""

    def after_check(self, digest: str, now_ms: int) -> "CodeVersions":
        """Return the updated versions after a worker's periodic check. The digest identifies that worker's code."""
        seen = self.seen if digest in self.seen else (*self.seen, digest)[-MAX_SEEN:]
        is_newer = self.current not in seen or seen.index(digest) > seen.index(self.current)
        if is_newer or (digest != self.current and self.missed_probes >= MAX_MISSED_PROBES):
            return CodeVersions(seen=seen, current=digest)
        if digest == self.current:
            return replace(self, missed_probes=0, probed_at=0)
        if now_ms < self.probed_at + PROBE_INTERVAL_MS:
            return self
        return replace(self, missed_probes=self.missed_probes + 1, probed_at=now_ms)


class FunctionRecord(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What the cluster stores about a function, in a doc whose key is the function's name.

    Only workers use ``versions``, ``stored`` and ``has_subscribed``. Nodes ignore these fields.
    """

    kind: str = "job"
    keep_ms: int | None = None
    expires_ms: int | None = None
    history_ms: int | None = None
    """The retention of the job history: None for the default, 0 for off. The queue's setting overrides it."""
    pool: str = DEFAULT_POOL
    timeout_ms: int = 0
    external: bool = False
    """Whether the record comes from a stub, which only declares a function that another program implements."""
    versions: CodeVersions | None = None
    stored: dict[str, Any] = {}
    """The queue settings that a worker has last written. If the queue has another value, an operator has changed it."""
    has_subscribed: bool = False
    """Whether any version of the code had ``on=``. Otherwise workers need not look for its subscriptions."""


NO_VERSIONS: Final = CodeVersions(seen=(_EMPTY_DIGEST,), current=_EMPTY_DIGEST)


@dataclass(frozen=True, kw_only=True, slots=True, eq=False)
class Declaration:
    """What the code declares about one function or shared limit."""

    queue: str  # or the path of a limit
    key: str  # of the record
    record: FunctionRecord
    limits: dict[str, Any]  # the queue settings without which no job may run
    digest: str

    @property
    def is_limit(self) -> bool:
        return "shared" in self.limits

    @property
    def settings(self) -> dict[str, Any]:
        """All queue settings in the code."""
        history_ms = self.record.history_ms
        return self.limits | ({} if history_ms is None else {"history_ms": history_ms})

    def removes(self, setting: str) -> bool:
        """Return whether to remove a setting that earlier code has stored.

        Whatever concerns a shared limit is removed, because it would slow down other functions too.
        """
        return setting not in self.limits and setting in (BOUNDS if self.is_limit else ["uses"])

    def replacing(self, old: FunctionRecord) -> FunctionRecord:
        """Return the record that replaces ``old`` if this code is current."""
        in_code = self.settings
        stored = {
            name: value
            for name, value in old.stored.items()
            if in_code.get(name) == value or self.removes(name)
        }
        has_subscribed = old.has_subscribed or self.record.has_subscribed
        return replace(
            self.record, versions=old.versions, stored=stored, has_subscribed=has_subscribed
        )


def declaration_of(function: JobDefinition) -> Declaration:
    """Return what the code declares about a function."""
    return Declaration(
        queue=function.queue,
        key=function.name,
        record=record_of(function),
        limits=spec_of(function).config.limits(),
        digest=digest_of(function),
    )


def declaration_of_limit(limit: Limit) -> Declaration:
    """Return what the code declares about a limit. The key has a slash, so nodes do not take it for a function."""
    limits = dict(limit_spec(limit).settings)
    return Declaration(
        queue=limit.path,
        key=f"limit/{limit.path.rpartition('/')[2]}",
        record=FunctionRecord(),
        limits=limits,
        digest=_digest(limits),
    )


def record_of(function: JobDefinition) -> FunctionRecord:
    """Return what the code declares about a function, without ``versions`` and ``stored``."""
    config = spec_of(function).config
    kind = "workflow" if spec_of(function).is_workflow else "job"
    return FunctionRecord(
        kind=kind,
        keep_ms=config.keep_ms,
        expires_ms=config.expires_ms,
        history_ms=config.history_ms,
        pool=config.pool,
        timeout_ms=round(1_000 * (config.timeout_s or 0)),
        external=config.is_external,
        has_subscribed=bool(config.topics),
    )


def digest_of(function: JobDefinition) -> str:
    """Return a digest of the record, the schedule, the limits and the topics that the code sets for a function."""
    limits = spec_of(function).config.limits()
    schedule = schedule_in_code(function)
    record = record_of(function)
    if not limits and schedule is None and record == FunctionRecord(external=record.external):
        return _EMPTY_DIGEST
    return _digest(limits, schedule, record, *spec_of(function).config.topics)


def _digest(*parts: object) -> str:
    text = msgspec.json.encode(parts, order="sorted")
    return blake2b(text, digest_size=_DIGEST_BYTES).hexdigest()
