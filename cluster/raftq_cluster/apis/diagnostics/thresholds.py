"""How long a condition must last before it is a problem, and the limits that the checks share."""

from typing import Final

# A queue is unserved if no worker has asked for its tasks for this long. That is longer than a deployment takes to
# replace a worker, and short enough that operators are alerted within 15 seconds.
UNSERVED_MS: Final = 12_000
# A worker that holds no task is seen at least this often. That allows for the time in which nodes exchange their lists.
POLLING_MS: Final = 3_000
# A workflow or job is reported once it has been unable to continue for this long. The delay avoids false alarms during
# a rolling deploy, when a worker with the right version of the code may not have started yet.
STUCK_MS: Final = 20_000
# A growing queue is reported if workers would need longer than this to claim its whole backlog. In addition, one of its
# tasks must have been claimable for ``UNSERVED_MS``.
BACKLOG_MS: Final = 30_000
# A task counts as hung once a worker has held it for this long. Some jobs are exempt; see ``stalled_workers``.
STALLED_MS: Final = 60_000
# After a job has reported progress, this much time must pass before the job can count as hung.
PROGRESS_MS: Final = 300_000
# A queue is reported for high latency if one of its tasks has been claimable for longer than this.
LATE_MS: Final = 300_000

# At most this many problems of the same kind are reported.
MAX_PROBLEMS_PER_KIND: Final = 20
# Each check examines the tasks of at most this many queues.
MAX_QUEUES: Final = 100
MAX_GENERATIONS: Final = 8  # how deep a check follows the children of a workflow
