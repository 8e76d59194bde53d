"""The PostgreSQL backend, from the chart.

The database is outside Kubernetes, and requires TLS and a password of pods.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import raftq
from tests.e2e.kubernetes.control_plane import ADDRESS, ask
from tests.e2e.kubernetes.machines import Machines
from tests.e2e.kubernetes.manual import CYCLES, URL, Operator, pods, say
from tests.support.postgres.server import FAST, PostgresServer, server_user
from tests.support.processes.cluster import until
from tests.support.processes.steady_load import QUEUE, SteadyLoad

PASSWORD: Final = "only-in-the-secret"
UPGRADE: Final = "helm upgrade raftq deploy/chart --reuse-values"
BACKLOG: Final = list(range(20))  # the values of tasks that wait through all steps


@contextmanager
def database(operator: Operator) -> Iterator[PostgresServer]:
    server = PostgresServer()
    folder = server.folder
    server.settings = FAST | {
        "listen_addresses": f"127.0.0.1,{ADDRESS}",
        "hba_file": f"{folder}/hba.conf",
        "ssl": "on",
        "ssl_cert_file": f"{folder}/db.pem",
        "ssl_key_file": f"{folder}/db.key",
    }
    try:
        rules = "host all all 127.0.0.1/32 trust\nhostssl all all all md5\n"
        (folder / "hba.conf").write_text(rules)
        operator.run(f"raftq cert dev --quiet --out database db={ADDRESS}")
        operator.run(f"install --owner {server_user()} --mode 0600 database/db.* {folder}")
        server.start().run("psql", server.dsn, "-c", f"ALTER ROLE raftq PASSWORD '{PASSWORD}'")
        yield server
    finally:
        server.remove()


def values_in(queue: str) -> list[int]:
    with raftq.Client(URL) as client:
        return sorted(task.value for task in client.tasks(queue))


def install(operator: Operator, server: PostgresServer) -> None:
    os.environ["DSN"] = f"postgresql://raftq:{PASSWORD}@{ADDRESS}:{server.port}/postgres"
    operator.follow("### Use PostgreSQL instead of Raft")
    assert ask("GET", "/api/v1/persistentvolumeclaims")["items"] == []
    assert PASSWORD not in operator.run("helm get all raftq")
    with raftq.Client(URL) as client:
        client.put_many(raftq.Insert("backlog", value) for value in BACKLOG)
    say("three pods without persistent volumes start on an empty database")


def refuse_mistakes(operator: Operator) -> None:
    assert "'raft', 'postgres'" in operator.refusal(f"{UPGRADE} --set backend=pg")
    assert "'dsn' not allowed" in operator.refusal(f"{UPGRADE} --set postgres.dsn=x")
    assert "StatefulSet" in operator.refusal(f"{UPGRADE} --set backend=raft")
    say("unknown values and a change of the backend are refused")


def replace_a_pod(operator: Operator, machines: Machines, load: SteadyLoad) -> None:
    """The node that is first in the URL is killed, and its successor inherits no files."""
    machines.halted.add("raftq-0")
    until(lambda: machines.running == 2, "raftq-0 is down")
    load.more(CYCLES)
    operator.run(f"raftq export --url {URL} raftq.export")
    operator.run("kubectl delete pod raftq-0")
    machines.halted.clear()
    operator.wait()
    load.more(CYCLES)
    say("a killed pod is replaced, and backups work meanwhile")


def replace_all_pods(operator: Operator, machines: Machines, load: SteadyLoad) -> None:
    """The new ones take another Secret, with which they verify the database's certificate."""
    before = {pod["metadata"]["uid"] for pod in pods().values()}
    machines.fewest = 3
    operator.run(
        "kubectl create secret generic verified --from-file=database/ca.pem"
        ' --from-literal=uri="$DSN?sslmode=verify-full&sslrootcert=/postgres/ca.pem"'
    )
    operator.run(
        f"{UPGRADE} --set postgres.dsnSecret.name=verified,postgres.dsnSecret.key=uri"
        " --set settings.RAFTQ_POSTGRES_POLL=true"
    )
    operator.wait()
    load.more(CYCLES)
    assert before.isdisjoint(pod["metadata"]["uid"] for pod in pods().values())
    assert machines.fewest == 2, machines.fewest
    say("an upgrade replaces the pods one at a time")


def shrink_to_one(operator: Operator, load: SteadyLoad) -> None:
    operator.run(f"{UPGRADE} --set nodes=1")
    until(lambda: len(pods()) == 1, "two pods are gone")
    load.more(CYCLES)
    say("one node is enough")


def restore_a_dump(operator: Operator, machines: Machines, server: PostgresServer) -> None:
    server.run("pg_dump", "--format=custom", "--schema=raftq", "--file=raftq.dump", server.dsn)
    operator.follow("**Before you [restore a dump]")
    server.run("psql", server.dsn, "-c", "DROP SCHEMA raftq CASCADE")
    operator.run("kubectl delete pod raftq-0")
    log = machines.folder / "raftq-0.log"
    log.write_text("")
    until(lambda: "has no schema raftq" in log.read_text(), "the new pod finds no schema")
    server.run("pg_restore", "--single-transaction", f"--dbname={server.dsn}", "raftq.dump")
    operator.wait()
    assert values_in("backlog") == BACKLOG
    say("without pg init, a new pod waits for the restore")


def import_a_backup(operator: Operator) -> None:
    """With ``--replace``, the node needs a temporary file, although its root file system is read-only."""
    operator.run(f"raftq import --url {URL} --replace --yes raftq.export")
    assert values_in("backlog") == BACKLOG
    say("a backup replaces the data")


def run(operator: Operator, machines: Machines) -> None:
    with database(operator) as server:
        install(operator, server)
        with SteadyLoad(URL) as load:
            refuse_mistakes(operator)
            replace_a_pod(operator, machines, load)
            replace_all_pods(operator, machines, load)
            shrink_to_one(operator, load)
        assert load.failures == [], load.failures
        assert values_in(QUEUE) == [], "a task was inserted twice, or a deletion was lost"
        assert values_in("backlog") == BACKLOG
        say(f"none of {load.cycles} cycles of insert, claim and delete has failed")
        restore_a_dump(operator, machines, server)
        import_a_backup(operator)
