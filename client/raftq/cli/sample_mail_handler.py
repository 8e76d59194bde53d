"""The handler of the sample worker that ``raftqd dev`` starts. It prints the address and sends no mail."""

from typing import Any

from raftq.model.tasks import Task
from raftq.worker import Reject


def send(task: Task) -> None:
    """Accept a task whose value has an e-mail address under ``to``.

    Raises:
        Reject: there is no address. The worker then moves the task to the dead-letter queue, with this error.
    """
    value: Any = task.value
    to = value.get("to") if isinstance(value, dict) else None
    if not isinstance(to, str) or "@" not in to:
        print(f"sample worker: {to!r} has no @, so the task goes to {task.queue}/err", flush=True)
        raise Reject(f"{to!r} is not an address")
    print(f"sample worker: sent to {to!r}", flush=True)
