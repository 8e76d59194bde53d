"""A ``raftqd`` process for client tests.

With ``HYPOTHESIS_PROFILE=long``, the tests run a second time, with their queues in another shard.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from free_ports import free_ports
from tests.support.in_process.node import ELSEWHERE, RAFT
from tests.support.in_process.shard_pair import SECRET
from tests.support.processes.node import NodeProcess
from tests.support.samples import bounded

PLACES: Final = bounded([RAFT], [RAFT, ELSEWHERE])


@contextmanager
def asked_process(folder: Path, place: str) -> Iterator[NodeProcess]:
    """Start the node that clients connect to. With ``ELSEWHERE``, a node of a second shard stores all queues."""
    if place != ELSEWHERE:
        with NodeProcess(folder / "data") as node:
            yield node
        return
    peers = dict(
        zip(("main", "asked"), (f"127.0.0.1:{port}" for port in free_ports(2)), strict=True)
    )
    file = folder / "shards.toml"
    file.touch(0o600)
    shards = "".join(f'[{name}]\nnodes = ["{peer}"]\n' for name, peer in peers.items())
    file.write_text(f'secret = "{SECRET}"\n{shards}prefixes = ["asked"]\n')
    main, asked = (
        NodeProcess(folder / name, "--shards", str(file), "--shard", name, "--peer", peer)
        for name, peer in peers.items()
    )
    with main, asked:
        yield asked
