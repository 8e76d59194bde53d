"""Count what a worker has done since it was created."""

from dataclasses import asdict, dataclass


@dataclass(kw_only=True, slots=True)
class WorkerStats:
    """Counters, which only grow. Each claimed task ends up in exactly one of the six counters of the second group."""

    claimed: int = 0
    renewed: int = 0
    failed_claims: int = 0  # claim requests that returned an error
    failed_renewals: int = 0
    commit_retries: int = 0

    done: int = 0  # deleted, or changed as the handler said
    retried: int = 0
    moved: int = 0  # moved to another queue, including the dead-letter queue
    released: int = 0  # released without counting a failure
    lost: int = 0  # the lease expired or another client changed the task before the commit
    abandoned: int = 0  # left to expire, after a fatal error or when no commit succeeded

    def __str__(self) -> str:
        counted = [
            f"{name.replace('_', ' ')} {count}" for name, count in asdict(self).items() if count
        ]
        return ", ".join(counted) or "no task claimed"
