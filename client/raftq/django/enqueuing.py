"""When a Django task is stored, and when ``task_enqueued`` is sent: after that, but before a worker can start it.

In a transaction, the task waits for the commit. Until then it is *uncommitted*: only that
transaction sees it, as with a backend that stores tasks in the database. Otherwise the task is
stored with a delay, and released after the signal.
"""

import logging
from collections.abc import Callable, Collection
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import Any, Final
from weakref import ReferenceType, ref

from django.db import connections, transaction

from raftq.client.sync_client import Client
from raftq.errors import PermissionDenied, RaftqError
from raftq.model.tasks import Insert
from raftq.model.values import epoch_ms

# The delay of a task whose producer dies during the signal, or is that slow.
DELAY_S: Final = 5
_FRAMEWORK_MODULES: Final = ("django.tasks.", "django_tasks.")

_may_not_release: Final[set[str]] = set()  # queues
_log = logging.getLogger("raftq.adapters")


def open_transactions() -> set[str]:
    """Return the aliases of the databases for which this thread is in ``atomic()``."""
    return {one.alias for one in connections.all(initialized_only=True) if one.in_atomic_block}


class Uncommitted:
    """A task that waits for the transactions of some databases, and calls ``on_commit`` when all have committed.

    Only Django's lists of commit hooks refer to this object. A rollback, also to a savepoint, drops the hooks.
    """

    def __init__(
        self, result: Any, aliases: Collection[str], on_commit: Callable[[], object]
    ) -> None:
        self.result = result
        self._on_commit = on_commit
        self._hooks: dict[str, ref[Callable[[], None]]] = {}
        for alias in aliases:
            hook = partial(self._committed, alias)
            self._hooks[alias] = ref(hook)
            connections[alias].on_commit(hook)

    def is_waiting(self) -> bool:
        """Return whether a transaction is still open, and none was rolled back."""
        return bool(self._hooks) and all(hook() for hook in self._hooks.values())

    def _committed(self, alias: str) -> None:
        if self._hooks.pop(alias, None) and not self._hooks:
            self._on_commit()


def has_receivers(signal: Any) -> bool:
    """Return whether a signal has other receivers than the one with which Django logs it."""
    receivers = [
        entry[1]() if isinstance(entry[1], ReferenceType) else entry[1]
        for entry in signal.receivers
    ]
    modules = [
        str(getattr(receiver, "__module__", "")) for receiver in receivers if receiver is not None
    ]
    return not all(module.startswith(_FRAMEWORK_MODULES) for module in modules)


def in_savepoints(action: Callable[[], object]) -> None:
    """Call a function that swallows errors, so that its failed query does not doom the caller's transactions."""
    with ExitStack() as savepoints:
        for alias in open_transactions():
            savepoints.enter_context(transaction.atomic(alias))
        action()


def store_and_announce(
    client: Client,
    insert: Insert,
    store: Callable[[Insert], object],
    announce: Callable[[], object],
) -> None:
    """Store a task, and keep workers from starting it until ``announce`` has returned."""
    is_late = epoch_ms(insert.at or 0) > client.clock.time_ms() + DELAY_S * 1_000
    is_delayed = not (is_late or insert.queue in _may_not_release)
    store(replace(insert, at=None, delay=DELAY_S) if is_delayed else insert)
    announce()
    if is_delayed:
        _release(client, insert)


def _release(client: Client, insert: Insert) -> None:
    """Give a task its real arrival time. This raises nothing, because the task is stored and will run."""
    try:
        for task in client.tasks(insert.queue, id=insert.id or (), state="delayed"):
            if not task.claims:
                change = task.change(delay=0) if insert.at is None else task.change(at=insert.at)
                client.modify(changes=[change])
    except PermissionDenied as error:
        _may_not_release.add(insert.queue)
        text = "task_enqueued can come after task_started, unless the token has read and change on %s: %s"
        _log.warning(text, insert.queue, error)
    except RaftqError as error:
        _log.warning("task %s may start %d s late: %s", insert.id, DELAY_S, error)
