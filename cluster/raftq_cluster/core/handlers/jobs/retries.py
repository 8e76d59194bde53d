"""The retry policy of a queue, which its settings ``attempts`` and ``backoff_ms`` define.

It applies only to a completion that asks for it (``ChangeOptions.retries``). Python and TypeScript workers and EntroQ's
clients count attempts with ordinary changes, so a setting never overrides their own limits.

A retry is the same change that such a worker would send. So it has no rules of its own for groups, keys, limits,
dependents or expiry.
"""

from typing import Final
from zlib import crc32

from raftq.wire.names import MAX_ATTEMPT
from raftq_cluster.core import operations as op
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.settings import SettingsRow
from raftq_cluster.core.tables.task import Task
from raftq_cluster.core.transitions import queue_controls

# The defaults equal those of the workers, but are rules of the log format, and so cannot follow them.
DEFAULT_ATTEMPTS: Final = 20
DEFAULT_BACKOFF_MS: Final = 1_000
MAX_DOUBLED_MS: Final = 3_600_000


def policy_of(settings: SettingsRow) -> tuple[int, int]:
    """Return the ``attempts`` and ``backoff_ms`` that apply under a queue's effective settings."""
    backoff_ms = DEFAULT_BACKOFF_MS if settings.backoff_ms is None else settings.backoff_ms
    return settings.attempts or DEFAULT_ATTEMPTS, backoff_ms


def next_attempt(state: State, task: Task, completion: op.Change) -> op.Change | None:
    """Return the change that counts a failure and delays the task, or None if that was its last attempt."""
    attempts, backoff_ms = policy_of(queue_controls.settings_of(state, task.queue.name))
    failures = min(max(task.shared.attempt, 0) + 1, MAX_ATTEMPT)
    # A task in a dead-letter queue has nowhere else to go. Without a delay, its worker would claim it again at once.
    if failures >= attempts and task.queue.role != "dead_letter":
        return None
    asked = completion.options_or_default
    return op.Change(
        completion.id,
        completion.version,
        # A delay would let a blocked task run before its dependencies have ended.
        arrival=op.KEEP if task.shared.after else op.DELAY,
        ms=_delay_ms(task.id, failures, backoff_ms),
        attempt=failures,
        err=completion.err,
        options=op.ChangeOptions(log=asked.log, cost=asked.cost),
    )


def _delay_ms(id_: str, failures: int, backoff_ms: int) -> int:
    """Return ``backoff_ms``, doubled for each earlier failure, and shortened by up to half.

    The jitter comes from the task, and not from the entry's random numbers, so that a dry run gets the same delay.
    """
    doublings = min(failures - 1, MAX_DOUBLED_MS.bit_length())
    longest_ms = min(backoff_ms << doublings, max(backoff_ms, MAX_DOUBLED_MS))
    jitter = crc32(f"{failures} {id_}".encode())  # below 2**32
    return longest_ms - longest_ms * jitter // 2**33
