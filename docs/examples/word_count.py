"""Count the words in up to 999 files: a map-reduce with claim and modify.

Consumer processes compete for the tasks. Each step deletes its input and stores its output in one
modify, so every word is counted exactly once, even if consumers and nodes are killed.

A file that is not UTF-8 is a poison task: it crashes every consumer that claims it. After two
expired leases, the cluster moves it to the dead-letter queue.
"""

import multiprocessing
import sys
from collections import Counter
from contextlib import suppress
from pathlib import Path

import raftq
from raftq.testing import ManualClock, MemoryQueue

MAP = "/word-count/map"  # a task for each file
REDUCE = "/word-count/reduce"  # a task with the counts of each file
TOTAL = "/word-count/total"  # one task with the sum, which is changed but never claimed
CONSUMERS = 3


def submit(client: raftq.Client, files: dict[str, bytes]) -> None:
    client.configure(MAP, max_expired_leases=2)
    inserts = [raftq.Insert(MAP, data, headers={"file": name}) for name, data in files.items()]
    client.modify(inserts=[*inserts, raftq.Insert(TOTAL, {})])


def map_file(client: raftq.Client, task: raftq.Task) -> None:
    counts = Counter(task.value.decode().lower().split())
    client.modify(deletes=[task], inserts=[raftq.Insert(REDUCE, dict(counts))])


def reduce_counts(client: raftq.Client, task: raftq.Task) -> None:
    (total,) = client.tasks(TOTAL)
    counts = Counter(total.value) + Counter(task.value)
    client.modify(deletes=[task], changes=[total.change(value=dict(counts))])


def work_once(client: raftq.Client, wait: str = "0s") -> None:
    for task in client.claim(MAP, REDUCE, lease="5s", wait=wait):
        step = map_file if task.queue == MAP else reduce_counts
        try:
            step(client, task)
        except raftq.DependencyError as error:  # nothing was applied
            # Unless this consumer has lost its task, another one has changed the total first.
            if all(part.id != task.id for part in error.failed):
                client.release(task)


def consume() -> None:
    with raftq.Client() as client:
        while True:
            work_once(client, wait="30s")


def run_consumers(client: raftq.Client) -> None:
    """Keep the consumers running until both stages are empty, and replace those that crash."""
    spawn = multiprocessing.get_context("spawn")
    consumers = []
    while not client.wait_empty(MAP, REDUCE, timeout="500ms"):
        consumers = [consumer for consumer in consumers if consumer.is_alive()]
        while len(consumers) < CONSUMERS:
            consumers.append(spawn.Process(target=consume, daemon=True))
            consumers[-1].start()


def collect(client: raftq.Client) -> tuple[Counter[str], list[str]]:
    """Return the counts and the names of the poison files, and delete their tasks."""
    (total,) = client.tasks(TOTAL)
    poison = client.tasks(f"{MAP}/err")
    client.modify(deletes=[total, *poison])
    return Counter(total.value), [task.headers["file"] for task in poison]


def test_word_count_sets_the_poison_file_aside():
    clock = ManualClock()
    with MemoryQueue(clock=clock).client() as client:
        submit(client, {"photo": b"\xff", "a": b"to be or", "b": b"not to be"})
        for _ in range(8):
            with suppress(UnicodeDecodeError):
                work_once(client)
            clock.jump(5_000)
        assert collect(client) == ({"to": 2, "be": 2, "or": 1, "not": 1}, ["photo"])


if __name__ == "__main__":
    with raftq.Client() as client:
        if client.tasks(TOTAL):
            print("resuming an interrupted count", file=sys.stderr)
        else:
            submit(client, {name: Path(name).read_bytes() for name in sys.argv[1:]})
        run_consumers(client)
        counts, skipped = collect(client)
    for word, count in counts.most_common(10):
        print(count, word)
    print("skipped:", *skipped)
