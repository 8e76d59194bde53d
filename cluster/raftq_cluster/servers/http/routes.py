"""The route table, from which the handlers and the OpenAPI document are built.

The routes of verbs come from ``raftq.wire.verbs``. An ``OperatorRoute`` is an HTTP-only endpoint, such as ``/metrics``.
The dashboard's routes are not in this table.
"""

from dataclasses import dataclass
from typing import Final

from raftq.wire.export_file import MEDIA_TYPE, AbandonReply, ImportReply
from raftq.wire.tokens import TokenReply
from raftq.wire.verbs import SPECS, VerbSpec

# Groups of error codes that routes can return. ``unauthenticated`` occurs only on a node with a tokens file.
_AUTHENTICATED_ERRORS: Final = (
    "unauthenticated",
    "forbidden",
    "bad_request",
    "invalid",
    "too_busy",
)
_EXPORT_AND_IMPORT_ERRORS: Final = (*_AUTHENTICATED_ERRORS, "unavailable")
_IMPORT_ONLY_ERRORS: Final = ("import_refused", "outcome_unknown")


@dataclass(frozen=True, kw_only=True, slots=True)
class OperatorRoute:
    """The route of an HTTP-only endpoint, such as ``/metrics``. Its handler is in ``operator_endpoints``."""

    method: str = "GET"
    path: str
    endpoint: str
    # The name and the description of each query parameter.
    parameters: tuple[tuple[str, str], ...] = ()
    # Whether the client must send a token. A node without a tokens file never requires one.
    needs_token: bool = False
    body_type: str = ""  # media type of the body, if there is one
    # The type of the JSON response. If it is None, the response is raw bytes in one of ``media_types``.
    reply: type | None = None
    media_types: tuple[str, ...] = ()
    errors: tuple[str, ...] = ("bad_request", "invalid")
    summary: str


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
        errors=_AUTHENTICATED_ERRORS,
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
                (
                    "Return 200 even if there is no leader, for example during a partition."
                    " The nodes of a new cluster open their ports only when all of them are up."
                ),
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

ROUTES: Final[tuple[VerbSpec | OperatorRoute, ...]] = (*SPECS.values(), *OPERATOR_ROUTES)
