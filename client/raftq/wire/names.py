"""What the name of a queue means, and the other constants on which clients and the state machine must agree.

The state machine imports this module and no other of the client. So it uses only the standard library, and **a change
here changes the state machine's rules** (``raftq_cluster.core.rules``).

Roles follow from names, because EntroQ's clients address these queues directly. For the work queue ``/shop/mail``:

- ``/shop/mail/err`` is its dead-letter queue.
- ``/shop/mail/done/gc=0`` is its done queue. A task in any queue with ``gc=0`` has *ended*, and is only kept.
- ``/shop/raftq-schedules`` has the schedules of its app.

A component of a path can have parameters: ``/sess=a;gc=1700000000/``. A backslash is dropped, and makes the next
character plain text, also a slash or a semicolon. A name without the literal text ``gc=`` has no ``gc`` parameter.

``gc`` is the time from which the contents of a queue or namespace can be deleted.
If there are several ``gc`` parameters, the last one counts. Its value is empty (delete at once), a number of seconds
since the epoch, or an RFC 3339 time with a zone. The syntax is that of EntroQ 1.12.
"""

import re
from functools import lru_cache
from typing import Final, Literal, TypeAlias

Role: TypeAlias = Literal["work", "dead_letter", "done", "schedules"]

_DEAD_LETTER_SUFFIX: Final = "/err"
_DONE_SUFFIX: Final = "/done/gc=0"
SCHEDULES_SUFFIX: Final = "/raftq-schedules"
TOPICS: Final = "raftq-topics"  # a topic is the queue ``APP/raftq-topics/NAME``
# The start of the refusal of a request that needs a newer log format.
NEEDS_UPGRADE: Final = "off until you run 'raftq cluster upgrade'"
# The ``reason_code`` of a signal whose sender is a token.
FROM_TOKEN: Final = "token"  # noqa: S105 - no secret
FUNCTIONS_SUFFIX: Final = "/raftq-functions"  # of the namespace with an app's function records
SQS_NAMESPACE: Final = "/sqs"  # has the definitions of SQS queues
SQS_PREFIX: Final = "/sqs/"  # of the queues that clients of the SQS API create

RESERVED_HEADER_PREFIX: Final = "raftq-"
# The job history does not record a task that has this header with the value "off".
HISTORY_HEADER: Final = "raftq-history"
# The task header that is "on" for a child that runs to its end even if its workflow is cancelled. On a task without a
# parent, it marks *cleanup*: work that an undo or a cancelled workflow has started, and that offboarding must not lose.
SHIELD_HEADER: Final = "raftq-shield"
# A child can be shielded without being cleanup, because it has an undo. So a cleanup child also has this header.
CLEANUP_HEADER: Final = "raftq-cleanup"

MAX_QUEUE_BYTES: Final = 256  # of a queue's name in UTF-8
MAX_JOB_QUEUE_BYTES: Final = MAX_QUEUE_BYTES - len(_DONE_SUFFIX)
MAX_GROUP_BYTES: Final = 64
POOL_PATTERN: Final = r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}"  # of the name of a worker pool
MAX_STREAM_BYTES: Final = 16 * 2**20
# Clients can set ``attempt`` and ``expired_leases`` up to this value, so nodes and workers stop counting here.
MAX_ATTEMPT: Final = 2**31 - 1
MAX_LEASE_MS: Final = 7 * 86_400_000
# After this many consecutive expired leases, a task runs alone. One is normal, for example after a deploy.
SUSPECT_EXPIRED_LEASES: Final = 2
ENDED_LEASE_MS: Final = 1  # a change with this lease ends it, and its ``err`` says why
MAX_EXPIRED_LEASES: Final = 10  # the default limit; so many suggest that a task crashes its workers
MAX_SNOOZE_MS: Final = 86_400_000  # of a group or queue; a single task can be snoozed for longer
MAX_PAUSE_REASON_CHARS: Final = 200
# A failed child of a workflow ends like a cancelled task, with one of these reason codes.
FAILURE_CODES: Final = ("failed", "leases_expired", "needs_fork", "undo_failed")

MALFORMED: Final = 1 << 80  # the time of an invalid value; later than any real time, so never due
_MAX_SECONDS: Final = 2**63 - 1
_PARAMETER: Final = "gc="
_TIME: Final = re.compile(
    r"(\d{4})-(\d\d)-(\d\d)T(\d\d):(\d\d):(\d\d)(?:\.(\d+))?(?:Z|([+-])(\d\d):(\d\d))", re.ASCII
)
_EPOCH_DAY: Final = 719_162  # days between the first of January of the years 1 and 1970


def role_of(queue: str) -> Role:
    """Return what a queue is for. ``Queue.role`` has the result."""
    if gc_after_ms(queue) == 0:
        return "done"
    if queue.endswith(_DEAD_LETTER_SUFFIX):
        return "dead_letter"
    return "schedules" if queue.endswith(SCHEDULES_SUFFIX) else "work"


def is_for_schedules(queue: str) -> bool:
    """Return whether only nodes may write a queue.

    That is so if it has schedules, or if a requeue could take its tasks to such a queue.
    """
    return SCHEDULES_SUFFIX in queue


def is_topic(queue: str) -> bool:
    """Return whether nodes copy the tasks of a queue to subscribers. Prefix moves in log format 2 depend on it."""
    return queue.rpartition("/")[0].endswith(f"/{TOPICS}") and role_of(queue) == "work"


def names_topics(path: str) -> bool:
    """Return whether a path or a prefix is about topics. One that is about a whole app leaves its topics alone."""
    return f"/{TOPICS}/" in f"{path}/"


def schedules_queue(function: str) -> str:
    """Return the queue that stores the schedules of the function ``APP/FUNCTION``."""
    return function.rpartition("/")[0] + SCHEDULES_SUFFIX


def work_queue_of(queue: str, origin: str = "") -> str:
    """Return the queue from which workers claim a task, given its current queue and its ``origin``."""
    while not origin and queue.endswith((_DONE_SUFFIX, _DEAD_LETTER_SUFFIX)):
        queue = queue.removesuffix(_DONE_SUFFIX).removesuffix(_DEAD_LETTER_SUFFIX)
    return origin or queue


def dead_letter_queue(queue: str) -> str:
    """Return the name of a work queue's dead-letter queue."""
    return companion_queue(queue, _DEAD_LETTER_SUFFIX)


@lru_cache(maxsize=1_024)  # each completion of a kept job asks
def done_queue(queue: str) -> str:
    """Return the name of a work queue's done queue."""
    return companion_queue(queue, _DONE_SUFFIX)


def companion_queue(queue: str, suffix: str) -> str:
    """Return a name with a suffix. A name that would be too long is first cut after a whole character."""
    kept = queue.encode(errors="replace")[: MAX_QUEUE_BYTES - len(suffix)]
    return kept.decode(errors="ignore") + suffix


@lru_cache(maxsize=1_024)  # the completion of a kept job asks several times
def is_done_queue(queue: str) -> bool:
    """Return whether the tasks of a queue have ended. Those of a dead-letter queue have not: they can be requeued."""
    return gc_after_ms(queue) == 0


def queues_of(queue: str) -> list[str]:
    """Return a function's queue, its dead-letter queue and its done queue."""
    return [queue, dead_letter_queue(queue), done_queue(queue)]


def is_sqs_queue(name: str) -> bool:
    """Return whether a name has the form ``/sqs/NAME``. Only such queues obey the setting ``retention_ms``."""
    return name.startswith(SQS_PREFIX) and "/" not in name[len(SQS_PREFIX) :]


def is_trusted_namespace(namespace: str) -> bool:
    """Return whether nodes or workers act on the docs of a namespace. Inserting one then needs ``change`` too."""
    return "/raftq-" in namespace


def prefix_of(name: str) -> str:
    """Return the first segment of a queue, namespace or pattern: ``mail`` for ``/mail/out`` and for ``mail``."""
    return name.lstrip("/").partition("/")[0]


def gc_after_ms(name: str) -> int | None:
    """Return the time, in ms since the epoch, from which the contents of a queue or namespace can be deleted.

    The result is None if the name has no ``gc`` parameter, and ``MALFORMED`` if the parameter's value is invalid.
    """
    if _PARAMETER not in name:
        return None
    values = [value for key, value in path_parameters(name) if key == "gc"]
    return parse_gc_time(values[-1]) if values else None


def path_parameters(name: str) -> list[tuple[str, str]]:
    """Return the ``(key, value)`` parameters of a path in order. Text before the first slash is ignored.

    ``/mail/sess=a;gc=0`` gives ``[("sess", "a"), ("gc", "0")]``.
    """
    pieces: list[str] = []  # the texts between separators; empty until the first slash
    is_escaped = False
    for char in name:
        if is_escaped or char not in "/;\\":
            if pieces:
                pieces[-1] += char
        elif char == "/" or (char == ";" and pieces):
            pieces.append("")
        is_escaped = char == "\\" and not is_escaped
    partitioned = [piece.partition("=") for piece in pieces]
    return [(key, value) for key, equals, value in partitioned if equals]


def parse_gc_time(value: str) -> int:
    """Return the time of a ``gc`` value in ms since the epoch, rounded up, or ``MALFORMED`` if the value is invalid."""
    if not value:
        return 0
    if value.isascii() and value.isdigit():
        # Check the length first, because ``int`` raises for a string with thousands of digits.
        digits = value.lstrip("0")
        seconds = int(digits or "0") if len(digits) < 20 else _MAX_SECONDS + 1
        return MALFORMED if seconds > _MAX_SECONDS else seconds * 1_000
    match = _TIME.fullmatch(value)
    return MALFORMED if match is None else _time_ms(match)


def _time_ms(match: re.Match[str]) -> int:
    year, month, day, hour, minute, second = map(int, match.groups()[:6])
    fraction, sign, zone_hours, zone_minutes = match.groups()[6:]
    offset_hours, offset_minutes = int(zone_hours or 0), int(zone_minutes or 0)
    if hour > 23 or minute > 59 or second > 59 or offset_hours > 23 or offset_minutes > 59:
        return MALFORMED
    days = _days_since_epoch(year, month, day)
    if days is None:
        return MALFORMED
    offset = offset_hours * 60 + offset_minutes
    minutes = (days * 24 + hour) * 60 + minute - (-offset if sign == "-" else offset)
    nanoseconds = int((fraction or "").ljust(9, "0")[:9])
    return (minutes * 60 + second) * 1_000 + (nanoseconds + 999_999) // 1_000_000


def _days_since_epoch(year: int, month: int, day: int) -> int | None:
    """Return a date's days since the epoch, or None if it is invalid. Unlike ``datetime``, allow the year 0."""
    is_leap = year % 4 == 0 and (year % 100 != 0 or year % 400 == 0)
    month_lengths = [31, 29 if is_leap else 28, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31]
    if not (1 <= month <= 12 and 1 <= day <= month_lengths[month - 1]):
        return None
    years = year - 1  # complete years since the year 1; -1 for the year 0
    leap_days = years // 4 - years // 100 + years // 400
    return years * 365 + leap_days + sum(month_lengths[: month - 1]) + day - 1 - _EPOCH_DAY


def key_conflict(queue: str, key: str, group: str, holder_group: str) -> str:
    """Return why a task of ``group`` cannot have a key that a task of ``holder_group`` holds, or "" if it can.

    The text omits the holder's group, because the other tenant may get to read it.
    """
    if not group or holder_group in ("", group):
        return ""
    return (
        f'the key "{key}" of {queue} is held by another group than "{group}": put the tenant into the key, as in'
        f' "{group}/{key}". If tenants share this job, give it no group (group=None)'
    )
