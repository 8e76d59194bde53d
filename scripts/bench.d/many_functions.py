"""What a job of 1 KB costs a node in an app with 500 functions, against an app with one. Linux only.

usage: many_functions.py [--scale FRACTION]

Each app has its own node and worker. Jobs arrive one at a time, for random functions, in blocks that alternate between
the apps. The targets are 1.3 times the CPU time, and three times the bytes written to files and sockets.
"""

import argparse
import asyncio
import json
import os
import sys
import tempfile
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from itertools import product
from pathlib import Path
from random import Random
from typing import Any, Final

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "lib"))
sys.path.append(str(Path(__file__).resolve().parents[2]))

from tests.support.client.workers import serving

import raftq
from local_cluster import LocalCluster
from process_usage import cpu_s, output_bytes
from raftq.wire.tokens import digest_of, entry_text

FUNCTIONS: Final = 500
BLOCKS: Final = 30
JOBS: Final = 100  # in a block
# Words for realistic function names. Numbered names would compress better than real ones.
WORDS: Final = (
    "accounts billing catalog crm exports inventory mail orders payments reports search shipping",
    "archive cancel check create delete expire fetch import merge notify refresh retry send sync update",
    "address basket contract coupon customer discount invoice label order price product receipt refund subscription",
)


async def start_app(
    stack: AsyncExitStack, functions: int, token: str
) -> tuple[int, Callable[[], Awaitable[None]]]:
    """Return the pid of a new node, and a function that runs one job there."""
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftq-bench-")))
    tokens = folder / "tokens.toml"
    permissions = ["read,insert,claim,change,delete,admin:/shop/*"]
    tokens.write_text(entry_text("shop", digest_of(token), permissions))
    tokens.chmod(0o600)
    flags = ["--tokens", str(tokens)] if token else []
    cluster = stack.enter_context(LocalCluster(folder / "data", 1, *flags))
    os.environ["RAFTQ_TOKEN"] = token
    app = raftq.App("/shop", cluster.text_url())
    finished = asyncio.Queue[str]()
    random = Random(1)

    async def note(text: str) -> None:
        finished.put_nowait(text)

    names = sorted(random.sample([*product(*map(str.split, WORDS))], functions))
    jobs = [app.job(name=f"{module}.{verb}_{noun}")(note) for module, verb, noun in names]
    await stack.enter_async_context(serving(app.worker()))

    async def run_job() -> None:
        await random.choice(jobs).aenqueue("x" * 1_000)
        await finished.get()
        await asyncio.sleep(0.003)  # let the worker commit the job and send its next claim

    await run_job()
    return cluster["n1"].pid, run_job


def cpu_us(pid: int) -> float:
    return 1e6 * cpu_s(pid)


async def figures(blocks: int, token: str) -> list[dict[str, Any]]:
    measures = {"CPU time": ("µs", cpu_us), "written": ("B", output_bytes)}
    async with AsyncExitStack() as stack:
        apps = dict([await start_app(stack, functions, token) for functions in (1, FUNCTIONS)])
        before = {(what, pid): read(pid) for what, (_, read) in measures.items() for pid in apps}
        for _, run_job, _ in product(range(blocks), apps.values(), range(JOBS)):
            await run_job()
        rows = []
        for what, (unit, read) in measures.items():
            single, many = ((read(pid) - before[what, pid]) / (blocks * JOBS) for pid in apps)
            name = f"{what} per job, {FUNCTIONS} functions{token and ', restricted token'}"
            note = f"x{many / single:.2f} of one function"
            rows.append(
                {"name": name, "value": many, "unit": unit, "better": "lower", "note": note}
            )
        return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=float, default=1.0, help="the fraction of the jobs")
    blocks = max(1, round(BLOCKS * parser.parse_args().scale))
    print(
        json.dumps([row for token in ("", "secret") for row in asyncio.run(figures(blocks, token))])
    )


if __name__ == "__main__":
    main()
