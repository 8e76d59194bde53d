"""Count what a worker has done since it was created."""

from dataclasses import asdict, dataclass


@dataclass(kw_only=True, slots=True)
class WorkerStats:
    """A worker's counters, which only grow.

    When the worker is finished with a claimed task, exactly one of the counters from ``done`` to ``abandoned`` grows.
    """

    claimed: int = 0
    renewed: int = 0
    failed_claims: int = 0  # claim requests that returned an error
    failed_renewals: int = 0
    commit_retries: int = 0

    done: int = 0  # tasks that were handled, and then deleted or changed as the handler requested
    retried: int = 0
    moved: int = 0  # moved to another queue, including the dead-letter queue
    released: int = 0  # tasks that were given back to their queue without counting a failure
    lost: int = 0  # the lease expired or another client changed the task before the commit
    # Tasks whose lease the worker left to expire, after a fatal error or because every attempt to commit failed.
    abandoned: int = 0

    def __str__(self) -> str:
        counted = [
            f"{name.replace('_', ' ')} {count}" for name, count in asdict(self).items() if count
        ]
        return ", ".join(counted) or "no task claimed"
