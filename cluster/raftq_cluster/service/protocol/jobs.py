"""Complete and read jobs for clients in other languages, so that they need not know how a job is stored.

``raftq.jobs.job_state`` describes how a job is stored. A *completion* in a request is shorthand for a change with
``complete=True``, from which the state machine works out how to end the job. JSON values are not decoded, so that
numbers keep their precision.
"""

import re
from typing import Final

from msgspec import UNSET, MsgspecError, Raw, UnsetType, json
from msgspec.structs import replace

from raftq.wire import documents as wire
from raftq.wire.job_header import raw_header, raw_result
from raftq.wire.names import work_queue_of
from raftq_cluster.service.refusals import Refusal, over_limit

ENDED_STATES: Final = ("failed", "finished", "cancelled")
_OUTCOME_FIELDS: Final = ("progress", "runs", "incompatible_since")
_OBJECT_START: Final = re.compile(rb"\s*{")
_decode_object: Final = json.Decoder(dict[str, Raw]).decode


def completions_as_changes(document: wire.ModifyRequest) -> wire.ModifyRequest:
    """Return a copy of the request in which the ``completions`` are converted and appended to ``changes``.

    Raises:
        Refusal: ``invalid`` if a completion has both ``result`` and ``error``, or has ``error_code`` or ``retry``
            without ``error``.
    """
    changes = [
        _change_of(completion, f"completions[{position}]")
        for position, completion in enumerate(document.completions)
    ]
    return replace(document, changes=[*document.changes, *changes], completions=[])


def _change_of(completion: wire.JobCompletion, path: str) -> wire.Change:
    change = wire.Change(
        id=completion.id,
        version=completion.version,
        err=completion.error,
        complete=True,
        retry=completion.retry,
        log=completion.log,
        cost=completion.cost,
    )
    if completion.error and completion.result is not UNSET:
        raise Refusal("invalid", "result and error exclude each other", field=path)
    if completion.retry and not completion.error:
        raise Refusal("invalid", "retry needs an error", field=path)
    if completion.error_code:
        if not completion.error:
            raise Refusal("invalid", "error_code needs an error", field=path)
        change.result = Raw(json.encode({"error_code": completion.error_code}))
    if not completion.error:
        change.result = Raw(json.encode({"value": completion.result or None}))
    return change


def check_completion(change: wire.Change, path: str) -> None:
    """Check a change that completes a job (``complete=True``), or asks for a retry.

    If the change has a field that would be ignored, raise ``Refusal`` with the code ``invalid``.
    """
    if change.retry and not (change.complete and change.err):
        raise Refusal("invalid", "retry needs complete and err", field=f"{path}.retry")
    used = wire.Change(id=change.id, version=change.version, err=change.err, complete=True)
    used.result = change.result
    used.log = change.log
    used.retry = change.retry
    used.cost = change.cost
    if not change.err:
        used.job_header = change.job_header
        used.seen = change.seen
        used.delay_ms = change.delay_ms
    if used != change:
        detail = (
            "complete allows result, and either err and retry, or job_header, seen and delay_ms"
        )
        raise Refusal("invalid", detail, field=path)


def progress_of(document: wire.RenewRequest) -> dict[str, bytes]:
    """Return the progress that a renewal reports, by task id. Raises ``Refusal`` with ``too_large``."""
    progress = {}
    for position, task in enumerate(document.tasks):
        if task.progress is UNSET:
            continue
        if len(task.progress) > wire.MAX_PROGRESS_BYTES:
            what = f"the progress has {len(task.progress)} bytes as JSON"
            field = f"tasks[{position}].progress"
            raise over_limit(
                "too_large", what, "max_progress_bytes", wire.MAX_PROGRESS_BYTES, field
            )
        progress[task.id] = bytes(task.progress)
    return progress


def job_document(task: wire.Task) -> wire.Job:
    """Return the job that a task stores. The task must come from a read, because only reads set its ``state``."""
    assert task.state is not UNSET
    return wire.Job(
        id=task.id,
        queue=work_queue_of(task.queue, task.origin),
        state=task.state,
        attempt=task.attempt,
        arguments=arguments_in(task.value or b""),
        group=task.group,
        key=task.key,
        progress=raw_header(task.job_header or b"").progress or UNSET,
        result=raw_result(task.result or b"").value or UNSET if task.state == "finished" else UNSET,
        error=task.cancelled or task.err or UNSET,
        parent=task.parent,
    )


def data_bytes(task: wire.Task) -> int:
    """Return the size of a task's value, job header and result."""
    return sum(
        [len(data or b"") for data in (task.value, task.value_b64, task.job_header, task.result)]
    )


def arguments_in(value: bytes | Raw) -> Raw:
    """Return a job's arguments: its value if that is a JSON object, and otherwise ``{}``."""
    return Raw(value if _OBJECT_START.match(memoryview(value)) else b"{}")


def without_outcome(header: bytes | Raw) -> Raw | UnsetType:
    """Return a job's header without the fields that its runs have added; UNSET if it has no such fields."""
    fields = fields_of(header)
    kept = {name: field for name, field in fields.items() if name not in _OUTCOME_FIELDS}
    return UNSET if len(kept) == len(fields) else Raw(json.encode(kept))


def fields_of(text: bytes | Raw) -> dict[str, Raw]:
    """Return the fields of a JSON object, or {} if the text is not a JSON object."""
    try:
        return _decode_object(text)
    except MsgspecError:
        return {}
