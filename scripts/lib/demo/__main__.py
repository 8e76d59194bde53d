"""``scripts/run``: the demo job on a new three-node cluster, with a verified result."""

import argparse
import asyncio
import json
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from demo import job
from demo.counting import count_here, standard_library, top
from demo.queues import DEAD_LETTERS, PARTIALS
from demo.workers import WorkerDiedError
from local_cluster import LocalCluster
from raftq import AsyncClient, RaftqError
from ready_line import without_settings

TOP: Final = 20
NODES: Final = 3
# A source file with a byte that is invalid in its declared encoding, so that every attempt to parse it fails.
POISON: Final = b"# coding: ascii\nname = '\xff'\n"


def say(line: str) -> None:
    print(line, flush=True)


def main() -> int:
    """Index the Python standard library with raftq, lose a worker and the leader on the way, verify."""
    parser = argparse.ArgumentParser(prog="scripts/run", description=main.__doc__)
    parser.add_argument(
        "--keep", action="store_true", help="leave the nodes up, with the queues as they ended"
    )
    keep = parser.parse_args().keep
    for number in (signal.SIGINT, signal.SIGTERM):
        # Exit through ``SystemExit``, so that the cleanup below runs.
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    with ExitStack() as clean_up:
        folder = Path(tempfile.mkdtemp(prefix="raftq-demo-"))
        clean_up.callback(shutil.rmtree, folder, ignore_errors=True)
        cluster = LocalCluster(folder / "nodes")
        clean_up.callback(cluster.kill)
        try:
            cluster.start()
            say(f"three nodes serve {cluster.text_url()}")
            succeeded = demonstrate(cluster, folder)
        except (AssertionError, WorkerDiedError, RaftqError, TimeoutError) as error:
            say(f"The demo failed: {error or 'it took too long'}")
            return 1
        if keep:
            clean_up.pop_all()
            say(how_to_look_around(cluster, folder))
    return 0 if succeeded else 1


def demonstrate(cluster: LocalCluster, folder: Path) -> bool:
    """Run the job, print its result, and return whether all checks pass."""
    poisoned = folder / "poisoned.py"
    poisoned.write_bytes(POISON)
    good = standard_library()
    say(f"Poisoned file: {poisoned} (a byte that its encoding does not have)")
    url = cluster.text_url()
    finished = asyncio.run(
        job.run(url, [*good, poisoned], folder, say, lambda: lose_leader(cluster, url))
    )
    report(finished)
    is_right = verify(finished, good, poisoned)
    return all([is_right, agree(cluster), compare_digests(url)])


async def lose_leader(cluster: LocalCluster, url: str) -> None:
    """Kill the leader, measure the failover time, and restart the node."""
    leader = cluster.leader()
    async with AsyncClient(url) as client:
        begin_s = time.perf_counter()
        cluster.nodes[leader].kill()
        await client.put("/demo/after-the-leader", leader)
        took_ms = 1e3 * (time.perf_counter() - begin_s)
    say(
        f"killed {leader}, the leader (kill -9): the next task was acknowledged after {took_ms:.0f} ms;"
        f" {cluster.leader()} is now the leader"
    )
    await asyncio.to_thread(cluster.nodes[leader].start)
    say(f"{leader} is back and catches up")


def agree(cluster: LocalCluster) -> bool:
    """Return whether all nodes, each queried separately, report the same remaining tasks."""
    seen = [asyncio.run(everything(address)) for address in cluster.addresses()]
    holds = bool(seen[0]) and all(tasks == seen[0] for tasks in seen)
    what = f"all three nodes have the same {len(seen[0])} tasks, version by version"
    say(f"  {'yes' if holds else 'NO '}  {what}")
    return holds


def compare_digests(url: str) -> bool:
    """Compare the nodes' state digests at one log entry, with ``raftq cluster verify``."""
    command = [sys.executable, "-m", "raftq.cli", "--url", url, "cluster", "verify", "-o", "json"]
    ran = subprocess.run(
        command, capture_output=True, text=True, check=False, env=without_settings()
    )
    found = json.loads(ran.stdout or '{"members": []}')
    digests = {member["digest"] for member in found["members"]}
    holds = ran.returncode == 0 and len(digests) == 1 and len(found["members"]) == NODES
    what = f"all three nodes have the state {' or '.join(sorted(digests))} at entry {found.get('entry')}"
    say(
        f"  {'yes' if holds else 'NO '}  {what} (raftq cluster verify){error_suffix(ran.stderr, holds)}"
    )
    return holds


def error_suffix(text: str, holds: bool) -> str:
    """The output of a failed command."""
    return "" if holds else f": {text.strip()}"


async def everything(address: str) -> list[tuple[str, int, str]]:
    """Id, version and value of every task, as one node reports them."""
    async with AsyncClient(f"raftq://{address}") as client:
        found = []
        for queue in await client.queues():
            found += await client.tasks(queue.name)
    return sorted((task.id, task.version, repr(task.value)) for task in found)


def report(finished: job.Finished) -> None:
    """Print the most used identifiers and the throughput."""
    result = finished.result
    say(f"\nThe {TOP} most used identifiers of {len(result.counts):,}, in {result.files} files:")
    for name, count in top(result.counts, TOP):
        say(f"{count:8,}  {name}")
    # There is one task per file, and one per partial result of a file or merge. The final result is not processed.
    tasks = result.files + result.files + result.merges - 1
    say(
        f"\n{tasks} tasks done in {finished.took_s:.1f} s, {tasks / finished.took_s:.0f} a second:"
        f" {result.files} files counted, {result.merges} merges"
    )
    tries = sum(task.attempt for task in finished.dead_lettered)
    say(
        f"{tries - len(finished.dead_lettered)} retries,"
        f" {finished.lost_leases} claimed again after a lease expired"
    )


def verify(finished: job.Finished, good: list[Path], poisoned: Path) -> bool:
    """Count once more without any queue, and compare."""
    begin_s = time.perf_counter()
    expected = count_here(good)
    took_s = time.perf_counter() - begin_s
    errors = {task.value: task.err.partition("\n")[0] for task in finished.dead_lettered}
    say(f"\nVerified against a plain count in one process ({took_s:.1f} s):")
    checks = {
        f"{sum(expected.values()):,} identifiers counted, each as often as by the plain count": (
            finished.result.counts == expected
        ),
        f"each of {len(good)} files counted exactly once": finished.result.files == len(good),
        "another worker completed the task of the killed worker": bool(
            finished.abandoned and finished.lost_leases
        ),
        f"only the poisoned file is in {DEAD_LETTERS}: {'; '.join(errors.values())}": (
            list(errors) == [str(poisoned)] and all(errors.values())
        ),
    }
    for what, holds in checks.items():
        say(f"  {'yes' if holds else 'NO '}  {what}")
    return all(checks.values())


def how_to_look_around(cluster: LocalCluster, folder: Path) -> str:
    """Return instructions for exploring the cluster that ``--keep`` leaves running."""
    url = cluster.text_url()
    raftq = Path(sys.executable).with_name("raftq")
    pids = " ".join(str(node.pid) for node in cluster.nodes.values())
    return f"""
The nodes are still up (processes {pids}, data in {folder}). Look around
in a browser, at {cluster["n1"].http_url}/ui/, or in a shell:

  export RAFTQ_URL={url}
  '{raftq}' cluster
  '{raftq}' queues
  '{raftq}' task list {DEAD_LETTERS}
  '{raftq}' task list {PARTIALS} --values

Stop them with: kill {pids}; their data stays until you delete it."""


if __name__ == "__main__":
    sys.exit(main())
