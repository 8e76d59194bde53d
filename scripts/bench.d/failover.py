"""Measure failover time: how long no write is acknowledged after the leader is killed or paused.

usage: failover.py [--nodes N] [--times N] [--pause]

A client inserts tasks sequentially, with retries through all nodes, starting at the leader. The leader is killed with
SIGKILL, or paused with SIGSTOP (``--pause``: its connections stay open). The time until the next acknowledgement is
measured, and the node is restored before the next round.
"""

import argparse
import json
import statistics
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "lib"))

from local_cluster import LocalCluster
from raftq import Client

QUEUE = "/bench/failover"


def await_leader(cluster: LocalCluster) -> str:
    """The leader, once all nodes agree on one and have the same applied index."""
    while True:
        known = [cluster.status(id_) for id_ in cluster.nodes]
        if (
            len(
                {
                    (status.get("leader"), status.get("term"), status.get("index"))
                    for status in known
                }
            )
            == 1
        ):
            return cluster.leader()


def one_round(cluster: LocalCluster, number: int, *, pause: bool) -> float:
    """Kill or pause the leader, and return the seconds until its client's next insert is acknowledged."""
    name = await_leader(cluster)
    leader = cluster[name]
    others = [id_ for id_ in cluster.nodes if id_ != name]
    with Client(cluster.text_url(name, *others)) as client:
        client.put(QUEUE, number)
        begin_s = time.perf_counter()
        if pause:
            cluster.pause(name)
        else:
            leader.kill()
        client.put(QUEUE, number)
        took_s = time.perf_counter() - begin_s
    if pause:
        cluster.resume(name)
    else:
        leader.start()
    return took_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--times", type=int, default=20)
    parser.add_argument("--pause", action="store_true")
    given = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="raftq-failover-") as folder,
        LocalCluster(Path(folder) / "data", given.nodes) as cluster,
    ):
        took_s = [one_round(cluster, n, pause=given.pause) for n in range(given.times)]
    what = "SIGSTOP" if given.pause else "kill -9"
    figure = {
        "name": f"{what} of the leader of {given.nodes} nodes, {given.times} times",
        "value": 1e3 * statistics.median(took_s),
        "unit": "ms",
        "better": "lower",
        "note": f"to the next acknowledgement; worst {1e3 * max(took_s):.0f} ms",
    }
    print(json.dumps([figure]))


if __name__ == "__main__":
    main()
