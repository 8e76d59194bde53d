"""What a worker's code declares about a function or a shared limit, and the record in which the cluster keeps it. Pure.

:mod:`raftq.jobs.deploys.deploy_sync` stores the declarations.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from hashlib import blake2b
from typing import Any, Final, TypeAlias

import msgspec
from msgspec.structs import replace

from raftq.jobs.config import DEFAULT_POOL
from raftq.jobs.definition import JobDefinition, spec_of
from raftq.jobs.deploys.in_code import schedule_in_code
from raftq.jobs.deploys.origins import Origin
from raftq.jobs.deploys.versions import EMPTY_DIGEST, CodeVersions
from raftq.jobs.limits.limit import Budget, Limit, settings_of
from raftq.wire.live_code import Declared
from raftq.wire.names import FUNCTIONS_SUFFIX

BOUNDS: Final = ("max_running", "max_running_per_group", "rate", "rate_per_group", "burst")
_DIGEST_BYTES: Final = 8


class FunctionRecord(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What the cluster stores about a function, in a doc whose key is the function's name.

    Only workers use ``versions``, ``stored``, ``has_subscribed`` and ``origin``. Nodes ignore these fields.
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
    origin: Origin | None = None
    """The program that has last declared the function with ``on=``."""


@dataclass(frozen=True, kw_only=True, slots=True, eq=False)
class Declaration:
    """What the code declares about one function or shared limit. A budget counts as a shared limit."""

    queue: str  # or the path of a limit
    key: str  # of the record
    record: FunctionRecord
    limits: dict[str, Any]  # the queue settings without which no job may run
    digest: str
    origin: Origin | None = None
    is_of_other_pool: bool = False

    @property
    def summary(self) -> Declared:
        """What other workers need to know about this declaration."""
        implemented = not (self.is_limit or self.record.external)
        limits = tuple(sorted(self.limits))
        return Declared(digest=self.digest, limits=limits, implemented=implemented)

    @property
    def is_limit(self) -> bool:
        return "shared" in self.limits

    @property
    def is_budget(self) -> bool:
        return "unit" in self.limits

    @property
    def settings(self) -> dict[str, Any]:
        """All queue settings in the code."""
        history_ms = self.record.history_ms
        return self.limits | ({} if history_ms is None else {"history_ms": history_ms})

    def removes(self, setting: str) -> bool:
        """Return whether to remove a setting that earlier code has stored."""
        return setting not in self.limits and setting in (*BOUNDS, "uses", "budgets")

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
            self.record,
            versions=old.versions,
            stored=stored,
            has_subscribed=has_subscribed,
            origin=old.origin,
        )


# Maps a declaration to queue settings from its code, by name, such as ``{"max_running": 4}``. It can be a subset of
# the settings, for example only the settings that have been stored. None stands for a removed setting.
SettingsInCode: TypeAlias = dict[Declaration, dict[str, Any]]


def declaration_of(
    function: JobDefinition, origin: Origin | None = None, *, is_of_other_pool: bool = False
) -> Declaration:
    """Return what the code declares about a function."""
    return Declaration(
        queue=function.queue,
        key=function.name,
        record=record_of(function),
        limits=spec_of(function).config.limits(),
        digest=digest_of(function),
        origin=origin,
        is_of_other_pool=is_of_other_pool,
    )


def declaration_of_limit(limit: Limit | Budget) -> Declaration:
    """Return what the code declares about a limit. The key has a slash, so nodes do not take it for a function."""
    limits = settings_of(limit)
    return Declaration(
        queue=limit.path,
        key=f"limit/{limit.path.rpartition('/')[2]}",
        record=FunctionRecord(),
        limits=limits,
        digest=digest_of_parts(limits),
    )


def shared_in(settings: Mapping[str, Any]) -> list[str]:
    """Return the shared limit or the budgets that some queue settings name."""
    return [settings["uses"]] if "uses" in settings else settings.get("budgets", [])


def namespace_of(queue: str) -> str:
    """Return the namespace with the record of a function or a shared limit."""
    return queue.rpartition("/")[0] + FUNCTIONS_SUFFIX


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
        return EMPTY_DIGEST
    return digest_of_parts(limits, schedule, record, *spec_of(function).config.topics)


def digest_of_parts(*parts: object) -> str:
    """Return a digest of some values that can be encoded as JSON."""
    text = msgspec.json.encode(parts, order="sorted")
    return blake2b(text, digest_size=_DIGEST_BYTES).hexdigest()
