"""Decode the header of a job: raftq's own fields, under the key ``#`` of its task's value. Pure.

Any program that may enqueue writes this object, so code reads its fields only from :class:`Header`. Code that stores a
new header copies the object as it is (:mod:`raftq.jobs.job_state`), which keeps the fields of other programs and
releases.
"""

from typing import Annotated, Any, Final

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType

from raftq.wire.documents import DurationMs, Id, TimeMs
from raftq.wire.workflows import StoredError

HEADER: Final = "#"
ZONES: Final = "zones"

Zones = dict[str, list[list[str | int]]]
"""Maps a time zone's name to the paths of its times. A path is an argument name, then fields, keys and indexes."""


class Header(Struct, frozen=True, kw_only=True, gc=False):
    """The fields of a header. :mod:`raftq.jobs.job_state` says what each means. Unknown fields are ignored."""

    # Set when the job is enqueued.
    keep_ms: DurationMs | UnsetType | None = UNSET
    jobs: tuple[Id, ...] = ()
    start_deadline: TimeMs | None = None
    zones: Zones | None = None
    parent: Id | None = None
    workflow: bool = False
    # W3C Trace Context wants an invalid context ignored, so it must not fail the job.
    traceparent: object = None
    tracestate: object = None

    # Set by workers.
    progress: Any = None
    result: Any = None
    result_zones: Zones | None = None
    error: StoredError | None = None
    incompatible_since: TimeMs | None = None
    restarts: Annotated[int, Meta(ge=0)] = 0
    runs: tuple[tuple[TimeMs, str], ...] = ()

    # Set by the node when it forks a workflow.
    successor: Id | None = None
    fork_of: tuple[Id, int] | None = None

    def keep_ms_or(self, default: int | None) -> int | None:
        """Return how long the job is kept after its end. ``default`` is the ``keep`` of its function."""
        return default if self.keep_ms is UNSET else self.keep_ms


class InvalidHeader(Header, frozen=True, kw_only=True, gc=False):
    """Stands for a header that cannot be decoded, and has no fields set. Its job can be listed and ended, but not run."""

    reason: str


_EMPTY: Final = Header()


def read_header(value: object) -> Header:
    """Decode the header in a job's value. Never raises: see :class:`InvalidHeader`."""
    fields = value.get(HEADER) if isinstance(value, dict) else None
    return _EMPTY if fields is None else decode_header(fields)


def decode_header(fields: object) -> Header:
    """Decode a header from JSON types. Never raises: see :class:`InvalidHeader`."""
    try:
        # Not strict, because another program may write 1000.0 for 1000.
        return msgspec.convert(fields, Header, strict=False)
    except msgspec.ValidationError as error:
        return InvalidHeader(reason=f'the field "{HEADER}" of the value is invalid: {error}')
