"""The records of the job history, as the client returns them."""

from collections.abc import Mapping
from typing import Any

import msgspec
from msgspec import UNSET, Raw, Struct, UnsetType

from raftq.model.values import decode_json
from raftq.wire.history import Attempt, Gap, RecordedAction, RecordedSignal, RecordFields, Step
from raftq.wire.workflows import WorkflowReport


class HistoryRecord(RecordFields, frozen=True, kw_only=True):  # type: ignore[misc] # msgspec can freeze a subclass
    """A task or job that has ended. Times are milliseconds since the epoch, by the cluster's clock.

    ``truncated`` names ``value`` or ``result`` if only its start was recorded; it is then a string. ``result_omitted``
    says why a result was not recorded. ``by`` is the client that cancelled the task, and ``reason`` says why.
    ``token`` is the access token that has ended it, and ``via`` another that has carried out its cancellation. A record
    has its earlier ``attempts``, ``actions`` such as requeues, and a workflow's ``steps`` and ``signals``, only if you
    searched by ``id``.
    """

    headers: Mapping[str, str] = msgspec.field(default_factory=dict)
    truncated: tuple[str, ...] = ()
    attempts: tuple[Attempt, ...] = ()
    actions: tuple[RecordedAction, ...] = ()
    parents: tuple[str, ...] = ()
    steps: tuple[Step, ...] = ()
    signals: tuple[RecordedSignal, ...] = ()
    value_json: Raw | UnsetType = msgspec.field(default=UNSET, name="value")
    value_bytes: bytes | UnsetType = msgspec.field(default=UNSET, name="value_b64")
    result_json: Raw | UnsetType = msgspec.field(default=UNSET, name="result")

    @property
    def value(self) -> Any:
        """The task's value, which for a job has the arguments by name: decoded JSON, or bytes."""
        if not isinstance(self.value_bytes, UnsetType):
            return self.value_bytes
        return None if isinstance(self.value_json, UnsetType) else decode_json(self.value_json)

    @property
    def result(self) -> Any:
        """What the job returned, as decoded JSON."""
        return None if isinstance(self.result_json, UnsetType) else decode_json(self.result_json)

    def to_dict(self) -> dict[str, Any]:
        """Return all fields as a dict that can be written as JSON. Bytes become Base64."""
        document: dict[str, Any] = decode_json(msgspec.json.encode(self))
        return document


class HistoryPage(Struct, frozen=True, kw_only=True):
    """Records, newest first. ``next`` is the cursor of the next page, or "" after the last.

    ``gaps`` are the periods within the searched time from which records may be missing. In a search by ``id``,
    ``attempts`` are those that no record follows yet, oldest first, such as those of a job that is still retrying.
    """

    records: list[HistoryRecord]
    next: str
    gaps: list[Gap]
    attempts: tuple[Attempt, ...] = ()


class WorkflowPage(list[WorkflowReport]):
    """A list of workflows, the newest first.

    Attributes:
        next: the cursor for the following workflows, or "" if there are none.
        gaps: the periods from which the job history may lack ended workflows.
    """

    def __init__(self) -> None:
        super().__init__()
        self.next = ""
        self.gaps: list[Gap] = []
