"""The events of a run. The harness and the workers append them to one file, from which the checks and charts are made.

An *item* is a job, a workflow, a message or a large task, named like ``charge/17``. Each item is
delivered to a consumer as one task: a job or workflow stores a *receipt* atomically with its
result. So one rule covers them all: an acknowledged item is delivered intact, as exactly one task.

Times in seconds are those of the monotonic clock, and times in milliseconds those of the cluster.
"""

import time
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path
from typing import Any, NamedTuple, TypeVar, Union

import msgspec


class Event(msgspec.Struct, tag=True, kw_only=True, omit_defaults=True):
    at_s: float = msgspec.field(default_factory=time.monotonic)


class Started(Event):
    description: str
    unix_s: float = msgspec.field(default_factory=time.time)  # the time of the nodes' logs


class LoadEnded(Event):
    """The producers and faults have stopped."""

    now_ms: int


class Drained(Event):
    """The consumers have finished, so an item that was not delivered is lost."""

    recovery_s: float


class Request(Event):
    """A request, with its retries. ``outcome`` is ``done``, or the name of an error."""

    protocol: str
    verb: str
    began_s: float
    outcome: str


class Fault(Event):
    name: str
    began_s: float
    is_skipped: bool = False


class Usage(Event):
    process: str
    used: dict[str, float]
    pid: int = 0


class LogMeasured(Event):
    """The size of the log after the stored snapshot in PostgreSQL, and its bound."""

    size_bytes: int
    max_bytes: int


class Finding(Event):
    """A violation or a harness error that was seen during the run."""

    text: str


class Counted(Event):
    """Evidence for a guarantee that is checked during the run."""

    evidence: str
    count: int = 1


class Submitted(Event):
    """An item is about to be sent."""

    item: str


class Acknowledged(Event):
    """The item must be delivered."""

    item: str


class Cancelled(Event):
    """The item must not be delivered."""

    item: str


class Deduplicated(Event):
    """An item was enqueued twice with its key, which returned these job ids."""

    item: str
    ids: tuple[str, str]


class Delivered(Event):
    """A consumer has received a task, with a request that it sent at ``began_s``."""

    item: str
    task: str
    began_s: float
    is_intact: bool = True


class Deleted(Event):
    task: str


class Ran(Event):
    """A run of a job with a limit. ``is_leased`` says that it certainly ended within its lease."""

    queue: str
    began_s: float
    claimed_ms: int
    is_leased: bool
    group: str = ""


class Attempted(Event):
    """A claim of a task that always fails, from its queue or its dead-letter queue. ``until_ms`` ends the lease."""

    item: str
    failures: int
    until_ms: int
    is_dead: bool = False


class Ticked(Event):
    """The receipt of a scheduled job."""

    queue: str
    task: str
    due_ms: int
    claimed_ms: int


class Scheduled(Event):
    """A tenant's schedule was set, and its first run is due then."""

    tenant: str
    due_ms: int


class Reported(Event):
    """A run of a job that a tenant's schedule has enqueued."""

    tenant: str
    due_ms: int
    job: str


class Stepped(Event):
    """A run of a workflow's step, child or undo. ``inputs`` are the results of earlier steps, as it got them."""

    item: str
    step: str
    result: str
    inputs: list[str]
    release: int


class Output(NamedTuple):
    """An event of a stream."""

    type: str
    cursor: int
    step: str = ""
    value: Any = None


class Streamed(Event):
    """What the two readers of a stream have got. ``broken_s`` has the times at which HTTP connections broke."""

    item: str
    in_python: list[Output]
    over_http: list[Output]
    broken_s: list[float] = []


class Returned(Event):
    """The result that a client has got from a job that emits."""

    result: str


class Forked(Event):
    """A workflow was forked at ``step``, twice at once. ``ids`` are what that returned, and who then had the key."""

    item: str
    step: int
    ids: list[str]
    before: list[str]  # the results of the original's steps
    after: list[str]  # those of the fork


class Updated(Event):
    """The replies to the updates of one workflow, and to their retries, and its result: the replies it knows of."""

    item: str
    replies: list[str]
    retried: list[str]
    applied: list[str]


class RolledBack(Event):
    """A workflow was signalled while only older code ran. ``is_reported`` says whether its problem was shown."""

    item: str
    is_reported: bool


class DiskFilled(Event):
    """A node's disk was full from ``began_s`` to ``freed_s``. It has recovered if it took a write afterwards."""

    began_s: float
    freed_s: float
    is_noticed: bool
    has_recovered: bool


class Searched(Event):
    """What the job history has for a finished job: the results in its records, and whether a reported gap covers it."""

    item: str
    expected: str
    results: list[str]
    is_in_gap: bool


class Restored(Event):
    """The large tasks that a node has after importing a backup, which was exported from ``began_s`` to ``ended_s``."""

    began_s: float
    ended_s: float
    intact: list[str]
    corrupt: list[str]


E = TypeVar("E", bound=Event)


def record(path: Path, event: Event) -> None:
    """Append an event. It takes one write, so the lines of several processes do not mix."""
    with path.open("ab", buffering=0) as file:
        file.write(msgspec.json.encode(event) + b"\n")


class Events:
    """The events of a run by type, in the order in which they were recorded."""

    def __init__(self, events: Iterable[Event]) -> None:
        self._by_type: dict[type[Event], list[Any]] = defaultdict(list)
        for event in events:
            self._by_type[type(event)].append(event)

    @classmethod
    def read(cls, path: Path) -> "Events":
        """Read a file. An incomplete last line is still being written, and is ignored."""
        any_event: Any = Union[tuple(Event.__subclasses__())]  # noqa: UP007 - the members are computed
        decode = msgspec.json.Decoder(any_event).decode
        with path.open("rb") as file:
            return cls(decode(line) for line in file if line.endswith(b"\n"))

    def __getitem__(self, type_: type[E]) -> list[E]:
        return self._by_type[type_]
