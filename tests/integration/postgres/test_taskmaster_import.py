"""``raftq import taskmaster`` reads a real table, as Taskmaster creates it."""

import psycopg
from tests.support.client.backlog_import import run_import
from tests.support.postgres.server import shared_server

from raftq.testing import MemoryQueue

TASKMASTER = """
CREATE TABLE taskmaster_jobs (
    id bigserial PRIMARY KEY, queue_name text NOT NULL, payload jsonb NOT NULL, locked_at timestamptz,
    locked_by integer, run_count integer DEFAULT 0, created_at timestamptz DEFAULT now()
)"""


def test_import_taskmaster_dead_letters_rejected_jobs() -> None:
    cluster = MemoryQueue()
    url = shared_server().dsn
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute(TASKMASTER)
        try:
            connection.execute(
                "INSERT INTO taskmaster_jobs (queue_name, payload, run_count)"
                """ VALUES ('mails', '{"to": "ada"}', 0), ('mails', '{"to": "bob"}', 1)"""
            )
            rows, _ = run_import(cluster, "taskmaster", url)
        finally:
            connection.execute("DROP TABLE taskmaster_jobs")
    assert [(row["queue"], row["imported"]) for row in rows] == [("mails", 1), ("mails/err", 1)]
    with cluster.client() as client:
        assert client.requeue("mails/err") == 1
        assert {task.value["to"] for task in client.tasks("mails")} == {"ada", "bob"}
