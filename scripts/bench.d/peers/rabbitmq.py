"""Compare three raftq nodes with a quorum queue on three RabbitMQ nodes, in alternating runs.

usage: rabbitmq.py [--rounds N] [--scale X]

- **Pickup latency** of a new task on an idle cluster. The worker asks the same node as the
  producer, or another one.
- **Throughput.** Each worker has a connection of its own. It deletes a task and takes the next one in the same write.
  For each task that is done, a new one is inserted, so 2,000 always wait.

Both systems sync the disks of two nodes before they acknowledge a task. Without the program ``rabbitmq-server``, only
raftq is measured. ``micromamba create -p DIR -c conda-forge rabbitmq-server`` installs it into ``DIR/bin``, which
belongs on your PATH.
"""

import argparse
import asyncio
import json
import os
import secrets
import shutil
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import count, cycle
from pathlib import Path
from typing import Any, Final, Protocol, TypeAlias, cast

import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "lib"))

from amqp_connection import Connection as AmqpConnection
from comparison import RAFTQ, Quantity, compare, with_version

from free_ports import free_ports
from local_cluster import LocalCluster

VALUE: Final = b"x" * 64
WAITING: Final = 2_000
WARM_UP_S: Final = 1.0
MEASURE_S: Final = 3.0
START_S: Final = 300.0  # the startup timeout, long enough for a busy machine
PRODUCERS: Final = 4
COMMAND: Final = shutil.which("rabbitmq-server")
# RabbitMQ's program folder. The command on PATH is a symlink to a wrapper script there, which changes user or folder.
PROGRAMS: Final = Path(COMMAND or "").resolve().parent
PAUSE_S: Final = 0.002  # the pause between two tasks, so that the worker is waiting again

# For each latency figure, whether the worker connects to the producer's node.
WAITS: Final = {"pickup latency, same node": True, "pickup latency, another node": False}
# The throughput cases: the number of workers, and the prefetch (how many tasks each worker holds).
CASES: Final = ((8, 1), (8, 32), (64, 1))
_numbers = count()


Streams: TypeAlias = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class Load:
    """Counts finished tasks, and inserts a new task for each."""

    def __init__(self) -> None:
        self.done = 0
        self.insert: Callable[[], None]

    def add(self) -> None:
        self.done += 1
        self.insert()


class System(Protocol):
    """A cluster to measure. ``work`` starts a load, and returns a function that stops it."""

    async def work(self, load: Load, workers: int, prefetch: int) -> Callable[[], None]: ...

    async def pair(self, *, is_near: bool) -> "Pair": ...


class Pair(Protocol):
    """A producer, and a worker that waits at the same node or at another one."""

    async def hand_over(self) -> None:
        """Insert a task, and return when the worker has it."""
        ...

    async def finish(self) -> None:
        """Acknowledge the task, let the worker wait for the next one, and read the producer's response."""
        ...

    def close(self) -> None: ...


class RaftqConnection(asyncio.Protocol):
    """A text-protocol connection, used by a producer or by a worker that acks each task and claims the next."""

    def __init__(self, queue: bytes, load: Load) -> None:
        self._queue = queue
        self._load = load
        self._rest = b""
        self._out: list[bytes] = []

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def insert(self) -> None:
        self._send(b"1 enq %b %d %b\n" % (self._queue, len(VALUE), VALUE))

    def take(self) -> None:
        self._send(b"2 deq %b\n" % self._queue)

    def close(self) -> None:
        self._transport.abort()

    def _send(self, request: bytes) -> None:
        if not self._out:
            asyncio.get_running_loop().call_soon(self._flush)
        self._out.append(request)

    def _flush(self) -> None:
        self._transport.write(b"".join(self._out))
        self._out.clear()

    def data_received(self, data: bytes) -> None:
        lines = (self._rest + data).split(b"\n")
        self._rest = lines.pop()
        for line in lines:
            words = line.split(b" ", 4)
            if words[1] == b"deqed":
                self._send(b"3 ack %b %b\n2 deq %b\n" % (self._queue, words[3], self._queue))
            elif words[1] == b"acked":
                self._load.add()
            elif words[1] != b"enqed":
                raise ConnectionError(f"the node responded {line[:200]!r}")


class RaftqPair:
    """See :class:`Pair`."""

    def __init__(self, queue: str, producer: Streams, worker: Streams) -> None:
        self._insert = b"1 enq %b %d %b\n" % (queue.encode(), len(VALUE), VALUE)
        wait = {"queues": [queue], "claimant": "worker", "wait_ms": 60_000}
        self._wait = b"2 call claim 0 %b\n" % json.dumps(wait).encode()
        self._producer = producer
        self._worker = worker
        self._task: dict[str, Any] = {}
        self._worker[1].write(self._wait)

    async def hand_over(self) -> None:
        self._producer[1].write(self._insert)
        claimed = await self._answer(self._worker)
        self._task = json.loads(claimed[claimed.index(b"{") :])["tasks"][0]

    async def finish(self) -> None:
        target = {"id": self._task["id"], "version": self._task["version"]}
        done = json.dumps({"claimant": "worker", "deletes": [target]}).encode()
        self._worker[1].write(b"3 call modify 0 %b\n%b" % (done, self._wait))
        await self._answer(self._worker)
        await self._answer(self._producer)  # the response to the insert, which has already arrived

    async def _answer(self, streams: Streams) -> bytes:
        line = await streams[0].readline()
        if b" error " in line or not line:
            raise ConnectionError(f"the node responded {line[:200]!r}")
        return line

    def close(self) -> None:
        for _, writer in (self._producer, self._worker):
            writer.close()


class Raftq:
    """Three raftq nodes. All connections go to the leader, except the worker's when ``is_near`` is false."""

    def __init__(self, cluster: LocalCluster) -> None:
        self._address = cluster[cluster.leader()].text
        self._far = cluster[cluster.follower()].text

    async def pair(self, *, is_near: bool) -> Pair:
        queue = f"/bench/{next(_numbers)}"
        producer = await asyncio.open_connection(*self._address)
        worker = await asyncio.open_connection(*(self._address if is_near else self._far))
        return RaftqPair(queue, producer, worker)

    async def work(self, load: Load, workers: int, prefetch: int) -> Callable[[], None]:
        queue = b"/bench/%d" % next(_numbers)

        async def connect() -> RaftqConnection:
            loop = asyncio.get_running_loop()
            _, made = await loop.create_connection(
                lambda: RaftqConnection(queue, load), *self._address
            )
            return made

        producers = [await connect() for _ in range(PRODUCERS)]
        await _fill(load, [producer.insert for producer in producers])
        consumers = [await connect() for _ in range(workers)]
        for consumer in consumers:
            for _ in range(prefetch):
                consumer.take()
        return lambda: _close_all([*producers, *consumers])


class RabbitMqPair:
    """See :class:`Pair`."""

    def __init__(self) -> None:
        self.producer: AmqpConnection
        self.worker: AmqpConnection
        self._given: asyncio.Future[int]
        self.confirmed = asyncio.Event()

    def take(self, tag: int) -> None:
        self._given.set_result(tag)

    async def hand_over(self) -> None:
        self._given = asyncio.get_running_loop().create_future()
        self.confirmed.clear()
        self.producer.publish(VALUE)
        await self._given

    async def finish(self) -> None:
        self.worker.ack(self._given.result())
        await self.confirmed.wait()

    def close(self) -> None:
        _close_all([self.producer, self.worker])


class RabbitMq:
    """Three nodes with a quorum queue on each; all connections go to the queue's leader."""

    def __init__(self, ports: list[int]) -> None:
        self._ports = ports

    async def _connect(
        self, queue: str, on_message: Callable[[int], None] = lambda _tag: None, place: int = 0
    ) -> AmqpConnection:
        # A queue is led by the node at which it was declared: the first one.
        _, made = await asyncio.get_running_loop().create_connection(
            lambda: AmqpConnection(queue, on_message), "127.0.0.1", self._ports[place]
        )
        await made.begin()
        return made

    async def pair(self, *, is_near: bool) -> Pair:
        queue = f"bench-{next(_numbers)}"
        made = RabbitMqPair()
        made.producer = await self._connect(queue)
        await made.producer.declare()
        await made.producer.confirm()
        made.producer.on_confirmed = made.confirmed.set
        made.worker = await self._connect(queue, made.take, 0 if is_near else 1)
        await made.worker.consume(1)
        return made

    async def work(self, load: Load, workers: int, prefetch: int) -> Callable[[], None]:
        queue = f"bench-{next(_numbers)}"
        connect = partial(self._connect, queue)

        producers = [await connect() for _ in range(PRODUCERS)]
        await producers[0].declare()
        for producer in producers:
            await producer.confirm()
        await _fill(load, [partial(producer.publish, VALUE) for producer in producers])
        consumers: list[AmqpConnection] = []
        for _ in range(workers):

            def on_message(tag: int, place: int = len(consumers)) -> None:
                consumers[place].ack(tag)
                load.add()

            consumers.append(await connect(on_message))
        for consumer in consumers:
            await consumer.consume(prefetch)
        return lambda: _close_all([*producers, *consumers])


async def _fill(load: Load, inserts: list[Callable[[], None]]) -> None:
    """Insert the initial backlog, and make ``load`` spread its later inserts over the producers."""
    turns = cycle(inserts)

    def insert() -> None:
        next(turns)()

    load.insert = insert
    for _ in range(WAITING):
        load.insert()
    await asyncio.sleep(WARM_UP_S)


def _close_all(connections: list[Any]) -> None:
    for connection in connections:
        connection.close()


async def rate_of(system: System, workers: int, prefetch: int, seconds: float) -> float:
    """Measure the tasks that are inserted, claimed and deleted in a second."""
    load = Load()
    end = await system.work(load, workers, prefetch)
    await asyncio.sleep(WARM_UP_S)
    began_s = time.perf_counter()
    done = load.done
    await asyncio.sleep(seconds)
    rate = (load.done - done) / (time.perf_counter() - began_s)
    end()
    return rate


async def wait_ms(system: System, seconds: float, is_near: bool) -> float:
    """Return the median time from an insert until a waiting worker has the task."""
    pair = await system.pair(is_near=is_near)
    took_s = []
    end_s = time.perf_counter() + WARM_UP_S + seconds
    while (began_s := time.perf_counter()) < end_s:
        await pair.hand_over()
        took_s.append(time.perf_counter() - began_s)
        await pair.finish()
        await asyncio.sleep(PAUSE_S)
    pair.close()
    return 1e3 * statistics.median(took_s[len(took_s) // 4 :])


@contextmanager
def rabbitmq(folder: Path, count: int = 3) -> Iterator[list[int]]:
    """Run a RabbitMQ cluster of up to three nodes, and yield their ports. Data in ``folder`` is reused."""
    folder.mkdir(exist_ok=True)
    epmd, *ports = free_ports(7)
    cookie = folder / ".erlang.cookie"
    cookie.unlink(missing_ok=True)
    cookie.write_text(secrets.token_hex())
    cookie.chmod(0o400)
    (folder / "plugins").write_text("[].")
    nodes = [f"node{number}@localhost" for number in range(count)]
    with ExitStack() as stack:
        names = ["epmd", "-address", "127.0.0.1", "-port", str(epmd)]
        stack.enter_context(_running(names, folder / "epmd.out", {}))
        for number, node in enumerate(nodes):
            settings = [
                f"listeners.tcp.1 = 127.0.0.1:{ports[number]}",
                "cluster_formation.peer_discovery_backend = classic_config",
                *(f"cluster_formation.classic_config.nodes.{n + 1} = {node}" for n, node in enumerate(nodes)),
            ]  # fmt: skip
            (folder / f"{number}.conf").write_text("\n".join(settings) + "\n")
            environment = {
                **os.environ,
                "HOME": str(folder),
                "ERL_EPMD_PORT": str(epmd),
                "RABBITMQ_NODENAME": node,
                "RABBITMQ_NODE_PORT": str(ports[number]),
                "RABBITMQ_DIST_PORT": str(ports[3 + number]),
                "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "-kernel inet_dist_use_interface {127,0,0,1}",
                "RABBITMQ_MNESIA_BASE": str(folder / f"data{number}"),
                "RABBITMQ_PID_FILE": str(folder / f"{number}.pid"),
                "RABBITMQ_LOG_BASE": str(folder / "logs"),
                "RABBITMQ_CONFIG_FILE": str(folder / f"{number}.conf"),
                "RABBITMQ_ENABLED_PLUGINS_FILE": str(folder / "plugins"),
            }
            program = [str(PROGRAMS / "rabbitmq-server")]
            stack.enter_context(_running(program, folder / f"{number}.out", environment))
        for port in ports[:count]:
            _await_port(port)
        # RabbitMQ opens its port before it is ready, so also wait with rabbitmqctl.
        for wait in (["await_startup"], ["await_online_nodes", str(count)]):
            control = [str(PROGRAMS / "rabbitmqctl"), *wait]
            subprocess.run(control, env=environment, check=True, stdout=sys.stderr, timeout=START_S)
        yield ports[:count]


@contextmanager
def _running(command: list[str], output: Path, environment: dict[str, str]) -> Iterator[None]:
    """Run a program, and kill it and its children at the end of the ``with`` block."""
    with output.open("wb") as out:
        process = subprocess.Popen(
            command, env=os.environ | environment, stdout=out, stderr=out, start_new_session=True
        )
    try:
        yield
    finally:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def _await_port(port: int) -> None:
    give_up_at_s = time.monotonic() + START_S
    while True:
        with socket.socket() as trying:
            if not trying.connect_ex(("127.0.0.1", port)):
                return
        if time.monotonic() > give_up_at_s:
            raise SystemExit("RabbitMQ does not start")
        time.sleep(0.1)


def measure(seconds: float, name: str) -> dict[Quantity, float]:
    """Measure ``WAITS`` and ``CASES`` on nodes that have seen no task before."""
    figures = {}
    with tempfile.TemporaryDirectory(prefix="raftq-bench-") as parent, ExitStack() as stack:
        folder = Path(parent) / "data"
        system: System
        if name == RAFTQ:
            system = Raftq(stack.enter_context(LocalCluster(folder)))
        else:
            system = RabbitMq(stack.enter_context(rabbitmq(folder)))
        for what, is_near in WAITS.items():
            figures[Quantity(f"3 nodes, {what}", "ms")] = uvloop.run(
                wait_ms(system, seconds, is_near)
            )
        for workers, prefetch in CASES:
            quantity = Quantity(f"3 nodes, {workers} workers that hold {prefetch}", "tasks/s")
            figures[quantity] = uvloop.run(rate_of(system, workers, prefetch, seconds))
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--scale", type=float, default=1.0, help="of the time of each measurement")
    given = parser.parse_args()
    # Exit cleanly on SIGTERM, so that the servers are stopped too.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("ended"))
    others = [with_version("RabbitMQ", PROGRAMS / "rabbitmqctl", "version")] if COMMAND else []
    print(json.dumps(compare(others, partial(measure, MEASURE_S * given.scale), given.rounds)))


if __name__ == "__main__":
    main()
