"""The route table, from which the handlers and the OpenAPI document are built.

The document of a POST or PUT request comes from its body, unless the path has fields such as ``{id}``. The document of
any other request comes from its query string and its path.

A ``VerbRoute`` exposes a verb that the text protocol also has. An ``OperatorRoute`` is an HTTP-only endpoint, such as
``/metrics``. The dashboard's routes are not in this table.
"""

import re
from dataclasses import dataclass
from typing import Final

from raftq.wire.export_file import MEDIA_TYPE, AbandonReply, ImportReply
from raftq.wire.tokens import TokenReply

# Groups of error codes that routes can return. ``unauthenticated`` occurs only on a node with a tokens file.
_REQUEST_ERRORS: Final = (
    "unauthenticated",
    "forbidden",
    "bad_request",
    "invalid",
    "not_acceptable",
    "too_large",
    "too_busy",
)
_BODY_ERRORS: Final = (*_REQUEST_ERRORS, "unsupported_media_type", "request_timeout")
_WRITE_ERRORS: Final = (*_BODY_ERRORS, "idempotency_key_reused", "unavailable", "outcome_unknown")

_DELIVERY_ERRORS: Final = (
    *_BODY_ERRORS,
    "task_not_found",
    "store_full",
    "unavailable",
    "outcome_unknown",
    "value_damaged",
)
_MEMBER_ERRORS: Final = ("member_not_found", "change_refused", "unavailable", "outcome_unknown")

_AUTHENTICATED_ERRORS: Final = (
    "unauthenticated",
    "forbidden",
    "bad_request",
    "invalid",
    "too_busy",
)
_EXPORT_AND_IMPORT_ERRORS: Final = (*_AUTHENTICATED_ERRORS, "unavailable")
_IMPORT_ONLY_ERRORS: Final = ("not_acceptable", "import_refused", "outcome_unknown")


@dataclass(frozen=True, kw_only=True, slots=True)
class VerbRoute:
    """The path of a verb in ``service.verbs``."""

    method: str = "GET"
    path: str
    verb: str
    # The error codes that the route can return, besides ``internal``.
    errors: tuple[str, ...] = (*_REQUEST_ERRORS, "unavailable")
    summary: str
    streams: bool = False  # whether it streams to clients that accept ``text/event-stream``

    @property
    def path_fields(self) -> list[str]:
        """The fields of the document that come from the path, such as ``id`` in ``/v1/tasks/{id}``."""
        return re.findall(r"{(\w+)}", self.path)

    @property
    def takes_body(self) -> bool:
        """Whether the document comes from the body."""
        return self.method in {"POST", "PUT"} and not self.path_fields


@dataclass(frozen=True, kw_only=True, slots=True)
class OperatorRoute:
    """The path of an endpoint in ``operator_endpoints``."""

    method: str = "GET"
    path: str
    endpoint: str
    parameters: tuple[tuple[str, str], ...] = ()  # name and description
    needs_token: bool = False  # applies only if the node has a tokens file
    body_type: str = ""  # media type of the body, if there is one
    reply: type | None = None  # the response's document type; None: raw bytes of ``media_types``
    media_types: tuple[str, ...] = ()
    errors: tuple[str, ...] = ("bad_request", "invalid")
    summary: str


VERB_ROUTES: Final = (
    VerbRoute(
        method="POST",
        path="/v1/claim",
        verb="claim",
        errors=_WRITE_ERRORS,
        summary="Claim ready tasks from one or more queues",
    ),
    VerbRoute(
        method="POST",
        path="/v1/modify",
        verb="modify",
        errors=(*_WRITE_ERRORS, "dependency", "store_full"),
        summary="Insert, change and delete tasks and docs atomically",
    ),
    VerbRoute(
        method="POST",
        path="/v1/modify-and-claim",
        verb="modify_and_claim",
        errors=(*_WRITE_ERRORS, "store_full"),
        summary="Finish a task and claim the next in one request",
    ),
    VerbRoute(
        method="POST",
        path="/v1/renew",
        verb="renew",
        errors=_WRITE_ERRORS,
        summary="Extend the leases of claimed tasks",
    ),
    VerbRoute(
        method="POST",
        path="/v1/forget",
        verb="forget",
        errors=(*_BODY_ERRORS, "unavailable", "outcome_unknown"),
        summary="Delete idempotency keys whose responses have been received",
    ),
    VerbRoute(path="/v1/queues", verb="queues", summary="Count the tasks in queues"),
    VerbRoute(
        path="/v1/tasks",
        verb="tasks",
        errors=(*_REQUEST_ERRORS, "unavailable", "value_damaged"),
        summary="List tasks by queue or id",
    ),
    VerbRoute(
        path="/v1/tasks/{id}",
        verb="task",
        errors=(*_REQUEST_ERRORS, "task_not_found", "unavailable", "value_damaged"),
        summary="Get one task, or wait until it changes",
    ),
    VerbRoute(path="/v1/tasks/{id}/history", verb="history", summary="List the events of one task"),
    VerbRoute(
        path="/v1/tasks/{id}/reason",
        verb="reason",
        errors=(*_REQUEST_ERRORS, "task_not_found", "unavailable"),
        summary="Explain why a task is not running",
    ),
    VerbRoute(
        path="/v1/jobs/{id}",
        verb="job",
        errors=(*_REQUEST_ERRORS, "task_not_found", "unavailable", "value_damaged"),
        summary="Get the state and the result of a job, or wait until it ends",
    ),
    VerbRoute(
        path="/v1/events",
        verb="events",
        errors=(*_REQUEST_ERRORS, "events_gone", "unavailable"),
        summary="List or stream the events of tasks and settings",
        streams=True,
    ),
    VerbRoute(path="/v1/failures", verb="failures", summary="Count failed tasks by error"),
    VerbRoute(
        path="/v1/failure",
        verb="failure",
        errors=(*_REQUEST_ERRORS, "task_not_found", "unavailable"),
        summary="Explain an error: common attributes of its tasks, and preceding changes",
    ),
    VerbRoute(
        path="/v1/problems", verb="problems", summary="List the problems that need an operator"
    ),
    VerbRoute(
        path="/v1/workers",
        verb="workers",
        errors=_REQUEST_ERRORS,
        summary="List workers",
    ),
    VerbRoute(path="/v1/series", verb="series", summary="Get the throughput of the last hour"),
    VerbRoute(
        path="/v1/durations",
        verb="durations",
        summary="Get wait time and run time percentiles for the last hour",
    ),
    VerbRoute(path="/v1/history", verb="search_history", summary="Search the job history"),
    VerbRoute(
        path="/v1/history/stats",
        verb="history_stats",
        summary="Get throughput, failures and run times from the job history",
    ),
    VerbRoute(
        method="POST",
        path="/v1/history/delete",
        verb="delete_history",
        errors=(*_BODY_ERRORS, "store_full", "unavailable", "outcome_unknown"),
        summary="Delete records of the job history on all nodes",
    ),
    VerbRoute(
        path="/v1/workflows",
        verb="workflows",
        summary="List workflows, or get one with its timeline",
    ),
    VerbRoute(
        method="POST",
        path="/v1/workflows/start",
        verb="start_workflow",
        errors=(*_WRITE_ERRORS, "store_full"),
        summary="Start a workflow",
    ),
    VerbRoute(
        method="POST",
        path="/v1/workflows/signal",
        verb="signal_workflow",
        errors=_DELIVERY_ERRORS,
        summary="Send a signal to a workflow",
    ),
    VerbRoute(
        method="POST",
        path="/v1/workflows/cancel",
        verb="cancel_workflow",
        errors=_DELIVERY_ERRORS,
        summary="Cancel a workflow, which runs its compensations",
    ),
    VerbRoute(
        method="POST",
        path="/v1/workflows/fork",
        verb="fork_workflow",
        errors=_DELIVERY_ERRORS,
        summary="Run a workflow again from one of its steps",
    ),
    VerbRoute(path="/v1/docs", verb="docs", summary="List the docs of a namespace"),
    VerbRoute(
        method="POST",
        path="/v1/docs/claim",
        verb="claim_docs",
        errors=(*_WRITE_ERRORS, "dependency", "store_full"),
        summary="Claim doc sets atomically",
    ),
    VerbRoute(path="/v1/namespaces", verb="namespaces", summary="Count the docs in namespaces"),
    VerbRoute(path="/v1/time", verb="time", summary="Get the cluster time"),
    VerbRoute(
        path="/v1/cluster",
        verb="cluster",
        errors=_REQUEST_ERRORS,
        summary="List the members of the cluster, as this node sees them",
    ),
    VerbRoute(
        method="POST",
        path="/v1/cluster/members",
        verb="add_member",
        errors=(*_BODY_ERRORS, *_MEMBER_ERRORS),
        summary="Add a node to the cluster",
    ),
    VerbRoute(
        method="DELETE",
        path="/v1/cluster/members/{id}",
        verb="remove_member",
        errors=(*_REQUEST_ERRORS, *_MEMBER_ERRORS),
        summary="Remove a member from the cluster",
    ),
    VerbRoute(
        method="POST",
        path="/v1/cluster/ban",
        verb="ban_member",
        errors=(*_BODY_ERRORS, *_MEMBER_ERRORS),
        summary="Remove a node and ban it from rejoining",
    ),
    VerbRoute(
        method="POST",
        path="/v1/cluster/members/{id}/promote",
        verb="promote_member",
        errors=(*_REQUEST_ERRORS, *_MEMBER_ERRORS),
        summary="Promote a learner to voter",
    ),
    VerbRoute(
        method="POST",
        path="/v1/cluster/replace",
        verb="replace_member",
        errors=(*_BODY_ERRORS, *_MEMBER_ERRORS),
        summary="Replace a member with another node",
    ),
    VerbRoute(
        method="POST",
        path="/v1/cluster/transfer",
        verb="transfer",
        errors=(*_BODY_ERRORS, *_MEMBER_ERRORS),
        summary="Transfer leadership",
    ),
    VerbRoute(
        method="POST",
        path="/v1/cluster/upgrade",
        verb="upgrade_cluster",
        errors=(*_BODY_ERRORS, *_MEMBER_ERRORS),
        summary="Finalize a rolling upgrade",
    ),
    VerbRoute(
        method="POST",
        path="/v1/cluster/verify",
        verb="verify",
        errors=(*_BODY_ERRORS, "unavailable", "outcome_unknown"),
        summary="Verify that all replicas are consistent",
    ),
    VerbRoute(
        method="POST",
        path="/v1/cluster/move",
        verb="move_prefix",
        errors=(*_BODY_ERRORS, "change_refused", "unavailable", "outcome_unknown"),
        summary="Move a prefix to another shard",
    ),
    VerbRoute(path="/v1/settings", verb="settings", summary="List the settings of queues"),
    VerbRoute(
        method="PUT",
        path="/v1/settings",
        verb="configure",
        errors=_WRITE_ERRORS,
        summary="Replace the settings of the queues that match a pattern",
    ),
)

OPERATOR_ROUTES: Final = (
    OperatorRoute(
        path="/v1/backup",
        endpoint="backup",
        needs_token=True,
        parameters=(
            ("stale", "Export this node's local state, which may be stale, and no other shard."),
            (
                "error_frame",
                "If the export fails midway, end the file with the error, instead of aborting the response.",
            ),
        ),
        media_types=(MEDIA_TYPE,),
        errors=_EXPORT_AND_IMPORT_ERRORS,
        summary="Export the full state as one file",
    ),
    OperatorRoute(
        method="POST",
        path="/v1/import",
        endpoint="import_state",
        needs_token=True,
        parameters=(
            ("paused", "Pause all queues, so that nothing runs yet."),
            ("replace", "Delete all existing data, once the whole file has been verified."),
        ),
        body_type=MEDIA_TYPE,
        reply=ImportReply,
        errors=(
            *_EXPORT_AND_IMPORT_ERRORS,
            *_IMPORT_ONLY_ERRORS,
            "unsupported_media_type",
            "request_timeout",
            "store_full",
        ),
        summary="Import an exported file into an empty store, or resume an import",
    ),
    OperatorRoute(
        method="DELETE",
        path="/v1/import",
        endpoint="abandon_import",
        needs_token=True,
        reply=AbandonReply,
        errors=(*_EXPORT_AND_IMPORT_ERRORS, *_IMPORT_ONLY_ERRORS),
        summary="Delete the data of an unfinished import",
    ),
    OperatorRoute(
        path="/v1/token",
        endpoint="token",
        needs_token=True,
        reply=TokenReply,
        errors=(*_AUTHENTICATED_ERRORS, "not_acceptable"),
        summary="Get the name and the permissions of the token in this request",
    ),
    OperatorRoute(
        path="/livez",
        endpoint="livez",
        media_types=("text/plain",),
        summary="Liveness probe. Depends on neither a leader nor the disk",
    ),
    OperatorRoute(
        path="/readyz",
        endpoint="readyz",
        parameters=(
            (
                "noleader",
                "Return 200 even if there is no leader, for example while a cluster is being formed.",
            ),
        ),
        media_types=("text/plain",),
        errors=("bad_request", "invalid", "unavailable"),
        summary="Readiness probe: there is a leader, and the node has caught up",
    ),
    OperatorRoute(
        path="/metrics",
        endpoint="metrics",
        needs_token=True,
        media_types=("text/plain", "application/openmetrics-text"),
        errors=_AUTHENTICATED_ERRORS,
        summary="Prometheus metrics",
    ),
    OperatorRoute(
        path="/openapi.json",
        endpoint="openapi",
        media_types=("application/json",),
        summary="This document",
    ),
)

ROUTES: Final[tuple[VerbRoute | OperatorRoute, ...]] = (*VERB_ROUTES, *OPERATOR_ROUTES)
