"""Where workflows meet the limits of a journal entry, keys, expiry and cancellation."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import PurePosixPath

import pytest

import raftq
from raftq.transport.api import WAITS_FOR_CAPACITY
from raftq.wire.formats import MAX_NESTING
from raftq.wire.journal.entries import MAX_PAYLOAD_NESTING
from raftq.wire.workflows import ForkWorkflowRequest
from raftq.workflows.execution import runner
from raftq.workflows.flow import LONG_BYTES
from raftq_cluster.auth.tokens import Cap

DEPTHS = [MAX_PAYLOAD_NESTING, MAX_PAYLOAD_NESTING + 1, MAX_NESTING - 1]


def nested(depth: int) -> list:
    return [nested(depth - 1)] if depth > 1 else []


def fail_with_nested(depth: int) -> None:
    raise LookupError(nested(depth))


@pytest.mark.parametrize("depth", DEPTHS)
def test_signal_is_refused_if_its_entry_would_be_nested_too_deeply(app, jobs, depth):
    @app.workflow
    def order(flow) -> bool:
        return flow.receive("approved", bool)

    handle = order.enqueue()
    if depth > MAX_PAYLOAD_NESTING:
        with pytest.raises(raftq.InvalidRequest, match="nested"):
            handle.send("approved", nested(depth))
    else:
        handle.send("approved", nested(depth))
    handle.send("approved", True)
    jobs.advance()
    assert handle.result() is True


@pytest.mark.parametrize("depth", DEPTHS)
@pytest.mark.parametrize("step", [nested, fail_with_nested])
def test_deeply_nested_outcome_of_step_reaches_the_body(app, jobs, step, depth):
    @app.workflow(attempts=1)
    def order(flow) -> str:
        try:
            flow.step(step, depth)
        except (LookupError, raftq.InvalidRequest):
            return "failed"
        return "done"

    handle = order.enqueue()
    jobs.advance()
    is_stored = step is nested and depth <= MAX_PAYLOAD_NESTING
    assert handle.result() == ("done" if is_stored else "failed")


def test_many_concurrent_steps_with_large_arguments_fit_into_an_entry(app, jobs):
    items = {f"item{i}": {f"field{k}": "v" * 20 for k in range(10)} for i in range(20)}

    async def count(order: dict) -> int:
        return len(order)

    @app.workflow
    async def order(flow) -> int:
        counts = await asyncio.gather(*[flow.step(count, items) for _ in range(200)])
        await flow.sleep("1m")
        return sum(counts)

    handle = order.enqueue()
    jobs.advance("1m")
    assert handle.result() == 4_000


def test_restart_carries_more_signals_than_one_entry_holds(app, jobs):
    @app.workflow
    def collect(flow, is_restarted: bool) -> list[str]:
        if not is_restarted:
            flow.sleep("1h")
            flow.restart(is_restarted=True)
        return [flow.receive("part")[0] for _ in range(6)]

    handle = collect.enqueue(is_restarted=False)
    for letter in "abcdef":
        handle.send("part", letter * 250_000)
        if letter == "c":
            jobs.advance()  # an inbox holds only four of them
    jobs.advance("1h")
    assert handle.result() == list("abcdef")


def test_fork_does_not_repeat_the_replacement_of_its_original(app, jobs, log):
    @app.workflow
    def sync(flow, number: int) -> None:
        flow.sleep("1h")
        flow.step(log.append, number)

    handle = sync.options(key="k").enqueue(1)
    jobs.advance("1m")
    sync.options(key="k", replace=True).enqueue(2)
    jobs.advance("3h")
    app.client.modify(deletes=app.client.tasks(sync.queue, key="k"))
    handle.fork(step=2)
    jobs.advance("3h")
    assert log == [1, 2, 1]


@pytest.mark.parametrize(("is_paused", "state"), [(False, "finished"), (True, "cancelled")])
def test_replacement_expires_from_the_time_at_which_it_is_enqueued(app, jobs, is_paused, state):
    @app.workflow(expires="10m")
    def sync(flow, number: int) -> None:
        flow.sleep("1h")
        if is_paused:
            flow.step(lambda: app.client.configure(sync.queue, paused=True) and None)

    sync.options(key="k").enqueue(1)
    jobs.advance("1m")
    handle = sync.options(key="k", replace=True).enqueue(2)
    jobs.advance("2h")
    app.client.configure(sync.queue, paused=False)
    jobs.advance("1m")
    assert (handle.read().arguments, handle.read().state) == ({"number": 2}, state)


def test_cancel_ends_workflow_that_waits_for_a_job_among_its_arguments(app, jobs):
    @app.job(keep="1d")
    def price() -> int:
        return 1

    @app.workflow
    def order(_flow, cents: raftq.Job[int]) -> int:
        return cents.result()

    handle = order.enqueue(price.options(delay="30d").enqueue())
    assert handle.cancel()
    jobs.advance()
    assert handle.read().state == "cancelled"


def test_cancel_ends_dead_lettered_workflow_whose_arguments_no_worker_can_decode(app, jobs):
    @app.workflow
    def order(_flow, number: int) -> int:
        return number

    insert = raftq.Insert(order.queue, {"number": "seven"}, kind="workflow")
    handle = order.job(id=app.client.modify(inserts=[insert]).inserted[0].id)
    jobs.advance("2h")
    assert handle.read().state == "failed"
    handle.send("noise")
    assert handle.cancel()
    jobs.advance()
    assert handle.read().state == "cancelled"


def test_cancel_ends_restarted_workflow_that_no_code_can_start_behind_pages_of_messages(
    app, jobs, log
):
    class Checked(PurePosixPath):
        def __new__(cls, *parts: str):
            if log:
                raise TypeError("this release has other arguments")
            return super().__new__(cls, *parts)

    @app.workflow
    async def order(flow, _checked: Checked) -> None:
        try:
            flow.restart(_checked)
        finally:
            log.append("deployed")

    handle = order.enqueue(Checked())
    jobs.advance()
    for _ in range(4):
        handle.send("noise", "x" * 250_000)
    assert handle.cancel()
    jobs.advance()
    assert handle.read().state == "cancelled"


def test_workflow_that_could_not_start_keeps_its_messages_and_obeys_max_running(app, jobs, log):
    releases = ["old"]

    class Checked(PurePosixPath):
        def __new__(cls, *parts: str):
            if releases[-1] == "old":
                raise TypeError("this worker has old code")
            return super().__new__(cls, *parts)

    @app.workflow(max_running=1)
    def order(flow, _checked: Checked) -> None:
        flow.step(log.append, flow.receive("early"))
        flow.sleep("1d")

    for _ in range(2):
        insert = raftq.Insert(order.queue, {"_checked": "a"}, kind="workflow")
        order.job(id=app.client.modify(inserts=[insert]).inserted[0].id).send("early", "kept")
    jobs.advance("1m")
    releases.append("new")
    jobs.advance("10m")
    assert log == ["kept"]


@pytest.mark.parametrize("keep", [None, "1d"])
def test_failed_child_frees_its_key_for_the_retry(app, jobs, log, keep):
    @app.job(keep=keep, attempts=1)
    def pay() -> int:
        log.append("paid")
        return 6 // (len(log) - 1)

    @app.workflow
    def order(flow) -> int:
        return flow.child(pay.options(key="7"))

    handle = order.enqueue()
    jobs.advance()
    handle.requeue()
    jobs.advance()
    assert handle.result() == 6


@dataclass
class Approval:
    by: str


@dataclass
class ExplainedApproval:
    by: str
    why: str


def test_replay_reports_signal_that_no_longer_matches_its_type(app, jobs):
    types = [Approval]

    @app.workflow
    def order(flow) -> None:
        flow.receive("approved", types[-1])
        flow.receive("paid")

    handle = order.enqueue()
    handle.send("approved", Approval("ada"))
    jobs.advance()
    types.append(ExplainedApproval)
    with pytest.raises(raftq.CodeChanged, match=r"approved.*why"):
        handle.check()


def test_replay_drops_signal_that_was_dropped_even_if_it_matches_now(app, jobs):
    types = [ExplainedApproval]

    @app.workflow
    def order(flow) -> str:
        return flow.receive("approved", types[-1]).by

    handle = order.enqueue()
    handle.send("approved", Approval("eve"))
    jobs.advance()
    types.append(Approval)
    handle.send("approved", Approval("ada"))
    jobs.advance()
    assert handle.result() == "ada"


def test_receive_refuses_type_that_no_signal_could_match(app, jobs):
    @app.workflow
    def order(flow) -> None:
        flow.receive("approved", str | bytes)

    handle = order.enqueue()
    jobs.advance()
    assert "cannot tell the types" in handle.read().error


def test_signal_that_fails_a_check_of_its_type_is_dropped(app, jobs):
    @dataclass
    class Positive:
        number: int

        def __post_init__(self) -> None:
            assert self.number > 0

    @app.workflow
    def order(flow) -> int:
        return flow.receive("amount", Positive).number

    handle = order.enqueue()
    for number in (0, 1):
        handle.send("amount", {"number": number})
    jobs.advance()
    assert handle.result() == 1


def test_requeue_drops_signal_of_other_type_that_came_during_the_failure(app, jobs, log):
    def charge() -> None:
        log.append("charge")
        if len(log) == 1:
            handle.send("amount", "seven")
            raise OSError

    @app.workflow(attempts=1)
    async def order(flow) -> int:
        return (await asyncio.gather(flow.step(charge), flow.receive("amount", int)))[1]

    handle = order.enqueue()
    jobs.advance("1m")
    handle.requeue()
    jobs.advance("1m")
    handle.send("amount", 7)
    jobs.advance()
    assert handle.result() == 7


def test_fork_reuses_earlier_steps_that_ran_concurrently(app, jobs, log):
    @app.job
    def pay(number: int) -> int:
        log.append(number)
        return number

    @app.workflow
    def order(flow) -> list[int]:
        return flow.map(pay, [1, 2, 3])

    handle = order.enqueue()
    jobs.advance()
    fork = handle.fork(step=3)
    jobs.advance()
    assert (fork.result(), sorted(log)) == ([1, 2, 3], [1, 2, 3, 3])


def test_cancel_compensates_workflow_whose_journal_is_full(app, jobs, log, monkeypatch):
    monkeypatch.setattr(runner, "MAX_JOURNAL_BYTES", 100_000)

    @app.workflow
    def order(flow) -> None:
        flow.options(undo=log.append).step(str, "refund")
        flow.receive("approved")

    handle = order.enqueue()
    for _ in range(9):
        if handle.read().state != "failed":
            handle.send("noise", "x" * 20_000)
            jobs.advance()
    assert handle.read().state == "failed"
    handle.cancel()
    jobs.advance()
    assert (handle.read().state, log) == ("cancelled", ["refund"])


@pytest.mark.usefixtures("low_value_limit")
def test_cancel_ends_workflow_whose_job_arguments_have_too_large_results(app, jobs):
    @app.job(keep="1d")
    def render() -> str:
        return "x" * 200_000

    @app.workflow
    def publish(_flow, pages: list[raftq.Job[str]]) -> int:
        return len(pages)

    handle = publish.enqueue([render.enqueue() for _ in range(6)])
    jobs.advance()
    assert "the arguments of the workflow cannot be stored" in handle.read().error
    handle.cancel()
    jobs.advance()
    assert handle.read().state == "cancelled"


def test_cancel_during_the_last_step_before_a_restart_compensates(app, jobs, log):
    def charge() -> str:
        handle.cancel()
        return "refund"

    @app.workflow
    async def subscription(flow) -> None:
        with suppress(asyncio.CancelledError):
            await flow.options(undo=log.append).step(charge)
            await flow.sleep("1d")
        flow.restart()

    handle = subscription.enqueue()
    jobs.advance()
    assert (handle.read().state, log) == ("cancelled", ["refund"])


def test_one_cancel_ends_workflow_whose_failed_undo_succeeds_now(app, jobs, log):
    def refund(_receipt: str) -> int:
        log.append("refund")
        return 1 // (len(log) - 1)

    @app.workflow(attempts=1)
    def order(flow) -> None:
        flow.options(undo=refund).step(str, "receipt")
        raise LookupError

    handle = order.enqueue()
    jobs.advance()
    handle.cancel()
    jobs.advance()
    assert (handle.read().state, log) == ("cancelled", ["refund"] * 2)


def test_child_that_has_timed_out_frees_its_key_and_is_kept(app, jobs):
    @app.workflow(timeout="1m")
    def wait(flow, minutes: int) -> int:
        flow.sleep(60 * minutes)
        return minutes

    @app.workflow
    def order(flow) -> int:
        try:
            return flow.child(wait.options(key="7"), 2)
        except raftq.ChildCancelled:
            return flow.child(wait.options(key="7"), 0)

    handle = order.enqueue()
    jobs.advance("2m")
    assert handle.result() == 0
    assert wait.job(id=handle.read().steps[0].child).read().state == "cancelled"


def test_replacement_replaces_workflow_that_has_not_started(app, jobs, log):
    @app.workflow
    def sync(flow, number: int) -> None:
        flow.step(log.append, number)

    for number in range(3):
        sync.options(key="k", replace=True).enqueue(number)
    jobs.advance()
    assert log == [2]


def test_replacement_waits_for_workflow_that_has_messages_but_has_not_started(app, jobs, log):
    @app.workflow
    def sync(flow, number: int) -> None:
        flow.step(log.append, (number, flow.receive("note") if number == 1 else None))

    sync.options(key="k").enqueue(1).send("note", "kept")
    sync.options(key="k", replace=True).enqueue(2)
    jobs.advance()
    assert log == [(1, "kept"), (2, None)]


def test_cancel_before_the_start_runs_no_step(app, jobs, log):
    @app.workflow
    def order(flow) -> None:
        flow.step(log.append, "charge")

    handle = order.enqueue()
    handle.cancel()
    jobs.advance()
    assert (handle.read().state, log) == ("cancelled", [])


@pytest.mark.parametrize("is_patch_last", [False, True])
def test_fork_keeps_the_patches_that_follow_a_reused_child(app, jobs, is_patch_last):
    @app.job
    def quote() -> None: ...

    @app.workflow
    async def order(flow) -> bool:
        first, second = flow.child(quote.options(delay="1m")), flow.step(abs, 1)
        await first
        if is_patch_last:
            await second
        is_patched = flow.patched("fraud-check")
        await second
        return is_patched

    handle = order.enqueue()
    jobs.advance("2m")
    fork = handle.fork(step=2)
    jobs.advance()
    assert (handle.result(), fork.result()) == (True, True)


def test_fork_keeps_the_winner_of_a_race_before_its_step(app, jobs):
    @app.job
    def bid() -> None: ...

    @app.workflow
    async def auction(flow) -> bool:
        offer, deadline = flow.child(bid.options(delay="2h")), flow.sleep("1h")
        await flow.step(abs, 1)
        await asyncio.wait([offer, deadline], return_when=asyncio.FIRST_COMPLETED)
        return deadline.done()

    handle = auction.enqueue()
    jobs.advance("3h")
    fork = handle.fork(step=3)
    jobs.advance("3h")
    assert (handle.result(), fork.result()) == (True, True)


def test_max_tasks_of_a_pattern_does_not_count_finished_workflows(app, jobs):
    @app.workflow
    def order(flow) -> int:
        return flow.step(abs, -1)

    app.client.configure("/shop/*", max_tasks=2)
    for _ in range(3):
        handle = order.enqueue()
        jobs.advance()
        assert handle.read().state == "finished"


@pytest.mark.parametrize("limit", [Cap(max_tasks=40), Cap(max_stored_bytes=40_000), 100_000])
def test_full_store_still_runs_signals_and_cancels_its_workflows(app, jobs, limit):
    @app.workflow
    def order(flow) -> int:
        flow.receive("approved")
        return flow.step(abs, -1)

    service = jobs.queue._node._service
    if isinstance(limit, Cap):
        service.storage.enable({"shop": limit})
    else:
        service.limits = replace(service.limits, max_stored_bytes=limit)
    approved, cancelled = order.enqueue(), order.enqueue()
    waits = WAITS_FOR_CAPACITY.set(False)
    with suppress(raftq.Overloaded):
        while True:
            app.client.put("/shop/backlog")
    WAITS_FOR_CAPACITY.reset(waits)
    assert approved.send("approved")
    assert cancelled.cancel()
    jobs.advance()
    assert (approved.result(), cancelled.status().state) == (1, "cancelled")


def test_is_long_also_counts_the_size_of_results(app, jobs, monkeypatch):
    assert LONG_BYTES < runner.MAX_JOURNAL_BYTES / 2
    monkeypatch.setattr("raftq.workflows.flow.LONG_BYTES", 900_000)

    @app.workflow
    def collect(flow) -> int:
        count = 0
        while not flow.is_long():
            count += len(flow.step(str.zfill, "", 250_000))
        return count

    handle = collect.enqueue()
    jobs.advance()
    assert handle.result() == 1_000_000


def test_enqueue_in_workflow_does_not_take_the_key_of_a_cancelled_workflow(app, jobs):
    @app.workflow
    def ship(flow) -> None:
        flow.sleep("1d")

    @app.workflow
    def order(flow) -> str:
        return flow.enqueue(ship.options(key="7"))

    ship.options(key="7").enqueue().cancel()
    jobs.advance()
    handle = order.enqueue()
    jobs.advance()
    assert handle.result() == ""


def test_cancel_during_a_claim_that_is_withdrawn_runs_no_step(app, jobs, log):
    @app.workflow
    def order(flow) -> None:
        flow.step(log.append, "charge")

    handle = order.enqueue()
    (task,) = app.client.claim(order.queue)
    handle.cancel()
    app.client.modify(changes=[app.client.task(task.id).unclaim()])
    jobs.advance()
    assert (handle.read().state, log) == ("cancelled", [])


def test_only_the_first_signal_before_the_start_changes_the_task(app, jobs):
    """Otherwise concurrent senders would keep conflicting."""

    @app.workflow
    def order(_flow) -> None: ...

    handle, versions = order.enqueue(), set()
    for _ in range(3):
        handle.send("note")
        versions.add(app.client.task(handle.id).version)
    assert len(versions) == 1


def test_retry_of_fork_starts_nothing_even_if_the_fork_is_gone(app, jobs, log):
    @app.workflow(keep=0, attempts=1)
    def order(flow) -> None:
        flow.step(log.append, "charge")
        flow.step(lambda: 1 / (len(log) - 1))

    handle = order.enqueue()
    for _ in range(3):
        jobs.advance("5s")
        request = ForkWorkflowRequest(id=handle.id, step=1, idempotency_key="k")
        asyncio.run(jobs.queue._call("fork_workflow", request))
    jobs.advance("5s")
    assert log == ["charge"] * 2
