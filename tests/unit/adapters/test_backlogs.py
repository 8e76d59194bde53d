"""What waits in other queues moves into raftq once: written by the real libraries, read by ``raftq import``."""

import gzip
import sqlite3
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime, timedelta
from functools import partial
from io import BytesIO
from unittest.mock import Mock
from urllib.request import HTTPRedirectHandler

import kombu
import pytest
from celery import Celery
from kombu import Connection
from redis import Redis
from rq import Queue, Repeat, Retry
from rq.job import JobStatus
from rq.rate_limit import RateLimit
from tests.support.apps import imported_jobs
from tests.support.client.backlog_import import run_import
from tests.support.client.raftq_command import Opened, invoke

import raftq
from raftq.adapters.backlogs import celery_rabbitmq, celery_redis, celery_results, tables
from raftq.adapters.backlogs.importer import ImportCounts, PendingTask, import_items
from raftq.adapters.celery.chords import Chords
from raftq.adapters.celery.layout import parse_location
from raftq.jobs.definition import app_state
from raftq.model.docs import DocInsert
from raftq.testing import MemoryQueue

LATER = datetime.now(UTC) + timedelta(days=2)


@pytest.fixture
def cluster() -> MemoryQueue:
    return MemoryQueue()


@pytest.fixture
def client(cluster: MemoryQueue) -> Iterator[raftq.Client]:
    with cluster.client() as client:
        yield client


def imported(client: raftq.Client, *values: str, dry_run: bool = False) -> list[ImportCounts]:
    counts: dict[str, ImportCounts] = {}
    found = (PendingTask(value[:9], raftq.Insert("q", value)) for value in values)
    import_items(client, found, counts, Counter(), dry_run=dry_run)
    return list(counts.values())


def test_import_items_repeated_inserts_only_new_tasks(client):
    twice = [ImportCounts("q", found=3, imported=2, already_imported=1)]
    assert imported(client, "a", "b", "b", dry_run=True) == twice
    assert imported(client, "a", "b", "b") == twice
    client.delete(*client.tasks("q"))  # workers have finished them
    assert imported(client, "a", "b", "c") == [
        ImportCounts("q", found=3, imported=1, already_imported=2)
    ]
    assert [task.value for task in client.tasks("q")] == ["c"]


@pytest.mark.usefixtures("low_value_limit")
def test_import_items_skips_oversized_task_and_continues(client):
    assert imported(client, "a", "b" * 2**20, "c") == [
        ImportCounts("q", found=3, imported=2, refused=1)
    ]


@pytest.mark.usefixtures("low_value_limit")
def test_import_items_deletes_source_task_once_cluster_has_it(client):
    deleted: list[str] = []
    values = ("a", "b" * 2**20, "a")
    found = [
        PendingTask(value[:9], raftq.Insert("q", value), partial(deleted.append, value[0]))
        for value in values
    ]
    import_items(client, found, {}, Counter(), dry_run=True)
    assert deleted == []
    import_items(client, found, {}, Counter())
    assert deleted == ["a", "a"]


def test_import_celery_moves_all_rabbitmq_queues(cluster, client, monkeypatch):
    delayed = kombu.Queue("celery_delayed_4", kombu.Exchange("celery_delayed_27", "topic"), "#")
    app = Celery("shop", set_as_current=False, broker="memory://")
    names = {app.send_task("send", queue="mails", compression="gzip").id: "now"}
    key = "0." * 28 + "orders"  # as Celery writes it for quorum queues
    names[app.send_task("send", eta=LATER, queue=delayed, routing_key=key).id] = "later"
    with Connection("memory://") as broker:
        broker.SimpleQueue("mails").put("no task")
    through = ("celery_delayed_delivery", "shop", "exchange"), ("shop", "parcels", "queue")
    columns = ("source", "destination", "destination_type", "routing_key")
    management = {
        "queues": [{"name": name, "type": "quorum"} for name in ("mails", "celery_delayed_4")],
        "bindings": [dict(zip(columns, (*row, "#.orders"), strict=True)) for row in through],
    }
    monkeypatch.setattr(celery_rabbitmq, "create_connection", lambda _url: Connection("memory://"))
    monkeypatch.setattr(celery_rabbitmq, "management_api", lambda *_where: management.__getitem__)

    command = ("celery", "amqp://old/shop", "--url", "raftq://n1:7979/shop")
    tried, _ = run_import(cluster, *command, "--dry-run")
    assert {row["queue"]: row["found"] for row in tried} == {
        "/shop/mails": 2,
        "/shop/celery_delayed_4": 1,
    }
    rows, error = run_import(cluster, *command)
    assert {row["queue"]: row["imported"] for row in rows} == {"/shop/mails": 1, "/shop/parcels": 1}
    assert error == "1 not imported: not a Celery task, in the queue mails\n"
    (now,), (later,) = client.tasks("/shop/mails"), client.tasks("/shop/parcels")
    assert "compression" not in now.value["headers"]  # kombu has decompressed the body
    assert [names[task.value["headers"]["id"]] for task in (now, later)] == ["now", "later"]
    assert later.at == round(LATER.timestamp() * 1_000)


@pytest.mark.parametrize(
    ("source", "management", "address"),
    [
        ("amqp://u:p@old/shop", None, "http://old:15672"),
        ("amqps://u:p@old/shop", None, "https://old:15671"),
        ("amqp://u:p@old/shop?ssl=1", None, "https://old:15671"),
        ("amqp://u:p@[::1]/shop", None, "http://[::1]:15672"),
        ("amqps://u:p@old/shop", "http://localhost:8080/", "http://localhost:8080"),
    ],
)
def test_management_api_uses_tls_if_the_broker_does(monkeypatch, source, management, address):
    urlopen = Mock(return_value=BytesIO(b"[]"))
    monkeypatch.setattr(celery_rabbitmq, "urlopen", urlopen)
    celery_rabbitmq.management_api(celery_rabbitmq.create_connection(source), management)("queues")
    assert urlopen.call_args.args[0].full_url == f"{address}/api/queues/shop"


def test_management_api_does_not_send_the_password_after_a_redirect(monkeypatch):
    urlopen = Mock(return_value=BytesIO(b"[]"))
    monkeypatch.setattr(celery_rabbitmq, "urlopen", urlopen)
    celery_rabbitmq.management_api(Connection("amqps://u:p@old/shop"), None)("queues")
    (request,) = urlopen.call_args.args
    redirected = HTTPRedirectHandler().redirect_request(request, None, 302, "", {}, "http://other/")
    assert request.get_header("Authorization") == "Basic dTpw"
    assert not redirected.has_header("Authorization")


def test_import_celery_keeps_queue_eta_and_order(cluster, client, redis_server):
    url = f"{redis_server}/1"
    app = Celery("shop", set_as_current=False, broker=url)
    app.conf.task_default_queue = "orders"
    names = {app.send_task("send").id: name for name in ("received", "first", "second")}
    names[app.send_task("send", priority=6).id] = "less urgent"
    names[app.send_task("send", eta=LATER).id] = "later"
    with Connection(url) as broker:
        broker.default_channel.basic_get("orders")  # and then the worker was killed
        broker.default_channel.queue_declare("other")
        broker.default_channel.client.lpush("somebody's list", "text")

        command = ("celery", url, "--url", "raftq://n1:7979/shop")
        tried, said = run_import(cluster, *command, "--dry-run")
        assert said == "dry run, nothing was changed\n"
        assert run_import(cluster, *command) == (tried, "")
        again, _ = run_import(cluster, *command)
        assert again == [
            {
                "queue": "/shop/orders",
                "found": 5,
                "imported": 0,
                "already_imported": 5,
                "refused": 0,
            }
        ]

        client.configure("*", order="priority")
        claimed = client.claim("/shop/orders", limit=9)
        found = [names[task.value["headers"]["id"]] for task in claimed]
        assert found == ["first", "second", "received", "less urgent"]
        (later,) = client.tasks("/shop/orders", state="delayed")
        assert (later.at, names[later.value["headers"]["id"]]) == (
            round(LATER.timestamp() * 1_000),
            "later",
        )
        assert broker.default_channel.client.llen("orders") == 3


def test_import_celery_moves_old_protocol_tasks(cluster, client, redis_server):
    url = f"{redis_server}/5"
    app = Celery("shop", set_as_current=False, broker=url)
    app.conf.task_protocol = 1  # the body names the task, not the headers
    app.send_task("send")
    with Connection(url) as broker:
        broker.SimpleQueue("celery").put("no task")
        broker.SimpleQueue("me.reply.celery.pidbox").put({"worker": "pong"})
    rows, error = run_import(cluster, "celery", url, "--url", "raftq://n1:7979/shop")
    assert [(row["queue"], row["imported"]) for row in rows] == [("/shop/celery", 1)]
    assert error == "1 not imported: not a Celery task, in the queue celery\n"


@pytest.mark.slow
def test_celery_redis_ignores_list_of_unrelated_json(redis_server):
    url = f"{redis_server}/12"
    with Redis.from_url(url) as redis:
        redis.rpush("places", '{"type": "Feature", "properties": {}}')
    assert list(celery_redis.read_tasks(url, parse_location("raftq://"), Counter())) == []


def test_import_rq_converts_jobs_to_function_calls(cluster, client, redis_server):
    url = f"{redis_server}/2"
    queue = Queue("rooms", connection=Redis.from_url(url))
    queue.enqueue("tests.support.apps.imported_jobs.clean", 7, towels=True)
    queue.enqueue_at(LATER, "tests.support.apps.imported_jobs.clean", 8)
    queue.enqueue("tests.support.apps.imported_jobs.paint", 9)

    rows, error = run_import(cluster, "rq", url, "tests.support.apps.imported_jobs")
    assert rows == [
        {"queue": "/hotel/clean", "found": 2, "imported": 2, "already_imported": 0, "refused": 0}
    ]
    assert error == "1 not imported: no job function tests.support.apps.imported_jobs.paint\n"
    now, later = sorted(client.tasks("/hotel/clean"), key=lambda task: task.at)
    assert (now.value, later.value) == ({"room": 7, "towels": True}, {"room": 8})
    assert later.at == LATER.replace(microsecond=0).timestamp() * 1_000


def test_import_rq_moves_or_reports_every_unfinished_job(cluster, client, redis_server):
    url = f"{redis_server}/4"
    redis = Redis.from_url(url)
    queue = Queue("rooms", connection=redis)
    clean = "tests.support.apps.imported_jobs.clean"
    for room in (1, 2):  # RQ keeps what is over a limit outside of the queue
        limited = queue.create_job(clean, (room,), rate_limit=RateLimit("floor", 1))
        limited.set_status(JobStatus.RATE_LIMITED)
        limited.save()
    parent = queue.enqueue(clean, 4, retry=Retry(max=2), repeat=Repeat(times=3))
    queue.enqueue(clean, 5, depends_on=parent)
    queue.enqueue(clean, 6).cancel()
    queue.enqueue(clean, 7)
    queue.enqueue(clean, 8)
    Queue.dequeue_any([queue], None, connection=redis)  # and then the worker was killed
    started, _ = Queue.dequeue_any([queue], None, connection=redis)
    started.set_status(JobStatus.STARTED)
    redis.hset("rq:job:deleted-while-it-ran", "last_heartbeat", "now")
    broken = queue.enqueue(clean, 9)
    redis.hset(broken.key, "data", b"no pickle")

    (row,), error = run_import(cluster, "rq", url, "tests.support.apps.imported_jobs")
    assert (row["found"], row["imported"]) == (5, 5)
    assert sorted(task.value["room"] for task in client.tasks("/hotel/clean")) == [1, 2, 4, 7, 8]
    assert sorted(error.splitlines()) == [
        "1 imported without repeat",
        "1 imported without retry",
        "1 not imported: arguments that cannot be read: invalid load key, 'n'.",
        "1 not imported: waiting for another job",
        "2 imported without rate_limit",
    ]


def test_import_rq_uses_cluster_of_apps_client(client, redis_server, monkeypatch):
    url = f"{redis_server}/3"
    Queue("rooms", connection=Redis.from_url(url)).enqueue(
        "tests.support.apps.imported_jobs.clean", 7
    )
    monkeypatch.setattr(app_state(imported_jobs.app), "nodes", client)
    run_import(MemoryQueue(), "rq", url, "tests.support.apps.imported_jobs")
    assert [task.value for task in client.tasks("/hotel/clean")] == [{"room": 7}]


class TableInMemory:
    """A table of PerfectQueue in SQLite, which speaks the same SQL but for the marks of parameters."""

    def __init__(self, *rows: tuple[object, ...]) -> None:
        self.connection = sqlite3.connect(":memory:")
        self.connection.execute("CREATE TABLE jobs (id, timeout, data, created_at, resource)")
        self.connection.executemany("INSERT INTO jobs VALUES (?, ?, ?, ?, ?)", rows)

    def connect(self, **_place: object) -> "closing[TableInMemory]":
        return closing(self)

    def cursor(self) -> "closing[TableInMemory]":
        return closing(self)

    def execute(self, query: str, values: tuple[object, ...]) -> None:
        self.found = self.connection.execute(query.replace("%s", "?"), values)

    def fetchall(self) -> list[tuple[object, ...]]:
        return self.found.fetchall()

    def close(self) -> None:
        """Leave it open: the cursor is closed in the same way."""


def test_import_perfectqueue_keeps_keys_of_unfinished_jobs(cluster, client, monkeypatch, request):
    # As PerfectQueue 0.10.1 writes them; the second one is due in 2090.
    mail, resize = b'{"to":"ada","type":"mail"}', b'{"size":3,"type":"resize"}'
    table = TableInMemory(
        ("mail.1", 1_797_865_308, mail, 1_797_865_308, "acme"),
        ("a long key" * 9, 3_797_866_308, gzip.compress(resize), 1_797_865_308, None),
        ("mail.3", 797_865_308, mail, None, None),  # finished, and kept for some time
    )
    request.addfinalizer(table.connection.close)
    monkeypatch.setattr(tables, "import_driver", lambda *_names: table)
    rows, _ = run_import(cluster, "perfectqueue", "mysql2://ada@db/shop", "jobs")
    assert {(row["queue"], row["imported"]) for row in rows} == {
        ("/jobs/mail", 1),
        ("/jobs/resize", 1),
    }
    task = client.task("mail.1")
    assert (task.value, task.group) == ({"to": "ada"}, "acme")
    (later,) = client.tasks("/jobs/resize", state="delayed")
    assert later.value == {"size": 3}


def test_import_items_rejects_conflicting_id_and_keeps_source_task(client):
    client.modify(inserts=[raftq.Insert("other", id="a")])
    deleted: list[str] = []
    found = [
        PendingTask(id_, raftq.Insert("q", id=id_), partial(deleted.append, id_)) for id_ in "ab"
    ]
    for outcome in ("imported", "already_imported"):
        counts: dict[str, ImportCounts] = {}
        import_items(client, found, counts, Counter())
        assert counts == {"q": ImportCounts("q", found=2, refused=1, **{outcome: 1})}
    assert deleted == ["b", "b"]


def test_import_items_does_not_count_cross_shard_rejection_as_imported(cluster, client):
    cluster.fail_next("modify", raftq.InvalidRequest("one request changes one shard"))
    assert imported(client, "a") == [ImportCounts("q", found=1, refused=1)]


def test_import_items_accepts_doc_id_existing_in_other_namespace(client):
    docs = [DocInsert(namespace, "x", id="x") for namespace in ("/a", "/b")]
    import_items(client, docs[:1], {}, Counter())
    import_items(client, docs, {}, Counter())
    assert len(client.docs("/b")) == 1


@pytest.mark.slow
def test_read_results_accepts_ids_ending_like_chord_keys(redis_server):
    url = f"{redis_server}/9"
    keys = ["celery-task-meta-boot.s", "celery-task-meta-main.c"]
    with Redis.from_url(url) as redis:
        redis.mset(dict.fromkeys(keys, "{}"))
    docs = celery_results.read_results(url, parse_location("raftq://"))
    assert {doc.id for doc in docs} == set(keys)


@pytest.mark.parametrize(
    ("pattern", "matches"),
    [
        ("#.feed.#", True),
        ("0.#.1.feed", True),
        ("*.*.feed", True),
        ("#.feed.*", False),
        ("#.eed", False),
    ],
)
def test_rabbitmq_topic_hash_matches_any_number_of_words(pattern, matches):
    assert celery_rabbitmq._matches(pattern, "0.1.feed") == matches


def test_celery_redis_queue_name_accepts_priority_as_text():
    assert celery_redis._queue_name("mail:3", {"properties": {"priority": "5"}}) == "mail"


def test_read_results_reads_unordered_chord(redis_server):
    url = f"{redis_server}/10"
    with Redis.from_url(url) as redis:
        redis.set("celery-taskset-meta-g.s", 2)
        redis.rpush("celery-taskset-meta-g.j", '[1, "a", "SUCCESS", 7]')
    docs = celery_results.read_results(url, parse_location("raftq://"))
    assert [doc.value for doc in docs] == ['["a", "SUCCESS", 7]', 2]


@pytest.mark.slow
@pytest.mark.parametrize("prefix", ["shop:", "shop"])
def test_read_results_handles_key_prefix(cluster, client, redis_server, prefix):
    url = f"{redis_server}/13"
    app = Celery("shop", set_as_current=False, backend=url)
    app.conf.result_backend_transport_options = {"global_keyprefix": prefix}
    app.backend.client.flushdb()
    app.backend.mark_as_done("a", 7)
    app.backend.set_chord_size("g", 2)
    run_import(cluster, "celery", url, "--key-prefix", prefix, "--url", "raftq://n1:7979/shop")
    size = Chords("/shop/raftq-results", 1, "").size_doc("g", 2)
    ids = {doc.id for doc in client.docs(size.namespace)}
    assert ids == {app.backend.get_key_for_task("a").decode(), size.id}


def test_read_results_names_chord_with_non_json_parts(redis_server):
    url = f"{redis_server}/11"
    with Redis.from_url(url) as redis:
        redis.set("celery-taskset-meta-g.s", 2)
        redis.zadd("celery-taskset-meta-g.j", {b"\x80pickle": 0})
    with pytest.raises(raftq.RaftqError, match="chord g"):
        list(celery_results.read_results(url, parse_location("raftq://")))


def test_import_items_starts_the_expiry_of_an_overdue_task_again(client) -> None:
    overdue = PendingTask("old", raftq.Insert("q", at=1_000, expires="1m"))
    import_items(client, [overdue], {}, Counter())
    assert len(client.claim("q")) == 1


def test_import_celery_says_what_to_install_without_kombu(cluster, monkeypatch):
    monkeypatch.setitem(sys.modules, "kombu", None)
    ran = invoke(Opened(cluster), "import", "celery", "redis://127.0.0.1:1")
    assert "pip install 'raftq[celery]'" in ran.err
