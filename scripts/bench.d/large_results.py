"""Measure a burst of large results on a limited link: 48 jobs return 8 MB each, in four workers with 12 slots.

usage: large_results.py [--protocol text|http]

Three nodes reach each other through proxies that pass 200 Mbit/s together. The workers use the leader, which needs 31 s
to send the results to both followers. The targets: each job runs once, within 1.5 times that time.
"""

import argparse
import asyncio
import json
import sys
import tempfile
from contextlib import AsyncExitStack
from pathlib import Path
from typing import ClassVar, Final

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "lib"))

from local_cluster import LocalCluster, SlowProxy

# isort: split
from tests.chaos.burst import run_burst

JOBS: Final = 48
RESULT_BYTES: Final = 8_000_000
LINK_BYTES_PER_S: Final = 200e6 / 8
LINK_S: Final = 2 * JOBS * RESULT_BYTES / LINK_BYTES_PER_S
ACK_BYTES: Final = 512  # smaller writes are taken for followers' acks, and are not throttled
LIMIT_S: Final = 300.0


class LimitedProxy(SlowProxy):
    """A proxy with limited bandwidth. All instances share one simulated link."""

    _free_s = 0.0
    # The time of each connection's last delivery, which keeps its data in order.
    _last_s: ClassVar[dict[asyncio.StreamWriter, float]] = {}

    async def _pass(self, writer: asyncio.StreamWriter, piece: bytes) -> None:
        loop = asyncio.get_running_loop()
        due_s = loop.time()
        if len(piece) > ACK_BYTES:
            due_s = LimitedProxy._free_s = max(due_s, self._free_s) + len(piece) / LINK_BYTES_PER_S
        self._last_s[writer] = due_s = max(due_s, self._last_s.get(writer, 0.0) + 1e-6)
        loop.call_at(due_s, writer.write, piece)


async def main(protocol: str) -> None:
    async with AsyncExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="raftq-bench-"))
        cluster = LocalCluster(Path(folder) / "data", 0)
        stack.callback(cluster.kill)
        cluster.add_behind([await stack.enter_async_context(LimitedProxy(0)) for _ in range(3)])
        await asyncio.to_thread(cluster.start)
        leader = cluster[await asyncio.to_thread(cluster.leader)].facts[protocol]
        addresses = ",".join(dict.fromkeys([leader, *cluster.addresses(protocol)]))
        url = f"{'raftq' if protocol == 'text' else 'http'}://{addresses}"
        running = asyncio.wait_for(run_burst(url, JOBS, RESULT_BYTES, 30.0), LIMIT_S)
        # Run the workers in another thread, so that they do not block the proxies' event loop.
        burst = await asyncio.to_thread(asyncio.run, running)
    if burst.wrong_results:
        sys.exit(f"{burst.wrong_results} results are wrong")
    figures = [
        {"name": "runs per job", "value": burst.runs / JOBS, "unit": "runs"},
        {"name": "time divided by what the link needs", "value": burst.seconds / LINK_S, "unit": "times"},
    ]  # fmt: skip
    print(json.dumps([{**figure, "better": "lower"} for figure in figures]))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--protocol", choices=("text", "http"), default="text")
    asyncio.run(main(parser.parse_args().protocol))
