"""A program that exercises the features of the first log format, on the cluster whose URL is its first argument.

It runs with the client of either version, so it may use only the API that both have. It raises an exception if the
behaviour of a call has changed.
"""

import sys
import time

import raftq


def use_tasks(client: raftq.Client, operator: raftq.Client, name: str) -> None:
    """Insert, claim, change and delete tasks, and let one wait for another."""
    queue = f"/{name}/a"
    other = f"/{name}/b"
    id_ = f"{name}-1"
    client.modify(inserts=[raftq.Insert(f"/{name}/kept", 1, key="k", headers={"a": "b"})])
    first, again = (
        client.put(queue, {"n": 1}, id=id_, idempotency_key=f"{name}-key") for _ in range(2)
    )
    assert first == again
    client.modify(inserts=[raftq.Insert(other, b"\xff", after=[id_], group="g")])
    (task,) = client.claim(queue)
    (task,) = client.renew([task]).renewed
    task = client.retry(task, err="once more")
    (task,) = client.claim(queue)
    assert (task.value, task.err) == ({"n": 1}, "once more")
    client.delete(task)
    (task,) = client.claim(other, wait=60)
    assert task.value == b"\xff"
    operator.modify(deletes=[task], claimant=task.claimant)
    assert client.tasks(queue) == client.tasks(other) == []


def use_docs(client: raftq.Client, name: str) -> None:
    """Lock, write and delete docs."""
    place = (f"/{name}/docs", "k")
    client.docs.claim(place)
    client.modify(doc_inserts=[raftq.DocInsert(*place, 1, id=f"{name}-d")])
    (doc,) = client.docs.list(place[0], key="k")
    client.modify(doc_changes=[doc.change(value=2)])
    (doc,) = client.docs.list(place[0], key="k")
    assert doc.value == 2
    client.modify(doc_deletes=[doc])


def use_settings(client: raftq.Client, name: str) -> None:
    """Change some settings of a pattern, and keep the others."""
    pattern = f"/{name}/s*"
    client.configure(pattern, order="fifo", max_running=3, rate="5/s")
    client.configure(pattern, paused=True)
    (row,) = [row for row in client.settings() if row.pattern == pattern]
    assert (row.order, row.paused, row.max_running, row.rate) == ("fifo", True, 3, "5/s")


def use_all(url: str, name: str) -> None:
    """Make all calls, in queues and namespaces under ``name``."""
    with raftq.Client(url, timeout=60) as client, raftq.Client(url, timeout=60) as operator:
        use_tasks(client, operator, name)
        use_docs(client, name)
        use_settings(client, name)
        while not client.cluster.status().leader:  # an election can come at any time
            time.sleep(0.1)


if __name__ == "__main__":
    use_all(*sys.argv[1:])
