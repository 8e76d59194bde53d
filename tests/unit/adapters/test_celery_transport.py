"""kombu over raftq, in memory: where messages go, how they come back, and what errors say."""

import contextlib
import fcntl
import os
import select
import socket
from collections.abc import Iterator
from types import SimpleNamespace

import kombu
import msgspec
import pytest
from kombu import Connection, Exchange, Producer, Queue
from kombu.exceptions import DecodeError, OperationalError

import raftq
from raftq.adapters.celery import bindings, layout, transport
from raftq.adapters.celery.messages import check_celery_task, is_expired
from raftq.testing import MemoryQueue

WAIT_S = 30


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[MemoryQueue]:
    cluster = MemoryQueue()
    with cluster.client() as client:
        monkeypatch.setattr(transport, "shared_client", lambda _nodes, **_options: client)
        yield cluster


@pytest.fixture
def client(cluster: MemoryQueue) -> Iterator[raftq.Client]:
    with cluster.client("test") as client:
        yield client


@pytest.fixture
def connection(cluster: MemoryQueue) -> Iterator[Connection]:
    with Connection("raftq://") as connection:
        yield connection


def receive(connection: Connection, *queues: Queue, count: int = 1) -> list[kombu.Message]:
    """Consume so many messages."""
    messages: list[kombu.Message] = []
    with connection.Consumer(queues, callbacks=[lambda _body, message: messages.append(message)]):
        while len(messages) < count:
            connection.drain_events(timeout=WAIT_S)
    return messages


def test_a_requeued_message_comes_back_to_its_own_queue_only(connection, client):
    mails = Exchange("mails", type="topic")
    queues = [Queue(name, mails, routing_key="mail.*") for name in ("send", "archive")]
    producer = Producer(connection)
    producer.publish("hello", exchange=mails, routing_key="mail.new", declare=queues)

    one, other = receive(connection, *queues, count=2)
    one.ack()
    other.requeue()
    (again,) = receive(connection, *queues)
    assert again.delivery_info["redelivered"]
    assert sum(queue.tasks for queue in client.queues()) == 1
    again.ack()
    connection.release()
    assert client.queues() == []


def test_a_sender_need_not_declare_the_topic_of_the_workers(connection, client):
    queue = Queue("media", Exchange("media", type="topic"), routing_key="media.#")
    queue(connection.default_channel).declare()
    with Connection("raftq://") as sender:
        Producer(sender).publish("hello", exchange="media", routing_key="media.picture")
    (message,) = receive(connection, queue)
    assert message.payload == "hello"


def test_a_message_for_which_no_queue_has_a_binding_is_told_unless_it_is_for_all(
    connection, caplog
):
    producer = connection.Producer()
    news = Exchange("news", type="fanout")
    producer.publish("hello", exchange=news, declare=[news])
    assert caplog.messages == []
    producer.publish("hello", exchange="typo", routing_key="media.picture")
    (told,) = caplog.messages
    assert told.endswith("the exchange typo is lost: no queue has a binding for media.picture")


def test_events_that_nobody_consumes_do_not_ask_for_bindings_each_time(connection, monkeypatch):
    asked: list[object] = []
    docs = raftq.AsyncClient.docs

    def count(*args, **options):
        asked.append(options)
        return docs(*args, **options)

    monkeypatch.setattr(raftq.AsyncClient, "docs", count)
    monkeypatch.setattr(bindings, "CACHE_TTL_S", 3_600)
    events = connection.Producer(exchange=Exchange("celeryev", type="topic"))
    for _ in range(3):
        events.publish({}, routing_key="task.sent", delivery_mode="transient")
    assert len(asked) == 2


def test_messages_come_by_priority_and_then_in_order(connection, client):
    jobs = Queue("jobs")
    producer = Producer(connection)
    for number, priority in enumerate((0, 5, 0, 5)):
        producer.publish(number, routing_key="jobs", priority=priority, declare=[jobs])
    assert [message.payload for message in receive(connection, jobs, count=4)] == [1, 3, 0, 2]


def test_a_batch_is_sent_together_or_not_at_all(connection, client):
    producer = connection.Producer()
    with producer.batch():
        for number in range(3):
            producer.publish(number, routing_key="jobs")
        assert client.peek("/celery/jobs") == []
    assert len(client.peek("/celery/jobs")) == 3
    with contextlib.suppress(LookupError), producer.batch():
        producer.publish(4, routing_key="jobs")
        raise LookupError
    assert len(client.peek("/celery/jobs")) == 3


def test_a_broadcast_reaches_each_consumer_and_no_dead_one(cluster, client):
    news = Exchange("news", type="fanout")

    def queue_of(name: str) -> Queue:
        return Queue(f"news.{name}", news, auto_delete=True)

    with Connection("raftq://") as gone:
        queue_of("gone")(gone.default_channel).declare()
    with Connection("raftq://") as one, Connection("raftq://") as two:
        queues = {listener: queue_of(name) for listener, name in ((one, "one"), (two, "two"))}
        for listener, queue in queues.items():
            queue(listener.default_channel).declare()
        with Connection("raftq://") as sender:
            Producer(sender).publish("hello", exchange=news)
        assert {queue.name for queue in client.queues()} == {
            "/celery/transient/gc=0/news.one",
            "/celery/transient/gc=0/news.two",
        }
        for listener, queue in queues.items():
            (message,) = receive(listener, queue)
            assert message.payload == "hello"


def test_an_application_can_choose_how_long_it_waits_for_a_node(monkeypatch):
    monkeypatch.setattr(layout, "Client", lambda *_arguments, **options: options)
    with Connection("raftq://patient", transport_options={"timeout": "3s"}) as connection:
        assert connection.transport.raftq_client["timeout"] == "3s"


def test_a_connection_fails_if_no_node_answers(cluster):
    for _ in range(2):
        cluster.fail_next("time", raftq.ConnectionLost("n1: refused"))
    with pytest.raises(OperationalError, match="n1: refused"):
        Connection("raftq://").ensure_connection(max_retries=1, interval_start=0)


def test_a_message_is_dropped_when_it_has_waited_for_longer_than_its_sender_wants(client):
    client.put("/celery/jobs", {})
    (task,) = client.claim("/celery/jobs")
    waited = msgspec.structs.replace(task, created=task.modified - 2_000)
    assert is_expired(waited, {"properties": {"expiration": "1999"}})
    assert not is_expired(waited, {"properties": {"expiration": "2001"}})
    assert not is_expired(waited, {"properties": {}})
    of_a_task = {"properties": {"expiration": "1999"}, "headers": {"expires": "2026-12-22"}}
    assert not is_expired(waited, of_a_task)  # the worker marks its result as revoked


def test_a_message_that_was_not_sent_is_an_operational_error(connection, cluster):
    producer = connection.Producer()
    for _ in range(2):
        cluster.fail_next("modify", raftq.Unavailable("no leader"))
    with pytest.raises(OperationalError, match="no leader"):
        producer.publish("hello", routing_key="jobs", retry=True, retry_policy={"max_retries": 1})


def test_a_message_that_may_have_been_sent_is_not_sent_again(connection, cluster, client):
    unknown = raftq.OutcomeUnknown(idempotency_key="k")
    cluster.fail_next("modify", unknown, after_doing=True)
    with pytest.raises(raftq.OutcomeUnknown):
        connection.Producer().publish("hello", routing_key="jobs", retry=True)
    assert len(client.peek("/celery/jobs")) == 1


def test_text_is_readable_in_the_cluster_and_bytes_arrive_as_they_were(connection, client):
    jobs = Queue("jobs")
    producer = connection.Producer()
    producer.publish({"n": 1}, routing_key="jobs")
    assert client.peek("/celery/jobs")[0].value["body"] == '{"n": 1}'
    producer.publish(b"\xff", routing_key="jobs")
    assert [message.payload for message in receive(connection, jobs, count=2)] == [
        {"n": 1},
        b"\xff",
    ]


@pytest.mark.parametrize(
    "value",
    [
        5,
        {"n": 1},
        {"properties": None},
        {"properties": {"delivery_info": {}}, "headers": "x"},
        {"properties": {"delivery_info": {}, "expiration": "abc"}},
        {"__type__": "datetime", "__value__": "x"},
    ],
)
def test_a_task_that_is_no_message_is_set_aside_and_the_next_one_arrives(connection, client, value):
    jobs = Queue("jobs")
    client.put("/celery/jobs", value)
    connection.Producer().publish("hello", routing_key="jobs")
    (message,) = receive(connection, jobs)
    message.ack()
    connection.release()
    (stranger,) = client.peek("/celery/jobs/err")
    assert stranger.err.startswith("the value is not a kombu message: ")


@pytest.mark.parametrize(
    ("wrong", "reason"),
    [
        ({"properties": {"delivery_info": {}, "body_encoding": "zip"}}, "AttributeError"),
        ({"properties": {"delivery_info": {}}, "body": 5}, "TypeError"),
        (
            {"properties": {"delivery_info": {}}, "body": "{", "content-type": "application/json"},
            "",
        ),
        ({"properties": {"delivery_info": {}}, "body": "x", "headers": {"compression": "x"}}, ""),
    ],
)
def test_a_message_that_cannot_be_read_is_not_deleted(connection, client, wrong, reason):
    client.put("/celery/jobs", {"body": "x", **wrong})
    with connection.Consumer(
        [Queue("jobs")], callbacks=[], on_decode_error=lambda message, _error: message.ack()
    ):
        connection.drain_events(timeout=WAIT_S)
    connection.release()
    (stranger,) = client.peek("/celery/jobs/err")
    assert stranger.err.startswith(f"cannot be read: {reason}")


def test_a_message_at_which_celerys_worker_fails_is_set_aside_and_the_next_one_arrives(
    connection, client
):
    jobs = Queue("jobs")
    for number in range(2):
        connection.Producer().publish(number, routing_key="jobs", declare=[jobs])
    payloads = []

    def handle(message: kombu.Message) -> None:
        payloads.append(message.payload)
        if message.payload == 0:
            raise LookupError("nothing is as it should be")
        message.ack()

    class Hub:
        """Celery's event loop, as far as transports use it."""

        def add_reader(self, reader, callback, *arguments):
            self.turn = lambda: select.select([reader], [], [], WAIT_S) and callback(*arguments)

    hub = Hub()
    connection.transport.register_with_event_loop(connection.connection, hub)
    with connection.Consumer([jobs], on_message=handle):
        while len(payloads) < 2:
            hub.turn()
    connection.release()
    assert client.peek("/celery/jobs") == []
    (stranger,) = client.peek("/celery/jobs/err")
    assert stranger.err == "made the worker fail: LookupError('nothing is as it should be')"


TASK = {"id": "i", "task": "t", "timelimit": [None, 3.5], "eta": None}
BODY = [[1], {"a": 2}, {"callbacks": None, "errbacks": None, "chain": None, "chord": None}]


@pytest.mark.parametrize(
    ("headers", "body"),
    [
        (TASK | {"shadow": ["x"]}, BODY),
        (TASK | {"timelimit": 5}, BODY),
        (TASK | {"id": None}, BODY),
        (TASK, [[1], {"a": 2}]),
        (TASK, [[1], {"a": 2}, {"chord": 5}]),
        (TASK, [5, {}, {}]),
        ({}, TASK | {"args": 5}),
        ({}, TASK | {"timelimit": 5}),
    ],
)
def test_a_task_with_a_wrong_type_does_not_reach_celerys_worker(headers, body):
    check_celery_task(TASK, BODY)
    check_celery_task({}, TASK | {"args": [1], "kwargs": {}})
    check_celery_task({"clock": 1}, {"method": "ping"})
    with pytest.raises(DecodeError, match="this is not a Celery task: "):
        check_celery_task(headers, body)


def test_a_task_may_have_null_for_its_links_as_in_celerys_own_example():
    check_celery_task(TASK, [[2, 2], {}, None])


def test_greenlets_are_refused_with_a_way_out(monkeypatch):
    monkeypatch.setattr(layout, "detect_environment", lambda: "gevent")
    with pytest.raises(raftq.MisuseError, match="gevent: start the worker with --pool threads"):
        layout.shared_client("raftq://nowhere")


@pytest.mark.parametrize(
    ("url", "nodes", "path"),
    [
        ("raftq://", None, "/celery"),
        ("raftq:///shop", None, "/shop"),
        ("raftq://a:7979", "raftq://a:7979", "/celery"),
        ("raftqs://token@a:1,b:2/shop/", "raftqs://token@a:1,b:2", "/shop"),
        ("raftq://a:1/shop;raftq://b:2/shop", "raftq://a:1,raftq://b:2", "/shop"),
    ],
)
def test_a_url_names_nodes_and_the_path_of_an_application(url, nodes, path):
    assert layout.parse_location(url) == (nodes, path)
    assert "token" not in Connection(url).as_uri()


@pytest.mark.parametrize("ids", ["a", ["a", "b" * 100]])
def test_a_worker_that_starts_when_no_other_is_left_knows_what_was_revoked(cluster, ids) -> None:
    from celery import Celery
    from celery.worker import state
    from kombu import pools

    del cluster
    state.revoked.clear()
    pools.reset()  # the cluster of another test is gone
    control = Celery(broker="raftq://").control
    control.revoke(ids)
    control.revoke("a")
    with Connection("raftq://") as worker:
        loop = SimpleNamespace(add_reader=lambda *_: None)
        worker.transport.register_with_event_loop(worker.connection, loop)
        assert set(state.revoked) == set(ids)
    state.revoked.clear()
    pools.reset()


def test_workers_of_celery_ask_each_other_at_their_start_what_is_revoked(
    cluster: MemoryQueue,
) -> None:
    from celery import Celery
    from celery.worker.consumer.mingle import Mingle

    del cluster
    assert Mingle(SimpleNamespace(app=Celery(broker="raftq://"))).enabled


@pytest.mark.parametrize("is_transient", [False, True])
def test_an_unbound_queue_keeps_only_its_other_bindings(connection, is_transient):
    channel = connection.default_channel
    channel.exchange_declare("news", "topic")
    channel.queue_declare("q", auto_delete=is_transient)
    for key in ("old.*", "new.*"):
        channel.queue_bind("q", "news", key)
    channel.queue_unbind("q", "news", "old.*")
    assert [key for key, _, _ in channel.get_table("news")] == ["new.*"]
    channel.queue_delete("q")
    assert channel.get_table("news") == []


@pytest.mark.skipif(os.sysconf("SC_OPEN_MAX") < 2_048, reason="needs a descriptor above 1,023")
def test_a_process_with_over_a_thousand_open_files_can_wait_for_messages(connection, monkeypatch):
    low, writer = socket.socketpair()
    with low:
        high = socket.socket(fileno=fcntl.fcntl(low, fcntl.F_DUPFD, 1_024))
    connection.connect()
    monkeypatch.setattr(socket, "socketpair", lambda: (high, writer))
    with pytest.raises(TimeoutError):
        connection.drain_events(timeout=0)


def test_a_message_that_is_fetched_without_acknowledgement_does_not_come_back(connection, client):
    Producer(connection).publish("hello", routing_key="jobs", declare=[Queue("jobs")])
    assert connection.default_channel.basic_get("jobs", no_ack=True).payload == "hello"
    connection.release()
    assert client.queues() == []
