"""Validate and convert writes to a task's logs (journal, inbox and output stream), and related JSON values.

A workflow copies signals and its children's results into its journal. So this module limits their size and nesting on
arrival, to ensure that they will fit into a journal entry.
"""

from typing import Final

from msgspec import MsgspecError, Raw, UnsetType, json

from raftq.wire import documents as wire
from raftq.wire.formats import MalformedError, check_nesting, value_text
from raftq.wire.job_header import raw_header
from raftq.wire.journal.entries import MAX_PAYLOAD_BYTES, MAX_PAYLOAD_NESTING
from raftq.wire.sizes import MAX_DECODED_BYTES, MAX_ENVELOPE_BYTES, MAX_VALUE_BYTES
from raftq_cluster.core import operations as op
from raftq_cluster.service.checks.names import check_id, check_queue, check_task_key
from raftq_cluster.service.limits import Limits
from raftq_cluster.service.refusals import Refusal, over_limit

# The most chunks of output that one modification may append to streams. Each chunk costs the state machine some
# microseconds, so this bounds the time for one modification.
MAX_CHUNKS: Final = 2_000
# A journal entry may exceed ``max_value_bytes`` by this much, so that a result of the maximum size fits beside the
# entry's other fields.
ENTRY_MARGIN_BYTES: Final = 2**20
# A job's result may exceed ``max_value_bytes`` by this much, for the fields that wrap its value.
RESULT_MARGIN_BYTES: Final = 64 * 2**10
# The maximum size of a job's header, not counting its fields ``meta`` and ``progress``. The limit is low because nodes
# must decode all the other fields.
MAX_JOB_HEADER_BYTES: Final = 128 * 2**10
# A result may be nested three levels deeper than a user's value, because it wraps that value, for example as a field of
# an error.
_MAX_RESULT_NESTING: Final = MAX_PAYLOAD_NESTING + 3


def log_parts_of(document: wire.ModifyRequest, limits: Limits) -> op.More:
    """Validate and convert the parts of a modify request that write task logs.

    These are journal entries (``appends``), truncations (``trims``), signals (``posts``) and output (``emits``).

    Raises:
        Refusal: ``invalid`` if a field of the request is invalid, or ``too_large`` if a field exceeds its size limit.
    """
    appends = []
    for position, append in enumerate(document.appends):
        path = f"appends[{position}]"
        check_id(append.id, f"{path}.id")
        value = _json_of(append.value, f"{path}.value")
        if len(value) > limits.max_value_bytes + ENTRY_MARGIN_BYTES:
            _check_size(value, "max_value_bytes", limits.max_value_bytes, f"{path}.value")
        names = None if isinstance(append.only_signals, UnsetType) else tuple(append.only_signals)
        appends.append(op.Append(append.id, append.claims, append.position, value, names))
    for position, trim in enumerate(document.trims):
        check_id(trim.id, f"trims[{position}].id")
    trims = [op.Trim(trim.id, trim.log, trim.position) for trim in document.trims]
    posts = [_post_of(post, f"posts[{at}]") for at, post in enumerate(document.posts)]
    emits = _emits_of(document.emits)
    # An unused part must be (), because an empty list would take space in the log.
    return op.More(appends=appends or (), trims=trims or (), posts=posts or (), emits=emits or ())


def _emits_of(documents: list[wire.Emit]) -> list[op.Emit]:
    if (count := sum(len(emit.chunks) for emit in documents)) > MAX_CHUNKS:
        raise over_limit("too_large", f"{count} chunks", "max_chunks", MAX_CHUNKS, "emits")
    emits = []
    for position, emit in enumerate(documents):
        check_id(emit.id, f"emits[{position}].id")
        field = f"emits[{position}].chunks"
        chunks = [_json_of(chunk, field) for chunk in emit.chunks]
        for chunk in chunks:
            check_payload(chunk, field)
        emits.append(op.Emit(emit.id, emit.claims, emit.offset, chunks, emit.step, emit.mark))
    return emits


def _post_of(document: wire.Post, path: str) -> op.Post:
    id_ = document.id or ""
    queue = document.queue or ""
    key = document.key or ""
    if bool(id_) == bool(key) or (key and not queue):
        raise Refusal("invalid", "give either id, or queue and key", field=path)
    if id_:
        check_id(id_, f"{path}.id")
    if queue:
        check_queue(queue, f"{path}.queue")
    check_task_key(key, f"{path}.key")
    value = b""
    if not isinstance(document.value, UnsetType):
        value = _json_of(document.value, f"{path}.value")
        check_payload(value, f"{path}.value")
        try:
            # Refuse a value that the workflow could not decode and would drop, such as the number 1e999.
            if len(value) <= MAX_DECODED_BYTES:
                json.decode(value)
        except MsgspecError as error:
            raise Refusal("invalid", str(error), field=f"{path}.value") from None
    return op.Post(id_, queue, key, document.name, value, document.signal_id, document.by)


def check_payload(text: bytes, field: str) -> None:
    """Refuse a signal's value or an output chunk if its JSON is too large or nested too deeply.

    Raises the same errors as :func:`log_parts_of`.
    """
    _check_size(text, "max_payload_bytes", MAX_PAYLOAD_BYTES, field)
    check_payload_nesting(text, field)


def check_payload_nesting(text: bytes, field: str) -> None:
    """Refuse JSON that is nested too deeply for a workflow's journal. See :func:`log_parts_of` for the errors."""
    try:
        check_nesting(text, MAX_PAYLOAD_NESTING)
    except MalformedError as error:
        raise Refusal("invalid", str(error), field=field) from None


def status_of(status: Raw | UnsetType, path: str) -> bytes | None:
    """Validate a change's ``status`` and return it as JSON, or None if it is unset.

    ``path`` locates the change in the request, for errors. Raises the same errors as :func:`log_parts_of`.
    """
    if isinstance(status, UnsetType):
        return None
    text = _json_of(status, f"{path}.status")
    _check_size(text, "max_status_bytes", wire.MAX_STATUS_BYTES, f"{path}.status")
    return text


def job_header_of(header: Raw, path: str, limits: Limits) -> bytes:
    """Validate the ``job_header`` of an insert or change, and return the bytes to store.

    ``path`` locates that part in the request, for errors. Raises the same errors as :func:`log_parts_of`.
    """
    # A task's value, result and header must fit into one message between nodes together. The value and the result may
    # each take ``max_value_bytes``, so limit the header to the remaining room.
    room_bytes = 2 * (MAX_VALUE_BYTES - limits.max_value_bytes) + MAX_ENVELOPE_BYTES
    field = f"{path}.job_header"
    text = _object_of(header, field, min(limits.max_value_bytes, room_bytes))
    if len(text) > MAX_JOB_HEADER_BYTES:
        known = raw_header(text)
        if (size_bytes := len(text) - len(known.meta) - len(known.progress)) > MAX_JOB_HEADER_BYTES:
            what = f"the job's header has {size_bytes} bytes besides meta and progress"
            raise over_limit("too_large", what, "max_job_header_bytes", MAX_JOB_HEADER_BYTES, field)
    return b"" if text == b"{}" else text


def kept_result_of(result: Raw, path: str, limits: Limits) -> bytes:
    """Validate and return the result of a job that moves into a done queue, where clients can read the result.

    An invalid result is refused, whereas :func:`result_of` replaces it by a placeholder. Raises the same errors as
    :func:`log_parts_of`.
    """
    return _object_of(result, f"{path}.result", limits.max_value_bytes)


def _object_of(value: Raw, field: str, max_bytes: int) -> bytes:
    text = _json_of(value, field)
    name = field.rpartition(".")[2]
    if len(text) > max_bytes + RESULT_MARGIN_BYTES:
        what = f"the {name} has {len(text)} bytes as JSON"
        raise over_limit("too_large", what, "max_value_bytes", max_bytes, field)
    if not text.startswith(b"{"):
        raise Refusal("invalid", f"the {name} must be an object", field=field)
    return text


def result_of(result: Raw | UnsetType, limits: Limits) -> bytes:
    """Return the result of a change or delete as JSON, or b"" if it has none.

    An invalid or oversized result is replaced by ``{"omitted": WHY}``. The request is not refused, because the job has
    already done its work. For a result that will be kept in a done queue, use :func:`kept_result_of` instead.
    """
    if isinstance(result, UnsetType):
        return b""
    try:
        text = value_text(result)
        check_nesting(text, _MAX_RESULT_NESTING)
    except MalformedError as error:
        return json.encode({"omitted": str(error)})
    if len(text) > limits.max_value_bytes + RESULT_MARGIN_BYTES:
        why = f"the result has {len(text)} bytes, and the limit max_value_bytes is {limits.max_value_bytes}"
        return json.encode({"omitted": why})
    return text if text.startswith(b"{") else b'{"omitted":"the result is not an object"}'


def _json_of(value: Raw, field: str) -> bytes:
    try:
        return value_text(value)
    except MalformedError as error:
        raise Refusal("invalid", str(error), field=field) from None


def _check_size(text: bytes, limit_name: str, limit: int, field: str) -> None:
    if len(text) > limit:
        what = f"{field.rpartition('.')[2]} has {len(text)} bytes as JSON"
        raise over_limit("too_large", what, limit_name, limit, field)
