"""The queries with which the relay and the list of topics find topics."""

from tests.support.state_machine.task_table import TaskTable

from raftq_cluster.core import operations as op
from raftq_cluster.core.queries import DueQueues, TopicNames

PAID = "/shop/raftq-topics/paid"


def test_due_queues_has_topics_only_with_claimable_messages() -> None:
    table = TaskTable()
    table.insert("/shop/mail")
    assert table.ask(DueQueues(of_topics=True)) is None
    table.insert(PAID)
    assert table.ask(DueQueues(of_topics=True)) == (PAID,)
    table.claim_one(PAID)
    assert table.ask(DueQueues(of_topics=True)) == ()


def test_topic_names_has_topics_with_messages_or_a_record() -> None:
    table = TaskTable()
    table.insert(PAID)
    paths = ("/shop", "/zoo/raftq-topics")
    records = [op.DocInsert(f"{path}/raftq-functions", "fed", "", "id") for path in paths]
    table.do(op.Modify(None, "", more=op.More(docs=op.DocParts(inserts=records))))
    assert table.ask(TopicNames()) == [PAID, "/zoo/raftq-topics/fed"]
