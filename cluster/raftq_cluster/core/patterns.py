"""Queue name patterns, and the parts of queue names that have a special meaning.

A pattern is a queue's name, or a prefix followed by ``*``. Settings and permissions use patterns.
"""

from typing import Final

DEAD_LETTER_SUFFIX: Final = "/err"
# Suffix of queues that keep finished jobs for a while; the same as in ``raftq.jobs.job_state``.
FINISHED_SUFFIX: Final = "/done/gc=0"
SCHEDULES_SUFFIX: Final = "/schedules"
# Suffix of the namespace with an app's function records; the same as in ``raftq.jobs.scheduling.deploy_sync``.
FUNCTIONS_SUFFIX: Final = "/raftq-functions"
# The docs that order all nodes to delete records of the history. Clients cannot name it, because of the space. An
# import adds to these docs and never deletes them, because the history outlives it, also on a node that is down.
DELETIONS_NAMESPACE: Final = "history deletions"
SQS_PREFIX: Final = "/sqs/"  # the same as in ``raftq.wire.queues``
_MAX_QUEUE_BYTES: Final = 256  # the maximum length of a queue's name in UTF-8


def companion_queue(queue: str, suffix: str) -> str:
    """Return the name of a companion queue such as ``QUEUE/err``, truncating ``queue`` if it is too long."""
    return queue.encode()[: _MAX_QUEUE_BYTES - len(suffix)].decode(errors="ignore") + suffix


def is_sqs_queue(name: str) -> bool:
    """Return whether a name has the form ``/sqs/NAME``. Only such queues obey the setting ``retention_ms``."""
    return name.startswith(SQS_PREFIX) and "/" not in name[len(SQS_PREFIX) :]


def prefix_of(name: str) -> str:
    """Return the first segment of a queue, namespace or pattern: ``mail`` for ``/mail/out`` and for ``mail``."""
    return name.lstrip("/").partition("/")[0]


def matches(pattern: str, name: str) -> bool:
    """Return whether a pattern matches a name."""
    return pattern == name or (pattern.endswith("*") and name.startswith(pattern[:-1]))
