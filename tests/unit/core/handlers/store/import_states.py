"""States to export and import: one with every kind of record, and an empty one."""

from typing import Any

from tests.support.state_machine.doc_table import DocTable, doc, transact
from tests.support.state_machine.moves import Cut
from tests.support.state_machine.task_table import START_MS, claim, modify

from raftq_cluster.core import operations as op
from raftq_cluster.core.handlers.store import state_import
from raftq_cluster.core.outcomes import Done, Imported, Refused


def full() -> DocTable:
    """A state with something of everything."""
    table = DocTable()
    table.configure("/fifo*", order="fifo")
    table.configure("/paused", paused=True, lease_ms=5_000)
    bounds = op.Configure(
        None, "", "/bounded", op.Settings(min_lease_ms=1_000, max_lease_ms=90_000)
    )
    assert table.do(bounds) == Done()
    for number in range(5):
        table.insert("/a", f"a{number}", value=b"%d" % number, priority=number)
        table.insert("/fifo/x", f"f{number}")
    table.insert("/later", "later", arrival=op.DELAY, ms=60_000)
    table.insert("/paused", "paused")
    table.insert("/a/err", "dead-lettered", err="boom", attempt=3)
    table.enq("/taskq")
    table.enq("/taskq")
    table.settle("ack", "/taskq", table.deq("/taskq").serial)
    table.enq("/drained")
    table.settle("ack", "/drained", table.deq("/drained").serial)
    table.claim_one("/a", claimant="w2", lease_ms=90_000)
    table.do(modify(inserts=[op.Insert("/a", "keyed")], key="k1", fingerprint=b"m"))
    table.do(claim("/a", key="k2", fingerprint=b"m"))
    table.do(modify(deletes=[op.Target("nothing", 0)], key="k3", fingerprint=b"m"))
    table.put_doc("d1", "config", value=b"1")
    table.put_doc("d2", "config", "second", value=b"2")
    table.hold("empty", lease_ms=90_000)
    table.do(transact(doc_inserts=[doc("d3")], key="k4", fingerprint=b"m"))
    return table


def fresh(now_ms: int = START_MS) -> DocTable:
    table = DocTable(seed=2)
    table.now_ms = now_ms
    return table


def moved(state: Cut, now_ms: int = START_MS) -> DocTable:
    """A new store into which a state was imported."""
    table = fresh(now_ms)
    for step in state.steps():
        assert isinstance(table.do(step), Imported)
    return table


def refused(outcome: Any) -> str:
    assert isinstance(outcome, Refused), outcome
    assert outcome.code == state_import.REFUSED
    return outcome.detail
