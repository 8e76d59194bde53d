"""Compare what a backlog costs one node of raftq and one of RabbitMQ.

usage: backlog.py TASKS VALUE_BYTES [--scale FRACTION] [--alone]

Each server is filled, killed with SIGKILL, and started again. The figures are its peak anonymous memory over all that
time, and its CPU time from the second start until it has acknowledged one more task. RabbitMQ has a quorum queue with
publisher confirms, and is left out without the program ``rabbitmq-server``; see ``rabbitmq.py``.
"""

import argparse
import asyncio
import json
import socket
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from random import Random
from typing import Any, Final, NamedTuple, TypeAlias

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "lib"))

import rabbitmq
from amqp_connection import Connection as AmqpConnection

from local_cluster import LocalCluster
from process_usage import PeakMemory, cpu_s

BATCH_BYTES: Final = 512 << 10  # how much is sent before waiting for acknowledgements
POOL: Final = Random(1).randbytes(8 << 20)
MB: Final = 1e6

Insert: TypeAlias = Callable[[Sequence[bytes]], None]  # returns when all values are acknowledged


class Server(NamedTuple):
    """A server that starts on the same data each time, and is killed at the end of the ``with`` block."""

    running: Callable[[], AbstractContextManager[Insert]]
    pid: Callable[[], int]  # 0 while there is no process


class Cost(NamedTuple):
    """What one server has used."""

    peak_mb: float
    fill_cpu_s: float
    restart_cpu_s: float


def raftq(folder: Path) -> Server:
    """Return a standalone node."""
    node = LocalCluster(folder, 1)["n1"]
    # Cache bytecode, so that the restart compiles nothing, as with an installed package.
    bytecode = {"PYTHONDONTWRITEBYTECODE": "", "PYTHONPYCACHEPREFIX": str(folder / "bytecode")}
    node.run_with(bytecode)

    @contextmanager
    def running() -> Iterator[Insert]:
        with node, socket.create_connection(node.text) as connection:
            responses = connection.makefile("rb")

            def insert(values: Sequence[bytes]) -> None:
                requests = [b"1 enq /backlog %d %b\n" % (len(value), value) for value in values]
                connection.sendall(b"".join(requests))
                for _ in values:
                    if b" enqed " not in (response := responses.readline()):
                        raise ConnectionError(f"the node responded {response[:200]!r}")

            yield insert

    return Server(running, lambda: node.pid if node.is_running else 0)


def quorum_queue(folder: Path) -> Server:
    """Return one node of RabbitMQ."""

    async def connect(port: int) -> AmqpConnection:
        loop = asyncio.get_running_loop()
        _, made = await loop.create_connection(lambda: AmqpConnection("backlog"), "127.0.0.1", port)
        await made.begin()
        await made.declare()
        await made.confirm()
        return made

    async def publish(connection: AmqpConnection, values: Sequence[bytes]) -> None:
        last_tag = connection.confirmed_tag + len(values)
        confirmed = asyncio.Event()
        connection.on_confirmed = confirmed.set
        for value in values:
            connection.publish(value)
        while connection.confirmed_tag < last_tag:
            await confirmed.wait()
            confirmed.clear()

    @contextmanager
    def running() -> Iterator[Insert]:
        with rabbitmq.rabbitmq(folder, count=1) as (port,), asyncio.Runner() as runner:
            connection = runner.run(connect(port))
            yield lambda values: runner.run(publish(connection, values))
            connection.close()

    def pid() -> int:
        with suppress(OSError, ValueError):
            return int((folder / "0.pid").read_text())
        return 0

    return Server(running, pid)


def measure(server: Server, tasks: int, value_bytes: int) -> Cost:
    """Fill a server and restart it."""
    batch = max(1, BATCH_BYTES // value_bytes)
    with PeakMemory(lambda: {"server": server.pid()}) as memory:
        with server.running() as insert:
            idle_s = cpu_s(server.pid())
            for first in range(0, tasks, batch):
                numbers = range(first, min(first + batch, tasks))
                starts = [number * 7_919 % (len(POOL) - value_bytes) for number in numbers]
                insert([POOL[start : start + value_bytes] for start in starts])
            fill_s = cpu_s(server.pid()) - idle_s
        with server.running() as insert:
            insert([b"last"])
            restart_s = cpu_s(server.pid())
    return Cost(memory.peak_bytes["server"] / MB, fill_s, restart_s)


def figures(case: str, costs: dict[str, Cost]) -> Iterator[dict[str, Any]]:
    """Yield the figures of each system. The note on another system's figure gives raftq's ratio to it."""
    kinds = (("peak memory", "MB"), ("CPU to fill", "s"), ("CPU to restart", "s"))
    for position, (what, unit) in enumerate(kinds):
        ours = costs["raftq"][position]
        for system, cost in costs.items():
            ratio = "" if system == "raftq" else f"raftq: x{ours / max(cost[position], 0.01):.3f}"
            name = f"{case}: {what}, {system}"
            yield {"name": name, "value": cost[position], "unit": unit, "better": "lower", "note": ratio}  # fmt: skip


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tasks", type=int)
    parser.add_argument("value_bytes", type=int)
    parser.add_argument("--scale", type=float, default=1.0, help="the fraction of TASKS to insert")
    parser.add_argument("--alone", action="store_true", help="leave out RabbitMQ")
    given = parser.parse_args()
    tasks = round(given.tasks * given.scale)
    costs = {}
    servers: dict[str, Callable[[Path], Server]] = {"raftq": raftq}
    if rabbitmq.COMMAND and not given.alone:
        servers["RabbitMQ"] = quorum_queue
    for system, make in servers.items():
        with tempfile.TemporaryDirectory(prefix="raftq-bench-") as folder:
            costs[system] = measure(make(Path(folder) / "data"), tasks, given.value_bytes)
    json.dump(list(figures(f"{tasks:,} x {given.value_bytes:,} B", costs)), sys.stdout)


if __name__ == "__main__":
    main()
