"""The topic of ``shop``, with a subscriber that keeps up and one that is full. It too runs with either version.

Each turn deploys a release of this app, beside those of the two turns before. This program publishes the turn's
messages. ``archive`` is paused, and gets room for only one of them, so messages wait in the topic until the last turn.
"""

import sys
import time
from collections.abc import Callable

import raftq
from tests.e2e.upgrades.shop import TURN, record

MESSAGES = 3  # of each turn
WAIT_S = 120

app = raftq.App("/shop/newsletter", timeout=WAIT_S)


@app.topic
def issued(name: str) -> None: ...


@app.job(on=issued, max_running=10 + TURN)  # so that each release declares something else
def mail(name: str) -> None:
    record(name, "mail")


@app.job(on=issued)
def archive(name: str) -> None:
    record(name, "archive")


def until(condition: Callable[[], object]) -> None:
    deadline_s = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < deadline_s, app.client.subscriptions.topics(issued.queue)
        time.sleep(0.5)


def releases_overlap() -> bool:
    workers = app.client.diagnostics.workers()
    running = {row.name for row in workers if mail.queue in row.queues and not row.ended_at}
    return running >= {f"release-{TURN}", f"release-{max(TURN - 1, 0)}"}


def archive_is_full() -> bool:
    (topic,) = app.client.subscriptions.topics(issued.queue).topics
    return any(row.owed for row in topic.subscribers if row.queue == archive.queue)


def publish() -> None:
    if not TURN:
        app.client.configure(archive.queue, paused=True, max_tasks=1)
        until(lambda: len(app.client.subscriptions.list(issued.queue)) == 2)
    until(releases_overlap)
    for number in range(MESSAGES):
        issued.publish(f"message-{TURN}-{number}")
    until(archive_is_full)
    app.client.configure(archive.queue, max_tasks=TURN + 2)


def drain() -> None:
    app.client.configure(archive.queue, paused=False, max_tasks=MESSAGES * TURN)
    # A node of 0.2.0 postpones a message for up to an hour.
    app.client.requeue(queue=issued.queue, state="retrying")
    until(lambda: not any(app.client.tasks(each.queue) for each in (issued, mail, archive)))


if __name__ == "__main__":
    if "--last" in sys.argv:
        drain()
    else:
        publish()
