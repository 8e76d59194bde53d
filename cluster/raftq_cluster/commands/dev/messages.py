"""The texts that ``raftqd dev`` prints."""

import os
import signal
from collections.abc import Sequence
from typing import Final

from raftq_cluster.commands.dev.addresses import (
    SHARDS,
    DevOptions,
    NodeLayout,
    cluster_url,
    http_url,
)

QUEUE: Final = "emails"
_DEFAULT_TEXT_ADDRESS: Final = "127.0.0.1:7979"


def welcome_message(
    options: DevOptions, layouts: Sequence[NodeLayout], pids: Sequence[int], leader: str
) -> str:
    """Return the start-up message: what runs, and which commands to try. ``leader`` is the current leader's id."""
    if len(layouts) == 1:
        size = "one node"
        addresses = _single_node_addresses(layouts[0])
        try_next = _single_node_steps(layouts)
    else:
        size = f"{len(layouts)} nodes"
        addresses = _table(layouts, pids) + (_shards(layouts) if options.shards > 1 else "")
        try_next = _cluster_steps(options, layouts, pids, leader)
    return f"""
raftq runs on this machine: {size}, one sample worker, three tasks (one fails on purpose)

{addresses}
  data        {_data(options, layouts)}
  durability  {_durability(options, layouts)}

In another terminal:

{try_next}

Stop with Ctrl-C.
"""


def _single_node_addresses(node: NodeLayout) -> str:
    return (
        f"  dashboard   http://{node.http}/ui/\n  http        http://{node.http}\n"
        f"  text        raftq://{node.text}"
    )


def _table(layouts: Sequence[NodeLayout], pids: Sequence[int]) -> str:
    rows = [("node", "process", "http", "text")]
    rows += [
        (node.node_id, str(pid), f"http://{node.http}", f"raftq://{node.text}")
        for node, pid in zip(layouts, pids, strict=True)
    ]
    table = "\n".join("  {:<4}  {:>7}  {:<24} {}".format(*row) for row in rows)
    return f"{table}\n\n  dashboard   http://{layouts[0].http}/ui/, and on every other node"


def _shards(layouts: Sequence[NodeLayout]) -> str:
    ids = {shard: [node.node_id for node in layouts if node.shard == shard] for shard in SHARDS}
    main, mail = [f"{shard} ({', '.join(ids[shard])})" for shard in SHARDS]
    return f"\n  shards      {mail} owns the queue {QUEUE}, and {main} all others. Any node serves any queue"


def _data(options: DevOptions, layouts: Sequence[NodeLayout]) -> str:
    if options.memory and len(layouts) == 1:
        return "memory"
    folder = layouts[0].data_dir if len(layouts) == 1 else layouts[0].data_dir.parent
    kept = "" if options.data_dir else "  (deleted at the end; --data-dir DIR keeps it)"
    return f"{folder}{kept}"


def _durability(options: DevOptions, layouts: Sequence[NodeLayout]) -> str:
    if options.memory:
        return "none: tasks are gone when it stops"
    majority = "" if len(layouts) == 1 else " on a majority"
    return f"fdatasync{majority} before every acknowledgement"


def _single_node_steps(layouts: Sequence[NodeLayout]) -> str:
    flag = "" if str(layouts[0].text) == _DEFAULT_TEXT_ADDRESS else f" --url {cluster_url(layouts)}"
    return "\n".join(f"  {step}{flag}" for step in _steps())


def _cluster_steps(
    options: DevOptions, layouts: Sequence[NodeLayout], pids: Sequence[int], leader: str
) -> str:
    consequence = (
        "another node takes over" if options.nodes > 1 else "its queues wait until it is back"
    )
    pid = dict(zip((node.node_id for node in layouts), pids, strict=True))[leader]
    kill, restart = f"kill -9 {pid}", f"kill -USR1 {os.getpid()}"
    return "\n".join(
        f"  {step}"
        for step in (
            f"export RAFTQ_URL={http_url(layouts)}",
            *_steps(),
            "raftq cluster",
            f"{kill:<16}  # kills {leader}, the leader: {consequence}",
            "raftq cluster",
            f"{restart:<16}  # restarts the stopped processes",
        )
    )


def _steps() -> tuple[str, ...]:
    return (
        f"""raftq task put {QUEUE} '{{"to":"ada@example.org"}}'""",
        f"raftq task list {QUEUE}/err",
        "raftq top",
    )


def exit_message(name: str, exit_code: int) -> str:
    """Return the message that a process has exited or was killed."""
    if exit_code < 0:
        # Most real-time signals have no name.
        names = {known.value: known.name for known in signal.Signals}
        return f"{name} was killed by {names.get(-exit_code, f'signal {-exit_code}')}"
    return f"{name} ended with exit code {exit_code}"


def survivors_message(alive: int, options: DevOptions) -> str:
    """Return the line after :func:`exit_message`: whether the cluster still works, and how to restart the process."""
    nodes = options.processes
    restart = f"kill -USR1 {os.getpid()} restarts the stopped processes"
    if options.shards > 1:
        return f"  a shard is available while it has a quorum. {restart}"
    if alive == nodes:  # it was the worker that exited
        return f"  {restart}"
    if 2 * alive > nodes:
        return f"  {alive} of {nodes} nodes are up, so the cluster has a quorum. {restart}"
    return f"  {alive} of {nodes} up: the cluster is unavailable until it has a quorum again. {restart}"
