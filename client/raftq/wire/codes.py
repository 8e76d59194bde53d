"""The list of stable error codes, which servers, clients and documents share.

A code never changes its meaning. ``retryable`` says that the same request can succeed later, with the same idempotency
key. It does not imply that the request had no effect. Over HTTP, codes are sent in RFC 9457 problem documents.
"""

from typing import Final, NamedTuple


class Code(NamedTuple):
    """One refusal or failure. Every protocol uses the same codes."""

    name: str
    status: int  # HTTP status
    retryable: bool
    title: str


_ALL: Final = (
    # Caller errors: the same request will be refused again.
    Code("bad_request", 400, False, "The request is malformed"),
    Code("invalid", 400, False, "A field has an invalid value"),
    Code("unauthenticated", 401, False, "The token is missing or unknown"),
    Code("forbidden", 403, False, "The token does not allow this"),
    Code("not_found", 404, False, "There is nothing at this address"),
    Code("task_not_found", 404, False, "There is no such task"),
    Code("schedule_not_found", 404, False, "There is no such schedule"),
    Code("member_not_found", 404, False, "There is no such member of the cluster"),
    Code("method_not_allowed", 405, False, "This address does not accept this method"),
    Code("events_gone", 410, False, "The node no longer retains events this old"),
    Code(
        "dependency", 409, False, "Nothing was applied, because a part of the request was refused"
    ),
    Code("change_refused", 409, False, "The membership change was refused"),
    Code("import_refused", 409, False, "The file cannot be imported into this store"),
    Code("too_large", 413, False, "A size limit is exceeded"),
    Code("unsupported_media_type", 415, False, "The node does not support the format of the body"),
    Code("idempotency_key_reused", 422, False, "The idempotency key was used for another request"),
    # Temporary errors: try again later.
    Code("request_timeout", 408, True, "The request did not arrive in time"),
    Code("store_full", 429, True, "The node, or the queue, has reached its limit of stored data"),
    Code("too_busy", 429, True, "The node has too many requests, waiting clients or connections"),
    Code(
        "unavailable",
        503,
        True,
        "Nothing was applied, because the node cannot serve requests now",
    ),
    # Unknown outcome: retry with the same idempotency key to find out.
    Code("outcome_unknown", 504, True, "The request may or may not have been applied"),
    # Node errors.
    Code(
        "value_damaged", 500, False, "A task's value is damaged, and no reachable node has a copy"
    ),
    Code("internal", 500, False, "The node has an internal error"),
)

CODES: Final[dict[str, Code]] = {code.name: code for code in _ALL}
