"""Log one line for each bulk action, export, import, and change of settings or members.

The node that receives the request logs the line when the request has ended, so a forwarded request is logged once.
``ACTIONS`` lists the audited requests, and a test fails if a request that can write is neither there nor exempt.
Source: ``docs/security.md``.
"""

import logging
import time
from collections.abc import Container, Mapping
from typing import Any, Final, NamedTuple, Self

from msgspec import UNSET

from raftq.wire.queue_settings import SETTING_NAMES
from raftq_cluster.core.outcomes import NotDone, Outcome, Refused
from raftq_cluster.core.request_header import UNLIMITED
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.refusals import refusal_of

# Workers declare their settings regularly, and are refused regularly if they may not. So of equal lines about settings,
# only this many are logged in each period. The next logged one says how many were omitted.
MAX_REPEATS: Final = 3
REPEAT_PERIOD_S: Final = 3_600
_MAX_TEXT_CHARS: Final = 320  # as long as the longest valid name or address
_WITHHELD: Final = "…"
_IGNORED: Final = ("claimant", "cursor", "idempotency_key", "max_results")
_RESULTS: Final = ("count", "counts", "deleted")  # the fields of replies that are logged

_log: Final = logging.getLogger(__name__)


class Subject(NamedTuple):
    """A kind of request. Its line has the values of ``fields``, but only the names of others, which can be private."""

    fields: Container[str]
    limits_repeats: bool = False


_QUEUES: Final = ("queue", "path", "queue_url", "queue_name", "source_arn", "destination_arn")
_BULK: Final = Subject({*_QUEUES, "to", "state", "since", "before", "force"})
_BACKUP: Final = Subject({"stale", "paused", "replace"})
_SETTINGS: Final = Subject(
    {*_QUEUES, *SETTING_NAMES, "pattern", "only", "group", "duration_ms"}, limits_repeats=True
)
_MEMBERS: Final = Subject(
    {"id", "peer", "voter", "undo", "by", "to", "prefix", "shard", "action", "force"}
)
# By the name of a verb, of an HTTP endpoint, or of an action of SQS.
ACTIONS: Final[Mapping[str, Subject]] = {
    **dict.fromkeys(("cancel", "requeue", "delete_tasks", "move_tasks", "delete_history"), _BULK),
    **dict.fromkeys(("PurgeQueue", "DeleteQueue", "StartMessageMoveTask"), _BULK),
    **dict.fromkeys(("backup", "import_state", "abandon_import"), _BACKUP),
    **dict.fromkeys(("configure", "configure_group", "pause_group", "resume_group"), _SETTINGS),
    **dict.fromkeys(("CreateQueue", "SetQueueAttributes"), _SETTINGS),
    **dict.fromkeys(("add_member", "remove_member", "ban_member", "promote_member"), _MEMBERS),
    **dict.fromkeys(("replace_member", "transfer", "upgrade_cluster", "move_prefix"), _MEMBERS),
}


def applies_to(action: str, request: Any) -> bool:
    """Return whether a request is audited. A dry run is not, nor is the cancellation or requeue of a single job."""
    if action not in ACTIONS or getattr(request, "dry_run", False):
        return False
    if action in ("cancel", "requeue"):
        return not request.key and len(request.ids or ()) != 1
    return action != "move_prefix" or request.action != "status"


class Line:
    """The line of one request. As a context manager, it is logged when its block ends.

    Attributes:
        reply: the reply of a successful request, for its counts.
        has_begun: whether the request has had an effect, so that it cannot count as refused any more.
    """

    def __init__(self, service: ServiceApi, action: str, request: Any) -> None:
        self.reply: object = None
        self.has_begun = False
        self._service = service
        self._action = action
        self._request = request

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        self.end(error)

    def end_with(self, outcome: Outcome) -> None:
        """Log the line of a request that is one operation."""
        self.end(refusal_of(outcome) if isinstance(outcome, Refused | NotDone) else None)

    def end(self, error: BaseException | None) -> None:
        """Log the line. A refusal is an error with an HTTP ``status`` below 500; any other may have had an effect."""
        subject = ACTIONS[self._action]
        fields: dict[str, Any] = {
            "action": self._action,
            "token": self._service.tenant.lstrip(UNLIMITED),
            "outcome": "done",
            "request": _shown(self._request, subject),
        }
        results = {
            name: getattr(self.reply, name) for name in _RESULTS if hasattr(self.reply, name)
        }
        if getattr(self.reply, "next", "") and not any(results.values()):
            return  # this page has changed nothing, and a further one follows
        fields |= results
        if error is not None:
            has_effect = self.has_begun or getattr(error, "has_effect", False)
            is_refused = getattr(error, "status", 500) < 500 and not has_effect
            fields["outcome"] = "refused" if is_refused else "unknown"
            fields["code"] = getattr(error, "code", "interrupted")
        if subject.limits_repeats:
            if (omitted := self._count_repeat(repr(fields))) is None:
                return
            fields |= {"omitted": omitted} if omitted else {}
        _log.info("audit", extra=fields)

    def _count_repeat(self, line: str) -> int | None:
        """Return None if a line must be omitted, or else how many equal ones were omitted before it."""
        seen, now_s = self._service.quotas.audit_lines, time.monotonic()
        since_s, count = seen.entries.get(line, (now_s, 0))
        if now_s - since_s >= REPEAT_PERIOD_S:
            seen.put(line, (now_s, 1), len(line))
            return max(0, count - MAX_REPEATS)
        seen.put(line, (since_s, count + 1), len(line))
        return 0 if count < MAX_REPEATS else None


def _shown(request: Any, subject: Subject) -> dict[str, Any]:
    """Return the fields that a request has set. ``request`` is a document, or the flags of an HTTP endpoint."""
    if isinstance(request, frozenset):
        return {flag: True for flag in sorted(request) if flag in subject.fields}
    shown = {}
    for name in request.__struct_fields__:
        value = getattr(request, name)
        is_unset = value in (UNSET, None, "", [], {}) or (not value and name not in subject.fields)
        if not (is_unset or name in _IGNORED):
            value = value[:_MAX_TEXT_CHARS] if isinstance(value, str) else value
            shown[name] = value if name in subject.fields else _WITHHELD
    return shown
