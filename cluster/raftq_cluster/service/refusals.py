"""The exception :class:`Refusal`, with which the service reports every error to the servers of all protocols."""

from collections.abc import Sequence
from typing import Final

from msgspec import UNSET

from raftq.wire.codes import CODES
from raftq.wire.documents import FailedPart as FailedPartDocument
from raftq.wire.documents import ProblemDetails
from raftq.wire.formats import MalformedError
from raftq_cluster.core.outcomes import STORE_FULL, Failed, FailedDoc, NotDone, Refused

_TYPE_PREFIX = "urn:raftq:problem:"
RETRY_AFTER_MS = 1_000  # the delay that is suggested to clients for retryable refusals


class Refusal(Exception):  # noqa: N818 - a refusal is a response, not always an error
    """A request was refused, has failed, or has an unknown outcome. ``code`` is one of ``raftq.wire.codes``."""

    def __init__(
        self,
        code: str,
        detail: str,
        *,
        index: int | None = None,
        field: str = "",
        limit: int | None = None,
        limit_name: str = "",
    ) -> None:
        super().__init__(detail)
        self.code = code
        self.detail = detail
        self.index = index  # the log index of the state on which the refusal is based, if known
        self.field = field
        self.limit = limit
        self.limit_name = limit_name
        self.failed: Sequence[Failed] = ()
        self.has_effect = False  # see ``add_effect``
        # No retry is suggested after an unknown outcome, because without an idempotency key it could do the work twice.
        retry_later = CODES[code].retryable and code != "outcome_unknown"
        self.retry_after_ms = RETRY_AFTER_MS if retry_later else None

    def add_effect(self, effect: str) -> None:
        """Add to the message that the request may have been partly applied, as ``effect`` describes.

        A retryable error code is changed to ``outcome_unknown``, because the request may have had an effect.
        """
        self.has_effect = True
        self.detail += f"; {effect}: repeat the request"
        # ``store_full`` is not changed to ``outcome_unknown``. The client must see the real cause, because a retry
        # cannot succeed until there is space.
        if CODES[self.code].retryable and self.code != STORE_FULL:
            self.code = "outcome_unknown"
            self.retry_after_ms = None
            self.args = (self.detail,)

    @property
    def status(self) -> int:
        return CODES[self.code].status

    def problem(self) -> ProblemDetails:
        """Return the problem document (RFC 9457) for this refusal."""
        code = CODES[self.code]
        return ProblemDetails(
            type=_TYPE_PREFIX + code.name,
            title=code.title,
            status=code.status,
            detail=self.detail,
            code=code.name,
            retryable=code.retryable,
            index=UNSET if self.index is None else self.index,
            failed=[_failed_part(part) for part in self.failed] or UNSET,
            field=self.field or UNSET,
            limit=UNSET if self.limit is None else self.limit,
            limit_name=self.limit_name or UNSET,
            retry_after_ms=UNSET if self.retry_after_ms is None else self.retry_after_ms,
        )


INTERNAL: Final = Refusal("internal", "the node has an internal error; its log has the details")


def refusal_of(outcome: Refused | NotDone, index: int | None = None) -> Refusal:
    """Return the exception for an outcome that is not a success."""
    refusal = Refusal(outcome.code, outcome.detail, index=index)
    if isinstance(outcome, Refused):
        refusal.failed = outcome.failed
        if outcome.limit_name:
            refusal.limit_name = outcome.limit_name
            refusal.limit = outcome.limit
    return refusal


def refusal_of_document(error: MalformedError) -> Refusal:
    """Return the exception for a request that cannot be parsed, or has an invalid or oversized field."""
    if error.limit_name:
        return Refusal(
            "too_large",
            str(error),
            field=error.field,
            limit=error.limit,
            limit_name=error.limit_name,
        )
    return Refusal("invalid" if error.readable else "bad_request", str(error), field=error.field)


def over_limit(code: str, what: str, limit_name: str, limit: int, field: str = "") -> Refusal:
    """Return the exception for an exceeded limit, with the limit's name and value."""
    detail = f"{what}: the limit {limit_name} is {limit}"
    return Refusal(code, detail, field=field, limit=limit, limit_name=limit_name)


def _failed_part(part: Failed) -> FailedPartDocument:
    is_claimed = part.reason == "claimed"
    namespace, key = (part.namespace, part.key) if isinstance(part, FailedDoc) else ("", "")
    return FailedPartDocument(
        part=part.part,  # type: ignore[arg-type] # the core's constants are these literals
        index=part.position,
        id=part.id,
        reason=part.reason,  # type: ignore[arg-type] # the core's constants are these literals
        version=UNSET if part.version < 0 else part.version,
        claimant=part.claimant if is_claimed else UNSET,
        until=part.until if is_claimed else UNSET,
        namespace=namespace or UNSET,
        # If the failed part names a doc set, "" is a valid key, so send it. If the part names one doc by id, "" means
        # that the key is unknown, so omit it.
        key=key if namespace and (key or not part.id) else UNSET,
    )
