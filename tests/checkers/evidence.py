"""Count the events of a history that the checkers examine, so that a report can tell "passed" from "not exercised"."""

from collections import Counter
from collections.abc import Collection

from tests.checkers.history import DONE, REFUSED, SQL_INSERT, History
from tests.checkers.queues import links_of
from tests.checkers.tasks import deleted_ids, is_acknowledged_write, written_rows
from tests.workloads.text import Numbered


def evidence(history: History, limited_queue: str, undecided: Collection[str]) -> Counter[str]:
    """Return how often each kind of event, such as "acknowledged inserts", occurs in the history.

    ``undecided`` names the registers and queues for which the linearizability check gave up without a result.
    """
    counts: Counter[str] = Counter()
    dependents = {id_ for call in history.done("modify") for id_, _ in links_of(call)}
    for call in history.calls:
        is_numbered = call.status == DONE and isinstance(call.outcome, Numbered)
        if is_acknowledged_write(call) or is_numbered:
            counts["acknowledged inserts"] += len(call.tags)
            counts["acknowledged deletes"] += (
                call.kind == "ack" if is_numbered else len(deleted_ids(call))
            )
        counts["failed inserts"] += len(call.tags) if call.status == REFUSED else 0
        counts["retries"] += len(call.repeats)
        counts["ordered operations"] += call.status == DONE and call.index > 0
        counts["integer ids"] += is_numbered and call.kind == "enq"
        counts["deliveries"] += is_numbered and call.kind == "deq"
        for row in written_rows(call) if call.kind == "claim" else ():
            counts["deliveries"] += 1
            counts["leases"] += 1
            counts["dependent tasks"] += row.id in dependents
            counts["limited claims"] += row.queue == limited_queue and call.attempts <= 1
    counts["acknowledged inserts"] += sum(len(call.tags) for call in history.done(SQL_INSERT))
    for name, steps in (*history.registers.items(), *history.small_queues.items()):
        counts["ordered operations"] += 0 if name in undecided else len(steps)
    return +counts
