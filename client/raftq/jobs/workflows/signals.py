"""Signals: a job waits for a value (the answer), which a person or another program sends.

An open signal is a task in a queue such as ``/shop/order/ask=approval;gc=1``, so this queue lists the orders that
wait for an approval. The job is blocked until that task ends. An answer moves the task to
``/shop/order/ask=approval;gc=0``. A task in that queue counts as ended, so the node unblocks the job. The node deletes
an unanswered signal at its timeout, or when no job waits for it any more.

``gc=`` is not a flag but a time, in seconds since 1970, from which the node deletes the queue's tasks when they become
ready. The times 0 and 1 have passed, so in both queues a task is deleted at its arrival time. The two differ because
only ``gc=0`` marks a task as ended.

An answer that arrives before the job waits is inserted with the signal's id. Task ids are unique, so whichever comes
second finds the other, and each signal has only one answer.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable
from hashlib import blake2b
from typing import Any, Final

import msgspec

from raftq.client.async_client import AsyncClient
from raftq.errors import DependencyError
from raftq.jobs import job_state
from raftq.jobs.cancel_and_rerun import MAX_TRIES, RETRY_PAUSE_S
from raftq.jobs.serialization.arguments import encode
from raftq.model.tasks import Insert, Task

ANSWER: Final = "answer"  # the field of a signal's value that holds the answer
MAX_ANSWER_BYTES: Final = 16 * 1024
# How long an unread answer is kept, and how long a signal without a timeout stays open.
KEPT_MS: Final = 365 * 86_400_000
_NAME: Final = re.compile(r"[\w.-]{1,40}", re.ASCII)
_ID_BYTES: Final = 12


def check_name(name: str) -> str:
    """Return ``name`` if it is a valid signal name, which becomes part of a queue name. Else raise ValueError."""
    if not _NAME.fullmatch(name):
        raise ValueError(
            f"{name!r} is not a valid signal name: use up to 40 letters, digits, . _ -"
        )
    return name


def open_queue(queue: str, name: str) -> str:
    """Return the queue of the open signals called ``name``, for the jobs in ``queue``."""
    return f"{queue}{job_state.SIGNAL_INFIX}{name};gc=1"


def answered_queue(queue: str, name: str) -> str:
    """Return the queue of the answered signals called ``name``, for the jobs in ``queue``."""
    return f"{queue}{job_state.SIGNAL_INFIX}{name};gc=0"


def signal_id(unique_id: str, name: str) -> str:
    """Return the task id of a signal, from the job's ``unique_id`` and the signal's name."""
    return blake2b(f"{unique_id} {name}".encode(), digest_size=_ID_BYTES).hexdigest()


def call_of(name: str) -> str:
    """Return the ``call`` text of the step that waits for this signal."""
    return f'wait_for("{name}")'


async def send(
    client: AsyncClient, find: Callable[[], Awaitable[Task]], queue: str, name: str, value: object
) -> bool:
    """Answer a signal, even before the job waits for it. Return False if it is already answered or the job is over.

    ``find`` reads the job's task, and ``queue`` is the queue of its function.

    Raises:
        TypeError: the answer cannot be expressed in JSON.
        ValueError: the answer is larger than 16 KiB, or the name is invalid.
    """
    answer = {ANSWER: encode(value, "the answer")}
    if len(msgspec.json.encode(answer)) > MAX_ANSWER_BYTES:
        raise ValueError(
            f"an answer can have {MAX_ANSWER_BYTES // 1024} KiB: send an id or an address instead"
        )
    answered = answered_queue(queue, check_name(name))
    for _ in range(MAX_TRIES):
        job = await find()
        step = step_of(job, name)
        is_answered = step is not None and not step.get("until")  # the step no longer waits
        if is_answered or job_state.is_done(job, queue):
            return False
        id_ = signal_id(job_state.unique_id(job), name)
        existing = await client.tasks(id=id_)
        if existing and existing[0].queue == answered:
            return False
        try:
            if existing:
                change = existing[0].change(queue=answered, value=answer, delay=KEPT_MS / 1_000)
                await client.modify(changes=[change])
            else:
                early_answer = Insert(answered, answer, id=id_, delay=KEPT_MS / 1_000)
                # Depend on the job, because it may have ended, or read another answer, since it was checked above.
                await client.modify(inserts=[early_answer], depends=[job])
        except DependencyError:
            await asyncio.sleep(RETRY_PAUSE_S)
        else:
            return True
    raise DependencyError(f"the job {job.id} has changed during each of {MAX_TRIES} tries")


async def close(client: AsyncClient, signal: Task | None, id_: str, queue: str) -> Task:
    """Store None as the answer to a timed-out signal, so that a late answer is refused. Return the stored task.

    ``signal`` is the open signal, or None if it was never inserted or the node has deleted it at the timeout.
    ``id_`` is its :func:`signal_id`, and ``queue`` its :func:`answered_queue`.

    Raises:
        DependencyError: an answer has just arrived.
    """
    value, delay = {ANSWER: None}, KEPT_MS / 1_000
    if signal is None:
        return await client.put(queue, value, id=id_, delay=delay)
    change = signal.change(queue=queue, value=value, delay=delay)
    return (await client.modify(changes=[change])).changed[0]


def step_of(job: Task, name: str) -> dict[str, Any] | None:
    """Return the ``history.Step`` of a signal as a dict, or None if not reached. Without ``until``, it has ended."""
    steps = job_state.header_of(job).get(job_state.STEPS, ())
    return next((step for step in steps if step["call"] == call_of(name)), None)
