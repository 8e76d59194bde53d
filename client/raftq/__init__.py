"""raftq: a distributed task queue, replicated with Raft. This package is the client.

``import raftq`` takes almost no time: each name is loaded when it is first used.
"""

from importlib import import_module

# Type checkers recognize this name. It is not imported from typing, because that would be most of the import time.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, Final

    from raftq.app import App
    from raftq.client.async_client import AsyncClient
    from raftq.client.sync_client import Client
    from raftq.errors import (
        ChangeRefused,
        ConnectionLost,
        CursorExpired,
        DependencyError,
        ImportRefused,
        InternalError,
        InvalidRequest,
        JobFailed,
        JobNotFound,
        MisuseError,
        NotFound,
        OutcomeUnknown,
        Overloaded,
        PermissionDenied,
        ProtocolError,
        RaftqError,
        SignalConflict,
        SignalDropped,
        SignalTimeout,
        TooLarge,
        Unavailable,
        UntrustedCertificate,
        UpdateRejected,
        UpdateUnanswered,
    )
    from raftq.jobs import (
        Budget,
        CurrentJob,
        Job,
        JobFunction,
        Limit,
        PartialEnqueueError,
        Schedule,
        Status,
        Topic,
        as_completed,
        current_job,
        current_jobs,
    )
    from raftq.model.docs import Doc, DocChange, DocInsert, DocSet, DocTarget
    from raftq.model.history import HistoryPage, HistoryRecord, WorkflowPage
    from raftq.model.schedules import ScheduleInfo
    from raftq.model.streams import StreamEvent
    from raftq.model.task_logs import Append, Emit, Post, Trim
    from raftq.model.tasks import (
        Change,
        Delete,
        Insert,
        Modification,
        Modified,
        Renewed,
        Target,
        Task,
    )
    from raftq.transport.credentials import Credentials
    from raftq.worker import (
        Context,
        FatalWorkerError,
        JobLogHandler,
        Reject,
        RetryError,
        Snooze,
        StopWorker,
        Worker,
        WorkTimeoutError,
    )
    from raftq.workflows import (
        AsyncFlow,
        ChildCancelled,
        CodeChanged,
        CurrentStep,
        Flow,
        NondeterminismWarning,
        Signal,
        UpdateRequest,
        Workflow,
        WorkflowHandle,
        WorkflowReport,
        current_step,
    )

# A new public name goes into three lists: the imports above for type checkers, this one, and ``__all__``.
_EXPORTS: "Final" = {
    "raftq.app": ("App",),
    "raftq.client.sync_client": ("Client",),
    "raftq.client.async_client": ("AsyncClient",),
    "raftq.transport.credentials": ("Credentials",),
    "raftq.model.docs": ("Doc", "DocChange", "DocInsert", "DocSet", "DocTarget"),
    "raftq.model.history": ("HistoryPage", "HistoryRecord", "WorkflowPage"),
    "raftq.model.schedules": ("ScheduleInfo",),
    "raftq.model.streams": ("StreamEvent",),
    "raftq.model.task_logs": ("Append", "Emit", "Post", "Trim"),
    "raftq.errors": (
        "ChangeRefused",
        "ConnectionLost",
        "PermissionDenied",
        "DependencyError",
        "CursorExpired",
        "ImportRefused",
        "InvalidRequest",
        "JobFailed",
        "MisuseError",
        "NotFound",
        "JobNotFound",
        "OutcomeUnknown",
        "ProtocolError",
        "RaftqError",
        "SignalConflict",
        "SignalDropped",
        "SignalTimeout",
        "InternalError",
        "Overloaded",
        "TooLarge",
        "Unavailable",
        "UntrustedCertificate",
        "UpdateRejected",
        "UpdateUnanswered",
    ),
    "raftq.jobs": (
        "Budget",
        "CurrentJob",
        "Job",
        "JobFunction",
        "Limit",
        "PartialEnqueueError",
        "Schedule",
        "Status",
        "Topic",
        "as_completed",
        "current_job",
        "current_jobs",
    ),
    "raftq.model.tasks": (
        "Change",
        "Delete",
        "Insert",
        "Modification",
        "Modified",
        "Renewed",
        "Target",
        "Task",
    ),
    "raftq.worker": (
        "Context",
        "FatalWorkerError",
        "JobLogHandler",
        "Snooze",
        "Reject",
        "RetryError",
        "StopWorker",
        "WorkTimeoutError",
        "Worker",
    ),
    "raftq.workflows": (
        "AsyncFlow",
        "ChildCancelled",
        "CodeChanged",
        "CurrentStep",
        "Flow",
        "NondeterminismWarning",
        "Signal",
        "UpdateRequest",
        "Workflow",
        "WorkflowHandle",
        "WorkflowReport",
        "current_step",
    ),
}
_MODULE_OF: "Final" = {name: module for module, names in _EXPORTS.items() for name in names}

__all__ = [
    "App",
    "Append",
    "AsyncClient",
    "AsyncFlow",
    "Budget",
    "Change",
    "ChangeRefused",
    "ChildCancelled",
    "Client",
    "CodeChanged",
    "ConnectionLost",
    "Context",
    "Credentials",
    "CurrentJob",
    "CurrentStep",
    "CursorExpired",
    "Delete",
    "DependencyError",
    "Doc",
    "DocChange",
    "DocInsert",
    "DocSet",
    "DocTarget",
    "Emit",
    "FatalWorkerError",
    "Flow",
    "HistoryPage",
    "HistoryRecord",
    "ImportRefused",
    "Insert",
    "InternalError",
    "InvalidRequest",
    "Job",
    "JobFailed",
    "JobFunction",
    "JobLogHandler",
    "JobNotFound",
    "Limit",
    "MisuseError",
    "Modification",
    "Modified",
    "NondeterminismWarning",
    "NotFound",
    "OutcomeUnknown",
    "Overloaded",
    "PartialEnqueueError",
    "PermissionDenied",
    "Post",
    "ProtocolError",
    "RaftqError",
    "Reject",
    "Renewed",
    "RetryError",
    "Schedule",
    "ScheduleInfo",
    "Signal",
    "SignalConflict",
    "SignalDropped",
    "SignalTimeout",
    "Snooze",
    "Status",
    "StopWorker",
    "StreamEvent",
    "Target",
    "Task",
    "TooLarge",
    "Topic",
    "Trim",
    "Unavailable",
    "UntrustedCertificate",
    "UpdateRejected",
    "UpdateRequest",
    "UpdateUnanswered",
    "WorkTimeoutError",
    "Worker",
    "Workflow",
    "WorkflowHandle",
    "WorkflowPage",
    "WorkflowReport",
    "as_completed",
    "current_job",
    "current_jobs",
    "current_step",
]


def __getattr__(name: str) -> "Any":
    module = _MODULE_OF.get(name)
    if module is None:
        raise AttributeError(f"module 'raftq' has no attribute {name!r}")
    value = getattr(import_module(module), name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted(__all__)
