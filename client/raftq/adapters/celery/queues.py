"""Count the tasks in an application's queues, and empty the queues."""

from collections.abc import Sequence

from raftq.client.sync_client import Client


def count_ready(client: Client, queues: Sequence[str]) -> int:
    """Count the tasks that wait only for a worker."""
    return sum(queue.ready for queue in client.queues(exact=queues))


def count_waiting(client: Client, queues: Sequence[str]) -> int:
    """Count the unclaimed tasks, including those that wait for their ETA."""
    return sum(queue.ready + queue.delayed for queue in client.queues(exact=queues))


def purge(client: Client, queues: Sequence[str]) -> int:
    """Delete the unclaimed tasks, and return how many were deleted."""
    return sum(client.delete_tasks(queue=queue) for queue in queues)
