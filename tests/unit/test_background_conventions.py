"""Each place that starts a task or a thread has been checked against "Errors" in ``cluster/DESIGN.md``."""

import re
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[2]
NODE: Final = ROOT / "cluster/raftq_cluster"
CLIENT: Final = ROOT / "client/raftq"

TASK: Final = re.compile(r"(?<!group)\.(?:create_task|ensure_future)\(")
THREAD: Final = re.compile(r"\b(?:Thread|Timer|ThreadPoolExecutor|start_new_thread)\((?!\))")
DEFAULT_POOL: Final = re.compile(r"\.(?:to_thread|run_in_executor)\(")

# How many tasks each module of the node starts without ``start_task`` or a task group.
PLAIN_TASKS: Final = {
    "background.py": 1,
    # Their results are awaited.
    "auth/issuer.py": 1,
    "auth/policy_agent.py": 1,
    "backends/postgres/verification.py": 1,
    "backends/raft/membership/admin.py": 2,
    "backends/raft/membership/bootstrap.py": 1,
    "backends/raft/node/files.py": 1,
    "history/keeper.py": 2,
    "node.py": 2,
    "shards/scatter_gather.py": 1,
    # They serve one request or connection, whose failure must not stop the node.
    "backends/postgres/values.py": 1,
    "backends/raft/engine/rpc.py": 1,
    "backends/raft/transport/inbound.py": 1,
    "backends/raft/values/reader.py": 1,
    "dialects/entroq/grpc_connection.py": 1,
    "net/tls_listener.py": 1,
    "servers/text/session.py": 2,
    "service/access/opa.py": 1,
    "apis/workflows/signals.py": 3,
    "shards/router.py": 1,
    "shards/server.py": 1,
}
# How many threads and pools each module of the client starts.
CLIENT_THREADS: Final = {
    # They handle a refused thread.
    "cli/backup.py": 1,
    "client/sync_client.py": 1,
    "jobs/resources.py": 1,
    "supervisor/log_files.py": 1,
    "supervisor/processes.py": 1,
    "transport/event_loop.py": 1,
    "system/name_lookup.py": 1,
    "worker/calls/threads.py": 1,
    "workflows/sync_flow.py": 1,
    # Only when a worker starts or exits.
    "supervisor/child.py": 1,
    "worker/leases/os_threads.py": 1,
    "worker/worker.py": 1,
}


def counts(package: Path, *patterns: re.Pattern[str], without: str) -> dict[str, int]:
    """Count the matches in each module of a package that has any, except in the subpackage ``without``."""
    found = {}
    for path in package.rglob("*.py"):
        name, text = path.relative_to(package), path.read_text("utf-8")
        count = sum(len(pattern.findall(text)) for pattern in patterns)
        if count and name.parts[0] != without:
            found[name.as_posix()] = count
    return found


def test_node_starts_background_tasks_with_start_task() -> None:
    assert counts(NODE, TASK, without="commands") == PLAIN_TASKS


def test_node_starts_threads_only_at_its_start() -> None:
    at_start = ("background.py", "backends/raft/storage/runners.py", "observability/disk_wait.py")
    assert counts(NODE, THREAD, without="commands") == dict.fromkeys(at_start, 1)


def test_client_starts_threads_only_where_a_refusal_does_no_lasting_harm() -> None:
    assert counts(CLIENT, THREAD, DEFAULT_POOL, without="testing") == CLIENT_THREADS
