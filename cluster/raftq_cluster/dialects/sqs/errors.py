"""Errors as SQS reports them, and their translation from raftq's refusals."""

from typing import Final

from raftq_cluster.service.refusals import Refusal

_PREFIX: Final = "AWS.SimpleQueueService."
# The codes of the query protocol, where they differ from the error's name. SDKs show them in the JSON protocol too.
_QUERY_CODES: Final = {
    "QueueDoesNotExist": _PREFIX + "NonExistentQueue",
    "QueueNameExists": "QueueAlreadyExists",
    **{
        name: _PREFIX + name
        for name in (
            "BatchEntryIdsNotDistinct", "BatchRequestTooLong", "EmptyBatchRequest", "InvalidBatchEntryId",
            "MessageNotInflight", "TooManyEntriesInBatchRequest", "UnsupportedOperation",
        )
    },
}  # fmt: skip
# By raftq's code. SDKs retry the statuses 500, 502, 503 and 504, and errors named RequestThrottled or RequestTimeout.
_REFUSALS: Final = {
    "bad_request": ("SerializationException", 400),
    "unauthenticated": ("InvalidClientTokenId", 401),
    "forbidden": ("AccessDenied", 403),
    "request_timeout": ("RequestTimeout", 408),
    "too_busy": ("RequestThrottled", 429),
    "store_full": ("RequestThrottled", 429),
    "unavailable": ("ServiceUnavailable", 503),
    "outcome_unknown": ("OutcomeUnknown", 504),
    "internal": ("InternalFailure", 500),
}
_SHOWN_CHARS: Final = 100


class SqsError(Exception):
    """The failure of a request, or of one entry of a batch. ``name`` is the error's name in the API reference."""

    def __init__(self, name: str, message: str, status: int = 400) -> None:
        super().__init__(message)
        self.name = name
        self.message = message
        self.status = status
        self.code = _QUERY_CODES.get(name, name)
        self.fault = "Sender" if status < 500 else "Receiver"


def error_of(refusal: Refusal) -> SqsError:
    """Return the error for a refusal."""
    name, status = _REFUSALS.get(refusal.code, ("InvalidParameterValue", refusal.status))
    return SqsError(name, refusal.detail, status)


def invalid(message: str) -> SqsError:
    """Return the error for a parameter with an invalid value."""
    return SqsError("InvalidParameterValue", message)


def missing(parameter: str) -> SqsError:
    """Return the error for a required parameter that is absent or empty."""
    return SqsError("MissingParameter", f"The request must contain the parameter {parameter}.")


def in_range(parameter: str, value: int, lowest: int, highest: int) -> int:
    """Return a parameter's value, or raise ``InvalidParameterValue``."""
    if not lowest <= value <= highest:
        raise invalid(f"{parameter} must be from {lowest} to {highest}.")
    return value


def quoted(text: str) -> str:
    """Return the start of a client's text for an error message, with control characters escaped."""
    return repr(text[:_SHOWN_CHARS])
