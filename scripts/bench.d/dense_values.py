"""Measure how long values with millions of items pause three nodes.

usage: dense_values.py [--shapes NAME ...]

Each value has 10 to 16 MB, and is the argument and the result of a workflow. Each figure is the longest pause of any
node during one kind of request, in the CPU time of all its threads. A pause of 500 ms can cause an election.
"""

import argparse
import json
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import msgspec

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "lib"))
import large_values

from local_cluster import LocalCluster

SETTLE_S = 1.0  # time for the followers and the history writer to catch up
SHAPES: dict[str, Callable[[], object]] = {
    "keys": lambda: dict.fromkeys(map("{:x}".format, range(1_400_000)), 0),
    "text": lambda: {"a": "x" * 15_000_000},
    "floats": lambda: {"a": [123456.78901] * 1_000_000},
    "rows": lambda: {"a": [{"id": 123456, "name": "customer 1", "price": 12.5, "tags": ["a"]}] * 250_000},
    "pairs": lambda: {"a": [[123, 456]] * 1_000_000},
    "lists": lambda: {"a": [[]] * 5_000_000},
}  # fmt: skip


def requests_of(shape: str) -> Iterator[tuple[str, str, object]]:
    """Yield the kind, the path and the body of each request in the life of a workflow."""
    queue = f"/shop/{shape}"
    value = msgspec.Raw(msgspec.json.encode(SHAPES[shape]()))
    insert = {"queue": queue, "id": shape, "kind": "workflow", "value": value}
    yield "insert", "modify", {"inserts": [insert], "idempotency_key": shape}
    change = {"id": shape, "version": 0, "job_header": {"progress": 1}}
    yield "change", "modify", {"changes": [change], "idempotency_key": f"change-{shape}"}
    entry = {"t": 1, "in": [["start", value, "seed"]]}
    append = {"id": shape, "claims": 0, "position": 0, "value": entry}
    yield "change", "modify", {"appends": [append], "idempotency_key": f"append-{shape}"}
    yield "listing", f"tasks?queue={queue}&max_value_bytes={2**25}", None
    yield "listing", f"workflows?workflow={queue}", None
    yield "search", f"jobs?path={queue}&text=1&omit_values=true", None
    yield "job", f"jobs/{shape}", None
    yield "timeline", f"workflows?id={shape}", None
    claim = {"queues": [queue], "lease_ms": 600_000, "idempotency_key": f"claim-{shape}"}
    yield "claim", "claim", claim
    delete = {"id": shape, "version": 2, "result": {"value": value}}
    yield "completion", "modify", {"deletes": [delete], "idempotency_key": f"delete-{shape}"}
    yield "history", f"history?id={shape}", None


def send(cluster: LocalCluster, method: str, path: str, document: object) -> None:
    """Send a request to the leader, and repeat it after an election."""
    body = None if document is None else msgspec.json.encode(document)
    for _ in range(10):
        with closing(HTTPConnection(cluster[cluster.leader()].facts["http"], timeout=120)) as http:
            http.request(method, f"/v1/{path}", body, {"Content-Type": "application/json"})
            response = http.getresponse()
            text = response.read()
        if response.status == 200:
            return
    raise RuntimeError(f"{path}: {text[:500]!r}")


def take_longest_pause_s(blocks: Path) -> float:
    """Return the longest pause that the nodes have noted since the last call."""
    time.sleep(SETTLE_S)
    lines = []
    for file in blocks.glob("*.json"):
        lines += file.read_text().splitlines()
        file.write_text("")
    return max((json.loads(line)[1] for line in lines), default=0.0)


def measure(cluster: LocalCluster, blocks: Path, shapes: list[str]) -> list[object]:
    send(cluster, "PUT", "settings", {"pattern": "/shop/*", "history_ms": 3_600_000})
    term = cluster.status(cluster.leader())["term"]
    pauses_s = dict[str, float]()
    (blocks / "begun").touch()
    for shape in shapes:
        for kind, path, document in requests_of(shape):
            send(cluster, "POST" if document else "GET", path, document)
            pauses_s[kind] = max(pauses_s.get(kind, 0), take_longest_pause_s(blocks))
    figures = {
        f"longest pause: {kind}": (pause_s * 1e3, "ms") for kind, pause_s in pauses_s.items()
    }
    figures["elections"] = (cluster.status(cluster.leader())["term"] - term, "elections")
    return [
        {"name": name, "value": round(value), "unit": unit, "better": "lower"}
        for name, (value, unit) in figures.items()
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--shapes", nargs="+", choices=SHAPES, default=list(SHAPES))
    given = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        program = Path(large_values.__file__)
        env = {large_values.BLOCKS: folder}
        with LocalCluster(Path(folder) / "data", 3, program=program, env=env) as cluster:
            print(json.dumps(measure(cluster, Path(folder), given.shapes), indent=1))


if __name__ == "__main__":
    main()
