"""What commands on a path cost a node when an app has 200 and 2,000 queues, each with the jobs of four tenants.

usage: many_queues.py [--scale FRACTION]

Each figure is the node's CPU time for each queue. It is about the same for both sizes if the command is linear.
"""

import argparse
import json
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "lib"))

import raftq
from local_cluster import LocalCluster
from process_usage import cpu_s

SIZES: Final = (200, 2_000)
BATCH: Final = 500
# Each command, with the numbers of waiting and of failed jobs that it leaves in each queue.
COMMANDS: Final = {
    "jobs /shop --text nobody": (3, 1),
    "requeue /shop --all": (4, 0),
    "cancel /shop --group a --yes": (3, 0),
    "rm /shop --group b --yes": (2, 0),
}


def costs_us(queues: int) -> Iterator[float]:
    """Yield the cost of each command on a new node."""
    names = [f"/shop/f{number}" for number in range(queues)]
    with (
        tempfile.TemporaryDirectory(prefix="raftq-bench-") as folder,
        LocalCluster(Path(folder) / "data", 1) as cluster,
        raftq.Client(cluster.text_url()) as client,
    ):
        for group in "abcd":
            tasks = client.put_many(
                raftq.Insert(name, {}, group=group, kind="job") for name in names
            )
        failures = [
            task.change(queue=f"{task.queue}/err", err="OSError: refused") for task in tasks
        ]
        for first in range(0, queues, BATCH):
            client.modify(changes=failures[first : first + BATCH])
        for command, (waiting, failed) in COMMANDS.items():
            before_s = cpu_s(cluster["n1"].pid)
            arguments = [sys.executable, "-m", "raftq", "--url", cluster.text_url()]
            ended = subprocess.run([*arguments, *command.split()], capture_output=True, check=False)
            used_s = cpu_s(cluster["n1"].pid) - before_s
            left = {
                (count.waiting, count.failed)
                for count in client.jobs.counts("/shop", limit=3 * queues)
            }
            if ended.returncode or left != {(waiting, failed)}:
                raise SystemExit(f"raftq {command} has a wrong result: {ended.stderr.decode()}")
            yield used_s * 1e6 / queues


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=float, default=1.0, help="the fraction of the queues")
    scale = parser.parse_args().scale
    small, large = (max(1, round(size * scale)) for size in SIZES)
    rows = [
        {
            "name": f"{command.removesuffix(' --yes')}, {large:,} queues",
            "value": of_large,
            "unit": "µs/queue",
            "better": "lower",
            "note": f"{of_small:.0f} with {small:,}",
        }
        for command, of_small, of_large in zip(
            COMMANDS, list(costs_us(small)), list(costs_us(large)), strict=True
        )
    ]
    print(json.dumps(rows))


if __name__ == "__main__":
    main()
