"""Decode the header of a job: raftq's own fields, under the key ``#`` of its task's value. Pure.

Any program that may enqueue writes this object, so code reads its fields only from :class:`JobHeader`. Code that stores a
new header copies the object as it is (:mod:`raftq.jobs.job_state`), which keeps the fields of other programs and
releases.
"""

from typing import Any, Final, TypedDict

import msgspec
from msgspec import Raw, Struct

from raftq.wire.documents import Id, TimeMs

HEADER: Final = "#"
META: Final = "meta"
VALIDATED: Final = "validated"
ARGUMENT_FIELDS: Final = (META, VALIDATED)  # a copy of the arguments needs them too
# A job with a larger value gets a new header through ``Change.job_header``. Writing it whole spares each read the merge.
MAX_REWRITTEN_BYTES: Final = 64 * 2**10


class ValueMeta(TypedDict, total=False):
    """What JSON cannot express of a typed value. A path lists the fields, keys and indexes that lead to a part of it.

    ``zones`` maps the name of a time zone to the paths of its times. ``unset`` maps names of fields, joined by commas,
    to the paths of the pydantic models in which they are not set. ``validated`` says that a worker has validated the
    value. It counts only in results and replies, which producers cannot write.
    """

    zones: dict[str, list[list[str | int]]]
    unset: dict[str, list[list[str | int]]]
    validated: bool


class JobHeader(Struct, frozen=True, kw_only=True, gc=False):
    """The fields of a header. :mod:`raftq.jobs.job_state` says what each means. Unknown fields are ignored."""

    # Set when the job is enqueued.
    jobs: tuple[Id, ...] = ()
    meta: dict[str, ValueMeta] | None = None  # by argument
    # W3C Trace Context wants an invalid context ignored, so it must not fail the job.
    traceparent: object = None
    tracestate: object = None

    # Set by workers.
    progress: Any = None
    result: Any = None
    result_meta: ValueMeta | None = None
    validated: tuple[str, ...] = ()  # the arguments that a workflow has passed on
    incompatible_since: TimeMs | None = None
    runs: tuple[tuple[TimeMs, str], ...] = ()

    # Set by the node when it forks a workflow.
    successor: Id | None = None
    fork_of: tuple[Id, int, str] | None = None


class InvalidHeader(JobHeader, frozen=True, kw_only=True, gc=False):
    """Stands for a header that cannot be decoded, and has no fields set. Its job can be listed and ended, but not run."""

    reason: str


_EMPTY: Final = JobHeader()


def read_header(value: object) -> JobHeader:
    """Decode the header in a job's value. Never raises: see :class:`InvalidHeader`."""
    fields = value.get(HEADER) if isinstance(value, dict) else None
    return _EMPTY if fields is None else decode_header(fields)


def decode_header(fields: object) -> JobHeader:
    """Decode a header from JSON types. Never raises: see :class:`InvalidHeader`."""
    try:
        # Not strict, because another program may write 1000.0 for 1000.
        return msgspec.convert(fields, JobHeader, strict=False)
    except msgspec.ValidationError as error:
        return InvalidHeader(reason=f'the field "{HEADER}" of the value is invalid: {error}')


def with_header_text(value: bytes, header: bytes) -> bytes:
    """Return the JSON of a job's value with the JSON ``header`` as its header. Any other value stays as it is."""
    try:
        fields = msgspec.json.decode(value, type=dict[str, Raw])
        fields[HEADER] = msgspec.json.decode(header, type=Raw)  # an import does not check it
    except (ValueError, RecursionError, msgspec.MsgspecError):
        return value
    return msgspec.json.encode(fields)
