"""Run the processes of ``raftqd dev``: nodes, a sample worker and three tasks.

If a process exits, ``raftqd dev`` reports that, and the others continue. SIGUSR1 restarts the processes that have
exited. On Ctrl-C, or when the last node exits, ``raftqd dev`` stops everything. With ``--faults``, only the nodes
run, and :mod:`raftq_cluster.commands.dev.faults` controls them.
"""

import asyncio
import json
import os
import signal
import sys
import tempfile
import time
from asyncio.subprocess import DEVNULL, PIPE
from collections.abc import Iterator
from contextlib import contextmanager
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from secrets import token_hex

import click

from raftq_cluster.auth.cluster_secret import ClusterSecret
from raftq_cluster.commands.dev import messages
from raftq_cluster.commands.dev.addresses import (
    SHARDS,
    DevOptions,
    NodeLayout,
    check_options,
    cluster_url,
    http_url,
    reserve_ports,
    reserve_routes,
)
from raftq_cluster.commands.dev.fault_commands import serve_commands
from raftq_cluster.commands.dev.faults import Faults
from raftq_cluster.commands.dev.processes import START_TIMEOUT_S, Child, start_nodes
from raftq_cluster.commands.dev.proxies import Proxies
from raftq_cluster.config import EXIT_ERROR, StartError
from raftq_cluster.config.settings import Address

_SAMPLES = (
    '{"to": "ada@example.org", "subject": "first"}',
    '{"to": "grace@example.org", "subject": "second"}',
    '{"to": "nowhere", "subject": "this one fails on purpose"}',
)
_HANDLER = "raftq.cli.sample_mail_handler:send"
_SHARDS_FILE = "shards.toml"
_TMPFS = Path("/dev/shm")  # noqa: S108 - a directory of our own is made in it
# Space in /dev/shm that each node needs: for its log between two snapshots, plus the free space that it requires.
_MIN_MEMORY_BYTES = 256 * 2**20


def run_dev(options: DevOptions) -> int:
    """Run all processes until Ctrl-C or until the last node exits, and return the exit code.

    Raises:
        StartError: the options are invalid, or a process did not start.
    """
    check_options(options)
    with _data_folder(options) as folder, reserve_ports(options, folder) as layouts:
        if options.shards > 1:
            _write_shards(folder / _SHARDS_FILE, layouts)
        if options.faults:
            with reserve_routes(layouts) as routes:
                return asyncio.run(Session(options, layouts, Proxies(routes)).run())
        return asyncio.run(Session(options, layouts).run())


@contextmanager
def _data_folder(options: DevOptions) -> Iterator[Path]:
    if options.data_dir:
        folder = Path(options.data_dir).resolve()
        try:
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        except OSError as error:
            raise StartError(f"--data-dir: {folder} cannot be created: {error.strerror}") from error
        yield folder
        return
    with tempfile.TemporaryDirectory(
        prefix="raftq-dev-", dir=_tmpfs_folder(options.processes) if options.memory else None
    ) as name:
        yield Path(name)


def _tmpfs_folder(nodes: int) -> Path | None:
    """Return the tmpfs directory for a cluster with ``--memory``; None for a single node, which writes no files."""
    if nodes == 1:
        return None
    needed = nodes * _MIN_MEMORY_BYTES
    try:
        status = os.statvfs(_TMPFS)
    except OSError as error:
        raise StartError(f"--memory: {_TMPFS}: {error.strerror}; leave it out") from error
    free = status.f_bavail * status.f_frsize
    if free < needed:
        raise StartError(
            f"--memory: {nodes} nodes need {needed >> 20} MiB in {_TMPFS}, and {free >> 20} are free;"
            " leave it out"
        )
    return _TMPFS


class Session:
    """All processes of one ``raftqd dev``. With ``--faults``, the nodes are behind ``proxies``."""

    def __init__(
        self, options: DevOptions, layouts: list[NodeLayout], proxies: Proxies | None = None
    ) -> None:
        self._options = options
        self._layouts = layouts
        self._url = cluster_url(layouts)
        if options.processes == 1:
            self._nodes = [_single_node(options, layouts[0])]
        else:
            self._nodes = [_cluster_node(options, layout, layouts, proxies) for layout in layouts]
        self._faults = None if proxies is None else Faults(self._nodes, proxies)
        self._worker = Child(
            "the worker",
            ["raftq.cli", "work", messages.QUEUE, "--handler", _HANDLER, "--url", self._url],
        )
        self._stopping = asyncio.Event()
        self._exits: asyncio.Queue[tuple[Child, int]] = asyncio.Queue()
        self._restarts: set[asyncio.Task[None]] = set()

    async def run(self) -> int:
        """Start the processes, watch them, and stop them. Return the exit code."""
        self._install_signal_handlers()
        stop_requested = asyncio.create_task(self._stopping.wait())
        running = asyncio.create_task(self._start_and_watch())
        try:
            await asyncio.wait({stop_requested, running}, return_when=asyncio.FIRST_COMPLETED)
            return running.result() if running.done() else 0
        finally:
            self._stopping.set()
            for task in (stop_requested, running, *self._restarts):
                task.cancel()
            await asyncio.gather(stop_requested, running, *self._restarts, return_exceptions=True)
            # Stop the worker first, because it needs a node to release its tasks.
            await self._worker.stop()
            await asyncio.gather(*(node.stop() for node in self._nodes))

    def _install_signal_handlers(self) -> None:
        loop = asyncio.get_running_loop()
        for number in (signal.SIGINT, signal.SIGTERM):
            loop.add_signal_handler(number, self._on_stop_signal)
        if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # nohup makes us ignore SIGHUP
            loop.add_signal_handler(signal.SIGHUP, self._on_stop_signal)
        if self._faults is None:
            loop.add_signal_handler(signal.SIGUSR1, self._restart_exited)

    def _on_stop_signal(self) -> None:
        if self._stopping.is_set():  # a second signal: the user does not want to wait
            for child in (self._worker, *self._nodes):
                child.kill()
        self._stopping.set()

    async def _start_and_watch(self) -> int:
        """Start the nodes and the worker, print the welcome message, and watch the processes. Return the exit code."""
        if self._faults is not None:
            async with self._faults.running():
                await serve_commands(self._faults, http_url(self._layouts))
            return 0
        await start_nodes(self._nodes, self._on_exit)
        await _put_samples(self._url)
        await self._worker.start(self._on_exit)
        pids = [node.pid for node in self._nodes]
        leader = await asyncio.to_thread(_find_leader, self._layouts[0].http)
        click.echo(messages.welcome_message(self._options, self._layouts, pids, leader))
        return await self._watch()

    def _on_exit(self, child: Child, exit_code: int) -> None:
        if not self._stopping.is_set():
            self._exits.put_nowait((child, exit_code))

    async def _watch(self) -> int:
        """Report each process that exits. When no node is left, return the last exit code, but at least 1."""
        while True:
            child, exit_code = await self._exits.get()
            alive = sum(node.is_alive for node in self._nodes)
            click.echo(messages.exit_message(child.name, exit_code))
            if not alive:
                return max(exit_code, EXIT_ERROR)
            click.echo(messages.survivors_message(alive, self._options))

    def _restart_exited(self) -> None:
        for child in (*self._nodes, self._worker):
            if child.has_exited and not self._stopping.is_set():
                task = asyncio.create_task(self._restart(child))
                self._restarts.add(task)
                task.add_done_callback(self._restarts.discard)

    async def _restart(self, child: Child) -> None:
        await child.start(self._on_exit)
        if child.is_node:
            try:
                await child.wait_until_ready()
            except StartError as error:
                click.echo(f"raftqd: {error.sentence}", err=True)
                return
        click.echo(f"{child.name} is back (process {child.pid})")


def _single_node(options: DevOptions, layout: NodeLayout) -> Child:
    """Return the child process for the only node, not yet started."""
    command = _node_command(layout, None, log_level="warning")
    command += ["--backend", "memory"] if options.memory else ["--data-dir", str(layout.data_dir)]
    return Child(layout.node_id, command, folder=layout.data_dir, http=layout.http)


def _cluster_node(
    options: DevOptions, layout: NodeLayout, layouts: list[NodeLayout], proxies: Proxies | None
) -> Child:
    """Return the child process for one of several nodes, not yet started. Create their secret if it is missing."""
    folder = layout.data_dir.parent
    # Hide the warnings about lost peers, because killing nodes is what the development cluster is for.
    command = _node_command(layout, proxies, log_level="error")
    command += ["--data-dir", str(layout.data_dir)]
    if options.shards > 1:
        command += ["--shards", str(folder / _SHARDS_FILE), "--shard", layout.shard]
    members = ",".join(f"{n.node_id}={n.peer}" for n in layouts if n.shard == layout.shard)
    secret = ClusterSecret("", folder, os.environ)
    secret.value()  # creates the file in the user's configuration folder, unless it exists
    command += ["--initial-cluster", members, "--cluster-secret-file", str(secret.path)]
    return Child(layout.node_id, command, folder=folder, http=layout.http)


def _node_command(layout: NodeLayout, proxies: Proxies | None, *, log_level: str) -> list[str]:
    """Return the module to run, and the flags that every node gets."""
    logging = ["--log-level", log_level, "--log-format", "text"]
    addresses = ["--http", str(layout.http), "--text", str(layout.text), "--peer", str(layout.peer)]
    if proxies is not None:
        # A client that takes addresses from the member list must reach the proxies, too.
        advertised = ["--http-advertise", str(layout.http), "--text-advertise", str(layout.text)]
        addresses = [*proxies.flags(layout.node_id), *advertised]
    return ["raftq_cluster", "--node-id", layout.node_id, *logging, *addresses]


def _write_shards(path: Path, layouts: list[NodeLayout]) -> None:
    """Write the shards file. The last shard owns the sample queue."""
    peers = {shard: [str(node.peer) for node in layouts if node.shard == shard] for shard in SHARDS}
    tables = "".join(f"[{shard}]\nnodes = {peers[shard]}\n" for shard in SHARDS)
    tables += f'prefixes = ["{messages.QUEUE}"]\n'  # a line of the last table
    path.touch(0o600)
    path.write_text(f'secret = "{token_hex()}"\n{tables}')


def _find_leader(node: Address) -> str:
    """Poll a node until it knows a leader, and return the leader's id."""
    connection = HTTPConnection(*node, timeout=START_TIMEOUT_S)
    deadline = time.monotonic() + START_TIMEOUT_S
    try:
        while time.monotonic() < deadline:
            connection.request("GET", "/v1/cluster")
            if leader := json.loads(connection.getresponse().read())["leader"]:
                return str(leader)
            time.sleep(0.1)
    except (OSError, HTTPException) as error:
        raise StartError(f"the node at {node} does not respond: {error}") from error
    finally:
        connection.close()
    raise StartError(f"the node at {node} knows no leader after {START_TIMEOUT_S:.0f} s")


async def _put_samples(url: str) -> None:
    command = [
        "raftq.cli",
        "task",
        "put",
        messages.QUEUE,
        "--lines",
        "--quiet",
        "-o",
        "id",
        "--url",
        url,
    ]
    child = await asyncio.create_subprocess_exec(
        sys.executable, "-m", *command, stdin=PIPE, stdout=DEVNULL
    )
    await child.communicate("\n".join(_SAMPLES).encode())
    if child.returncode:
        raise StartError("the sample tasks could not be inserted", exit_code=EXIT_ERROR)
