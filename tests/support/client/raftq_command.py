"""Run the ``raftq`` command in this process, against a stand-in for the client library."""

from typing import Any, NamedTuple

from click.testing import CliRunner

from raftq import Client
from raftq.cli.invocation import Invocation
from raftq.cli.main import root
from raftq.model.tasks import Task
from raftq.testing import ManualClock, MemoryQueue
from raftq.wire.membership import ClusterReply, Member
from raftq.wire.queues import Queue

NOW_MS = 1_000_000


class Ran(NamedTuple):
    """The exit code, stdout and stderr of a command."""

    code: int
    out: str
    err: str


class Opened:
    """Connects the command to an in-memory queue, whatever URL it asks for."""

    def __init__(self, queue: MemoryQueue[ManualClock]) -> None:
        self._queue = queue

    def connect(self, _url: str, **options: Any) -> Client:
        return self._queue.client(options.get("claimant"))


def invoke(
    client: Any, *arguments: str, stdin: str | bytes = "", env: dict[str, str] | None = None
) -> Ran:
    """Run one command. Stdout is not a terminal, so rows are JSON lines unless ``-o`` selects another format."""
    clean = {"RAFTQ_URL": None, "RAFTQ_CLAIMANT": None, "USER": "ada"}
    runner = CliRunner(env=clean | (env or {}))
    vars(runner)["mix_stderr"] = False  # for click 8.1
    result = runner.invoke(root, arguments, input=stdin, obj=Invocation(connect=client.connect))
    if result.exception is not None and not isinstance(result.exception, SystemExit):
        raise result.exception
    return Ran(result.exit_code, result.stdout, result.stderr)


def task(id_: str = "t1", version: int = 1, **fields: Any) -> Task:
    """Return a task that has been ready for ten seconds."""
    import msgspec

    value = fields.pop("value", None)
    kind: dict[str, Any] = (
        {"value_bytes": value}
        if isinstance(value, bytes)
        else {"value_json": msgspec.Raw(msgspec.json.encode(value))}
    )
    plain: dict[str, Any] = {"queue": "emails", "at": NOW_MS - 10_000} | fields
    return Task(id=id_, version=version, **plain, **kind)


def queue(name: str = "emails", **fields: Any) -> Queue:
    """Return the statistics of an empty queue, overridden by ``fields``."""
    plain: dict[str, Any] = dict.fromkeys(("tasks", "ready", "claimed", "delayed", "max_claims"), 0)
    rest: dict[str, Any] = {"oldest_ready_at": None, "order": "random", "paused": False}
    return Queue(name=name, **(plain | rest | fields))


def cluster(**fields: Any) -> ClusterReply:
    """Return the status of a cluster whose only node is the leader."""
    member = Member(
        id="n1", role="leader", peer="", http="127.0.0.1:7677", text="127.0.0.1:7979",
        applied=77, lag=0, last_contact_ms=0, version="0.1.0",
    )  # fmt: skip
    plain: dict[str, Any] = {
        "cluster_id": "c1", "node": "n1", "backend": "raft", "durability": "fdatasync", "term": 3,
        "leader": "n1", "index": 77, "members": [member],
    }  # fmt: skip
    return ClusterReply(**(plain | fields))
