"""The node's tables of workers and statistics are bounded, and evict their least recently used entries."""

import pytest
from msgspec import msgpack

from raftq_cluster.backends.status import WorkerStatus
from raftq_cluster.backends.worker_lists import decode_workers, encode_workers
from raftq_cluster.core import events as ev
from raftq_cluster.core.rules import NEWEST, PLAIN_WORKER_LISTS
from raftq_cluster.service.events.rates import WorkRates
from raftq_cluster.service.events.tally import MAX_QUEUES
from raftq_cluster.service.workers import MAX_ENDED, MAX_NAMES, MAX_WORKERS, Workers

NOW_MS = 1_700_000_000_000


def workers_with_shop(*elsewhere: WorkerStatus) -> Workers:
    workers = Workers(lambda: NOW_MS, lambda: elsewhere)
    workers.begin("mailer", ("/shop/mail",), is_busy=False, tenant="shop")
    return workers


def of_shop(workers: Workers) -> list[tuple[str, ...]]:
    return [it.queues for it in workers.statuses() if it.queues[0].startswith("/shop/")]


def test_workers_lists_the_newest_up_to_max_names() -> None:
    workers = workers_with_shop(WorkerStatus("ended", 0, 0, ("/shop/sms",), NOW_MS))
    for number in range(6):
        queues = tuple(f"/blog/{number}/{name}" for name in range(1_000))
        workers.begin(f"blog-{number}", queues, is_busy=False, tenant="blog")
    assert [it.name for it in workers.statuses()] == [f"blog-{n}" for n in range(5, 0, -1)]
    assert "incomplete" in next(workers.warnings())
    assert sum(len(it.queues) for it in workers.statuses()) <= MAX_NAMES


def test_workers_evicts_the_least_recently_active() -> None:
    workers = workers_with_shop()
    for number in range(MAX_WORKERS + 5):
        workers.begin(f"blog-{number}", ("/blog/a",), is_busy=False, tenant="blog")
        if number == 10:
            workers.begin("mailer", ("/shop/mail",), is_busy=False, tenant="shop")
    assert (of_shop(workers), len(workers.statuses())) == ([("/shop/mail",)], MAX_WORKERS)
    assert "incomplete" in next(workers.warnings())


def test_workers_lists_those_that_ended_last() -> None:
    ended = [WorkerStatus(f"blog-{n}", 0, 0, ("/blog/a",), NOW_MS) for n in range(MAX_ENDED)]
    workers = workers_with_shop(WorkerStatus("ended", 0, 0, ("/shop/sms",), NOW_MS - 1), *ended)
    assert (len(of_shop(workers)), len(workers.statuses())) == (1, 1 + MAX_ENDED)


def test_workers_publishes_2000_workers_with_one_copy_of_their_queues() -> None:
    workers, queues = workers_with_shop(), tuple(f"/shop/{number}" for number in range(40))
    for number in range(1_999):
        workers.begin(f"worker-{number}", queues, is_busy=False, tenant="shop")
    data = encode_workers(workers.statuses(), NEWEST)
    assert list(decode_workers(data)) == workers.statuses()
    assert (len(workers.statuses()), data.count(b"/shop/39"), [*workers.warnings()]) == (
        2_000,
        1,
        [],
    )


def test_workers_keeps_worker_whose_name_another_token_uses() -> None:
    workers = workers_with_shop()
    for number in range(20):
        workers.begin("mailer", (f"/blog/{number}",), is_busy=False, tenant="blog")
    assert of_shop(workers) == [("/shop/mail",)]


def test_statistics_evict_the_least_recently_used_queue() -> None:
    work = WorkRates()
    names = ["/shop/mail", *(f"/blog/{number}" for number in range(MAX_QUEUES + 5))]
    names.insert(100, "/shop/mail")
    for index, name in enumerate(names, 1):
        work.add(
            NOW_MS + index * 20, [ev.Event(ev.CLAIMED, name, "id", 1, "worker", 5)], (index, 0)
        )
    durations = work.durations((len(names), 1))
    assert len(durations.report(NOW_MS, "/shop/mail".__eq__, 1)) == 1
    assert ("/shop/mail" in work.histories, len(work.histories)) == (True, MAX_QUEUES)


@pytest.mark.parametrize(
    ("log_format", "rows"),
    [
        (PLAIN_WORKER_LISTS.log_format - 1, [["a", 1, 2, -2, 0], ["b", 1, 2, 1, 0]]),
        (PLAIN_WORKER_LISTS.log_format, [["a", 1, 2, 0, 0, True], ["b", 1, 2, 1, 0, False]]),
    ],
)
def test_encode_workers_keeps_free_slots_in_the_rows_of_the_log_format(
    log_format: int, rows: list[list[object]]
) -> None:
    workers = [WorkerStatus(name, 1, 2, (f"/{name}",), 0, name == "a") for name in "ab"]
    data = encode_workers(workers, log_format)
    assert msgpack.decode(data) == [[["/a"], ["/b"]], rows]
    assert list(decode_workers(data)) == workers
