"""Explain an error on stderr in a few lines (what happened, why, what to do next), and choose the exit code.

``docs/cli.md`` lists the exit codes.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final, NamedTuple

import click

if TYPE_CHECKING:
    from raftq.errors import RaftqError
    from raftq.wire.documents import FailedPart

OK: Final = 0
ERROR: Final = 1
USAGE: Final = 2
CONFLICT: Final = 3
NOTHING: Final = 4  # no such task; a claim that found nothing
UNAVAILABLE: Final = 5  # no quorum, no leader, or no reachable node
DENIED: Final = 6
OUTCOME_UNKNOWN: Final = 7
INTERRUPTED: Final = 130  # 128 + SIGINT, as shells report it
BROKEN_PIPE: Final = 141  # 128 + SIGPIPE

_TRY_AGAIN: Final = "run the same command again"


class Advice(NamedTuple):
    """The exit code and the advice for one error code."""

    exit_code: int
    next: str = ""


_NO_NODE_REACHABLE: Final = Advice(
    UNAVAILABLE,
    "check that a node is running (raftqd dev starts one), and that --url or RAFTQ_URL has its address."
    " A new cluster opens its ports only when all its nodes are up: their logs say whom they wait for",
)
_BY_LIMIT: Final = {
    "max_tasks": "finish or delete tasks, or raise the limit: raftq queues set QUEUE --max-tasks N",
    "max_settings": "find unused ones with raftq queues settings, and run: raftq queues set PATTERN --clear",
    "max_sqs_queues": "list them: raftq queues settings",
    "max_unread_bytes": "see which signals the workflow waits for, and has not read: raftq get ID",
}
_OVER_QUOTA: Final = Advice(
    ERROR, "finish or delete tasks, or raise the prefix's quota in the nodes' tokens file"
)
_ADVICE: Final[dict[str, Advice]] = {
    "bad_request": Advice(USAGE),
    "invalid": Advice(USAGE),
    "too_large": Advice(USAGE, "send less, or start the nodes with a higher limit"),
    "unauthenticated": Advice(
        DENIED, "set RAFTQ_TOKEN or RAFTQ_TOKEN_FILE to a token that the nodes know"
    ),
    "forbidden": Advice(
        DENIED, "use a token with this permission, or grant it in the nodes' tokens file"
    ),
    "untrusted": Advice(
        DENIED,
        "check that --ca (RAFTQ_CA) has signed the node's certificate, and that the certificate has the name in --url",
    ),
    # The node does not know the request's path or verb.
    "not_found": Advice(
        NOTHING, "upgrade the node, if it runs an older version than this command: raftq version"
    ),
    "task_not_found": Advice(
        NOTHING,
        "see what happened to it, if it is gone: raftq get ID --history, or with its logs: raftq history --id ID."
        " To find a workflow's id: raftq workflows --key-prefix KEY",
    ),
    "schedule_not_found": Advice(NOTHING, "list them: raftq schedules"),
    "member_not_found": Advice(NOTHING, "list the nodes: raftq cluster"),
    "change_refused": Advice(CONFLICT, "look at the nodes: raftq cluster"),
    "import_refused": Advice(CONFLICT, "see docs/backup.md"),
    "events_gone": Advice(NOTHING, "follow the events from now on: leave --since out"),
    "dependency": Advice(CONFLICT, "look at the task: raftq get ID"),
    # A retry of a `raftq task fail` that was applied gets this too: it reads the task's new version, so it is another
    # request.
    "idempotency_key_reused": Advice(
        CONFLICT,
        "check whether your change was already applied; if not, choose another --idempotency-key",
    ),
    "store_full": Advice(
        ERROR, "finish or delete tasks, free disk space, or change the limit in the message"
    ),
    "too_busy": Advice(ERROR, _TRY_AGAIN),
    "request_timeout": Advice(ERROR, _TRY_AGAIN),
    "unavailable": Advice(UNAVAILABLE, "look at the nodes: raftq cluster"),
    "value_damaged": Advice(
        ERROR, 'delete the task or change its value: see "A value is damaged" in docs/recovery.md'
    ),
    "connection_lost": _NO_NODE_REACHABLE,
}
# How to find out whether a command was applied, by its name or that of its group. The commands that are not listed send
# one request, and take an idempotency key.
_EVENTS_CHECK: Final = "see whether it was applied: raftq get ID --history"
_CHECKS: Final = {
    "cancel": _EVENTS_CHECK,
    "requeue": _EVENTS_CHECK,
    "perfectqueue": _EVENTS_CHECK,
    "queues": "run the same command again, which is harmless, or look at the settings: raftq queues settings",
    "schedules pause": "see whether it was applied: raftq schedules",
    "schedules resume": "see whether it was applied: raftq schedules",
    "schedules rm": "see whether it was applied: raftq schedules",
    "cluster": "see whether it was applied: raftq cluster",
    "import": "run the same command again; it continues where it has stopped",
}
# These commands take a key, but may build their request from what they read. If the first one was applied, a retry is
# then another request, and is refused.
_DOCS_CHECK: Final = "see whether it was applied: raftq doc list NAMESPACE"
_CHECKS_AFTER_RETRY: Final = {
    "rm": _EVENTS_CHECK,
    "task done": _EVENTS_CHECK,
    "task fail": _EVENTS_CHECK,
    "task release": _EVENTS_CHECK,
    "task renew": "look at its version and lease: raftq get ID",
    "doc put": _DOCS_CHECK,
    "doc rm": _DOCS_CHECK,
}


def advise(error: BaseException, text: str) -> None:
    """Set what to do after ``error`` if its outcome is unknown. The first advice stays, as the most specific."""
    if getattr(error, "code", "") == "outcome_unknown":
        vars(error).setdefault("advice", text)


def advise_for_command(error: Exception, ctx: click.Context) -> None:
    """Say how to check or safely repeat the subcommand of ``ctx``, if its outcome is unknown."""
    name = ctx.command_path.partition(" ")[2]
    key = getattr(error, "idempotency_key", "")
    if check := _CHECKS.get(name) or _CHECKS.get(name.partition(" ")[0]):
        advise(error, check)
    elif key and any(param.name == "idempotency_key" for param in ctx.command.params):
        retry = f"within four minutes, run the command again with --idempotency-key {key}"
        check = _CHECKS_AFTER_RETRY.get(name)
        advise(error, f"{retry} (if that is refused, {check})" if check else retry)


def exit_code_of(error: "RaftqError") -> int:
    """Return the exit code for an error of the client library."""
    return _advice(error).exit_code


def _advice(error: "RaftqError") -> Advice:
    if error.code == "outcome_unknown":
        return Advice(OUTCOME_UNKNOWN, getattr(error, "advice", "look at the queues: raftq queues"))
    # A prefix's quota has the same name as a queue's setting.
    if error.limit_name == "max_tasks" and " for the prefix /" in error.detail:
        return _OVER_QUOTA
    if error.code == "store_full" and error.limit_name in _BY_LIMIT:
        return Advice(ERROR, _BY_LIMIT[error.limit_name])
    return _ADVICE.get(error.code, Advice(ERROR))


def explain(error: "RaftqError") -> Iterator[str]:
    """Yield the lines that explain an error of the client library to the user."""
    advice = _advice(error)
    where = f" (field {error.field})" if error.field else ""
    failed = getattr(error, "failed", ())  # the parts of a DependencyError
    detail = "nothing was changed" if failed else error.detail
    yield f"raftq: {detail}{where}"
    for part in failed:
        yield f"  {_describe_failed_part(part)}"
    if advice.next:
        yield f"  next: {advice.next}"
    yield f"  code: {error.code} (exit {advice.exit_code})"


def _describe_failed_part(part: "FailedPart") -> str:
    reasons = {
        "exists": "this id is in use",
        "missing": "it does not exist",
        "version": f"it has changed and has version {part.version} now",
        "claimed": f"{part.claimant} has claimed it" if part.claimant else "you do not hold it",
        "position": "its log does not end at this position",
        "cancelled": "it was cancelled",
        "unread_messages": "its inbox has a new message",
    }
    return f"{part.part} {part.id or part.key or ''}: {reasons.get(part.reason, part.reason)}"
