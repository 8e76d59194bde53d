"""Child jobs and child workflows, and how workflows work with the other features of an app."""

import asyncio
import logging
from contextlib import suppress

import pytest

import raftq
from raftq.testing import InMemoryApp
from raftq.workflows.execution import runner


def pack(item: int) -> str:
    if item < 0:
        raise LookupError(item)
    return f"parcel {item}"


def test_map_failure_reaches_the_body_and_no_dead_letter_queue(app, jobs, log):
    job = app.job(attempts=1)(pack)

    @app.workflow
    def order(flow) -> list[str]:
        try:
            flow.map(job, [1, -1, 2], concurrency=1)
        except LookupError as error:
            flow.step(log.append, error.args)
        return [repr(each) for each in flow.map(job, [-2, 3], return_exceptions=True)]

    handle = order.enqueue()
    jobs.advance()
    assert (log, handle.result()) == ([(-1,)], ["LookupError(-2)", "'parcel 3'"])
    assert len(handle.read().steps) == 5
    assert [queue.name for queue in app.client.queues("/shop/pack")] == ["/shop/pack/done/gc=0"]


@pytest.mark.parametrize(("after", "undone"), [("30m", []), ("90m", ["parcel 7"])])
def test_child_with_undo_outlasts_the_cancellation_once_started(app, jobs, log, after, undone):
    @app.job
    def ship() -> str:
        if not raftq.current_job().attempt:
            raise raftq.RetryError(delay="1h")
        return pack(7)

    @app.workflow
    def order(flow) -> None:
        flow.options(undo=log.append).child(ship.options(delay="1h"))

    handle = order.enqueue()
    jobs.advance(after)
    handle.cancel()
    jobs.advance("2h")
    assert (handle.status().state, log) == ("cancelled", undone)


@pytest.mark.parametrize("cause", ["cancel", "bulk", "timeout"])
def test_cancel_ends_child_with_undo_that_waits_for_its_parents_slot(app, jobs, log, cause):
    @app.workflow(max_running=1, timeout="1h" if cause == "timeout" else None)
    async def crawl(flow) -> None:
        await flow.options(undo=log.append).child(crawl)

    handle = crawl.enqueue()
    jobs.advance()
    if cause == "cancel":
        handle.cancel()
    elif cause == "bulk":
        app.client.jobs.cancel(path="/shop")
    jobs.advance("2h")
    assert (handle.status().state, log, app.client.tasks(crawl.queue)) == ("cancelled", [], [])


@pytest.mark.parametrize("obstacle", ["claim", "permission"])
def test_cancel_spares_child_with_undo_that_may_have_started(app, jobs, log, monkeypatch, obstacle):
    job, read = app.job(pack), raftq.AsyncClient.tasks

    async def read_before_obstacle(client, *args, **options):
        tasks = await read(client, *args, **options)
        for task in [it for it in tasks if it.queue == job.queue and not log]:
            log.append(obstacle)
            if obstacle == "permission":
                raise raftq.PermissionDenied("no")
            await client.modify(changes=[task.change(delay=0)])
            await client.try_claim(job.queue)
        return tasks

    @app.workflow
    async def order(flow) -> None:
        await flow.options(undo=log.append).child(job.options(delay="1h"), 7)

    handle = order.enqueue()
    jobs.advance()
    handle.cancel()
    monkeypatch.setattr(raftq.AsyncClient, "tasks", read_before_obstacle)
    jobs.advance("2h")
    assert (handle.status().state, log) == ("cancelled", [obstacle, "parcel 7"])


def test_map_feeds_queue_with_task_limit(app, jobs):
    job = app.job(pack)
    app.client.configure("/shop/pack", max_tasks=4)

    @app.workflow
    async def order(flow) -> list[str]:
        return await flow.map(job, range(10))

    handle = order.enqueue()
    jobs.advance("1m")
    assert handle.result() == [pack(item) for item in range(10)]


@pytest.mark.parametrize("use", ["child", "enqueue"])
@pytest.mark.parametrize("option", [{"priority": 2**62}, {"delay": 10**14}], ids=str)
def test_child_that_node_refuses_permanently_fails_alone(app, jobs, use, option):
    job = app.job(order="priority")(pack)

    @app.workflow
    async def order(flow) -> list[str]:
        calls = [getattr(flow, use)(it, 1) for it in (job, job.options(**option), job)]
        results = await asyncio.gather(*calls, return_exceptions=True)
        await flow.sleep("1s")
        return [type(it).__name__ for it in results]

    handle = order.enqueue()
    jobs.advance("1s")
    assert handle.result(0) == ["str", "InvalidRequest", "str"]


def test_child_refused_by_full_queue_is_reported_as_problem(app, jobs):
    job = app.job(pack)
    app.client.configure("/shop/pack", max_tasks=1)
    job.options(delay="1m").enqueue(0)

    @app.workflow
    async def order(flow) -> str:
        return await flow.child(job, 1)

    handle = order.enqueue()
    jobs.advance()
    assert handle.read().waits.problem.code == "children_refused"
    assert "max_tasks" in handle.status().error
    app.client.configure("/shop/pack", max_tasks=2)
    jobs.advance("5s")
    assert handle.result() == "parcel 1"


def test_map_results_may_exceed_limit_of_one_value_together(app, jobs):
    @app.job
    def load(item: int) -> str:
        return "x" * 200_000

    @app.workflow
    async def load_all(flow) -> int:
        return sum(map(len, await flow.map(load, range(8))))

    handle = load_all.enqueue()
    jobs.advance()
    assert handle.result() == 1_600_000


@pytest.mark.parametrize("end", ["expires", "is deleted"])
def test_child_that_never_runs_raises_child_cancelled(app, jobs, end):
    job = app.job(external=True, expires="1m")(pack)

    @app.workflow
    def order(flow) -> str:
        try:
            return flow.child(job, 1)
        except raftq.ChildCancelled:
            return "caught"

    handle = order.enqueue()
    jobs.advance()
    if end == "is deleted":
        app.client.delete(app.client.task(*handle.read().waits.children))
    jobs.advance("2m")
    jobs.advance("1m")
    assert handle.result() == "caught"


def test_child_workflow_can_be_found_by_key_and_is_cancelled_with_parent(app, jobs, log):
    @app.workflow
    def shipment(flow, number: int) -> str:
        flow.options(undo=log.append).step(str, f"recall {number}")
        return flow.receive("delivered")

    @app.workflow
    def order(flow) -> None:
        try:
            for number in (1, 2):
                flow.step(log.append, flow.child(shipment.options(key=str(number)), number))
        finally:
            flow.step(log.append, "close")

    handle = order.enqueue()
    jobs.advance()
    shipment.job("1").send("delivered", "at the door")
    jobs.advance()
    handle.cancel()
    jobs.advance()
    assert log == ["at the door", "recall 2", "close"]
    children = [shipment.job(id=step.child) for step in handle.read().steps if step.child]
    assert [child.status().state for child in children] == ["finished", "cancelled"]


def test_child_workflow_that_runs_on_the_worker_of_its_parent_is_cancelled_with_its_undos(
    app, jobs, log, monkeypatch
):
    monkeypatch.setattr(runner, "POLL_S", 0.001)

    async def wait_for_cancel() -> None:
        await handle.acancel()
        async with jobs.queue.async_client() as client:
            (child,) = await client.tasks(shipment.queue)
            while not (logs := await client.workflows.logs(child.id)).inbox.end:
                await asyncio.sleep(0)
            log.append(logs.inbox.end)

    @app.workflow
    async def shipment(flow) -> None:
        await flow.options(undo=log.append).step(str, "recall")
        await flow.step(wait_for_cancel)
        await flow.receive("delivered")

    @app.workflow
    async def order(flow) -> None:
        await flow.child(shipment)

    handle = order.enqueue()
    jobs.advance()
    assert (log, handle.status().state) == ([1, "recall"], "cancelled")


def test_child_workflow_failure_reaches_parent_and_a_requeue_repeats_no_step(app, jobs, log):
    @app.workflow(attempts=1)
    def shipment(flow) -> None:
        flow.step(log.append, "label")
        flow.step(pack, -1)

    @app.workflow
    def order(flow) -> None:
        flow.child(shipment)

    handle = order.enqueue()
    jobs.advance()
    assert handle.status().error.startswith("shipment: LookupError")
    handle.requeue()
    jobs.advance()
    child = shipment.job(id=handle.read().steps[0].child).read()
    assert (log, child.state) == (["label"], "failed")


def test_child_id_cannot_be_predicted_by_reader_of_workflow(app, jobs):
    job = app.job(pack)

    @app.workflow
    def order(flow) -> list[str]:
        first = flow.child(job, 1)
        flow.sleep("1h")
        return [first, flow.child(job, 2)]

    handle = order.enqueue()
    jobs.advance()
    run, _, rest = handle.read().steps[0].child.partition(".0.1")
    with jobs.queue.client() as client:
        client.modify(inserts=[raftq.Insert("/other", id=f"{run}.0.3{rest}")])
    jobs.advance("1h")
    assert handle.result() == ["parcel 1", "parcel 2"]


def test_child_with_key_in_use_raises_and_enqueue_skips(app, jobs):
    job = app.job(external=True)(pack)

    @app.workflow
    async def order(flow) -> list[bool]:
        keyed = job.options(key="7")
        ids = await asyncio.gather(flow.enqueue(keyed, 1), flow.enqueue(keyed, 2))
        (error,) = await asyncio.gather(flow.child(keyed, 3), return_exceptions=True)
        return [*map(bool, ids), isinstance(error, raftq.DependencyError)]

    handle = order.enqueue()
    jobs.advance()
    assert handle.result() == [True, False, True]


def test_enqueue_happens_once_despite_replays(app, jobs, log):
    @app.job
    def mail() -> None:
        log.append("mail")

    @app.workflow
    def onboard(flow) -> None:
        flow.enqueue(mail)
        flow.sleep("1m")
        flow.sleep("1m")

    onboard.enqueue()
    jobs.advance("1h")
    assert log == ["mail"]


@pytest.mark.parametrize(
    ("misuse", "says"),
    [
        (lambda _flow, job, _order: job.enqueue(1), "write flow.enqueue"),
        (lambda flow, job, _order: flow.step(job.enqueue, 1), "write flow.enqueue(pack"),
        (lambda flow, _job, order: flow.step(order), "write flow.child(order"),
        (lambda flow, job, _order: flow.map(job.options(key="7"), [1]), "cannot share a key"),
        (
            lambda flow, job, _order: flow.step(lambda: raftq.current_job().then(job, 1)),
            "use current_step",
        ),
    ],
)
def test_workflow_refuses_enqueue_that_could_repeat_or_get_lost(app, jobs, misuse, says):
    job = app.job(external=True)(pack)

    @app.workflow
    def order(flow) -> None:
        misuse(flow, job, order)

    handle = order.enqueue()
    jobs.advance()
    assert says in handle.status().error
    assert app.client.queues("/shop/pack") == []


def test_max_running_counts_waiting_workflows(app, jobs, log):
    @app.workflow(max_running_per_group=1)
    def deploy(flow, name: str) -> None:
        flow.step(log.append, name)
        flow.sleep("10d")

    handles = {}
    for name in ("a1", "a2", "a3", "b1"):
        handles[name] = deploy.options(group=name[0]).enqueue(name)
        jobs.advance("1s")
    handles["a2"].cancel()
    jobs.advance("9d")
    assert log == ["a1", "b1"]
    jobs.advance("2d")
    assert log == ["a1", "b1", "a3"]


def test_child_that_is_not_kept_leaves_no_task(app, jobs):
    job = app.job(pack)

    @app.workflow
    async def order(flow) -> str:
        return await flow.child(job, 1)

    handle = order.enqueue()
    jobs.advance()
    assert handle.result() == pack(1)
    assert [queue.name for queue in app.client.queues()] == ["/shop/order/done/gc=0"]


@pytest.mark.parametrize("keep", [None, "1h"])
@pytest.mark.usefixtures("low_value_limit")
def test_result_that_is_too_large_for_the_journal_raises_in_the_parent(app, jobs, keep):
    @app.job(keep=keep)
    async def render() -> str:
        return "x" * 400_000

    @app.workflow
    async def publish(flow) -> bool:
        try:
            await flow.child(render)
        except raftq.TooLarge:
            return False
        return True

    handle = publish.enqueue()
    jobs.advance()
    assert handle.result() is False


@pytest.mark.parametrize(
    ("result", "raised"),
    [
        ({"value": 7}, "7"),
        ({"error": 7}, "InvalidRequest"),
        ({"omitted": "too long"}, "TooLarge"),
        ({"value": "x" * 400_000}, "TooLarge"),
        ({"value": 7, "meta": ["x" * 400_000]}, "TooLarge"),
        (None, "RuntimeError"),
    ],
)
@pytest.mark.usefixtures("low_value_limit")
def test_parent_gets_whatever_another_program_ends_its_child_with(app, jobs, result, raised):
    @app.job(external=True)
    def count() -> int: ...

    @app.workflow
    async def order(flow) -> str:
        try:
            return str(await flow.child(count))
        except (raftq.RaftqError, RuntimeError) as error:
            return type(error).__name__

    handle = order.enqueue()
    jobs.advance()
    (child,) = app.client.claim(count.queue)
    if result is None:
        app.client.dead_letter(child, err="it is out of stock")
    else:
        app.client.delete(child.delete(result=result))
    jobs.advance()
    assert handle.result() == raised


def test_child_whose_undo_has_failed_keeps_its_parent_waiting_for_a_requeue(app, jobs, log):
    def refund(_receipt: str) -> int:
        log.append("refund")
        return 1 // (len(log) - 1)

    @app.workflow(attempts=1)
    async def payment(flow) -> None:
        await flow.options(undo=refund).step(str, "receipt")
        raise LookupError

    @app.workflow
    async def order(flow) -> None:
        with suppress(LookupError):
            await flow.child(payment)

    handle = order.enqueue()
    jobs.advance("1h")
    (child,) = app.client.tasks(payment.dead_letter_queue)
    assert (child.reason_code, handle.status().state) == ("undo_failed", "suspended")
    payment.job(id=child.id).requeue()
    jobs.advance()
    assert (log, handle.status().state) == (["refund"] * 2, "finished")


def test_workflow_runs_from_batch_schedule_and_follow_up(app, log):
    @app.workflow(schedule="1h")
    def report(flow, source: str = "schedule") -> None:
        flow.step(log.append, source)

    @app.job
    def before() -> None:
        raftq.current_job().then(report, "then")

    with InMemoryApp(app) as jobs:
        with app.batch():
            handles = [report.options(key="7").enqueue("batch") for _ in range(2)]
            before.enqueue()
            report.options(key="8", replace=True).enqueue("replace")
        jobs.advance("1h")
        assert sorted(log) == ["batch", "replace", "schedule", "then"]
        assert handles[1].read().state == "finished"
        assert {type(job) for job in app.jobs()} == {raftq.WorkflowHandle}


@pytest.mark.asyncio
@pytest.mark.real_time
async def test_handle_has_async_methods(app, jobs):
    @app.workflow
    async def order(flow) -> int:
        return await flow.step(abs, await flow.receive("amount"))

    handle = await order.aenqueue()
    await handle.asend("amount", -7)
    await jobs.aadvance()
    await handle.acheck()
    fork = await handle.afork(1)
    await jobs.aadvance()
    assert (await fork.aresult(), (await handle.aread()).result) == (7, 7)


def test_middleware_runs_around_each_attempt_of_step(app, jobs, log):
    @app.middleware
    def record(job):
        try:
            yield
        except LookupError as error:
            log.append((job.name, job.attempt, job.is_final(error)))
            raise
        log.append(raftq.current_step().name)

    async def wrap() -> None: ...

    @app.workflow(attempts=2)
    async def order(flow) -> None:
        await flow.options(name="wrap").step(wrap)
        await flow.step(pack, -1)

    order.enqueue()
    jobs.advance("1m")
    assert log == ["wrap", ("order", 0, False), ("order", 1, True)]


def test_log_records_of_body_and_step_name_the_workflow(app, jobs, caplog):
    @app.workflow
    def order(flow) -> None:
        logging.getLogger("shop").warning("body")
        flow.step(logging.getLogger("shop").warning, "step")

    handle = order.enqueue()
    jobs.advance()
    records = [(each.message, each.raftq_job_id) for each in caplog.records if each.name == "shop"]
    assert records == [("body", handle.id), ("step", handle.id)]


def test_workflow_is_refused_inline_and_without_flow(app):
    with pytest.raises(TypeError, match="takes the flow first"):
        app.workflow(lambda: None, name="none")
    with pytest.raises(TypeError, match=r"is a raftq\.Flow"):
        app.workflow(pack)
    order = app.workflow(name="order")(lambda _flow: None)
    with app.inline(), pytest.raises(raftq.MisuseError, match="InMemoryApp"):
        order.enqueue()


def test_failed_child_is_reported_as_failed(app, jobs, caplog):
    job = app.job(attempts=1, keep="1d")(pack)

    @app.workflow(keep="1d")
    def shipment(flow) -> None:
        flow.child(job, -1)

    @app.workflow
    def order(flow) -> None:
        flow.child(shipment)

    handle = order.enqueue()
    jobs.advance()
    middle = shipment.job(id=handle.read().steps[0].child)
    assert middle.read().state == "failed"
    assert f"a child of {handle.id}, failed permanently" in caplog.text
    for child in (middle, job.job(id=middle.read().steps[0].child)):
        status = child.status()
        assert status.state == "failed"
        assert status.error.partition("\n")[0].endswith("LookupError: -1")
        with pytest.raises(raftq.JobFailed, match="LookupError"):
            child.result()
        parent = handle if child is middle else middle
        advice = f"raftq requeue {parent.id}.* raftq rerun {child.id}$"
        with pytest.raises(raftq.InvalidRequest, match=advice):
            child.requeue()
    assert list(app.jobs(state="cancelled")) == []


@pytest.mark.parametrize(("step", "repeated"), [(1, "ab"), (2, "b")])
def test_fork_waits_for_max_running_and_then_counts(app, jobs, log, step, repeated):
    @app.workflow(max_running=1, order="fifo")
    def deploy(flow, name: str) -> None:
        flow.step(log.append, f"{name} a")
        flow.step(log.append, f"{name} b")
        flow.sleep("1h")

    first = deploy.enqueue("first")
    jobs.advance("61m")
    deploy.enqueue("second")
    jobs.advance("1s")
    log.clear()
    fork = first.fork(step=step)
    jobs.advance("1s")
    deploy.enqueue("third")
    jobs.advance("59m")
    assert log == []
    jobs.advance("59m")
    assert log == [f"first {letter}" for letter in repeated]
    jobs.advance("5m")
    assert (fork.status().state, log[-1]) == ("finished", "third b")


def test_priority_orders_the_starts_and_the_wake_ups_of_workflows(app, jobs, log):
    @app.workflow(order="priority")
    def ranked(flow, priority: int) -> None:
        flow.step(log.append, priority)
        flow.receive("go")
        flow.step(log.append, priority)

    jobs.advance()  # the worker stores the order
    app.client.configure(ranked.queue, paused=True)
    handles = [ranked.options(priority=it).enqueue(it) for it in (0, -1, 2, 1)]
    for _ in range(2):
        app.client.configure(ranked.queue, paused=False)
        jobs.advance()
        app.client.configure(ranked.queue, paused=True)
        for handle in handles:
            handle.send("go")
    assert log == [2, 1, 0, -1] * 2


def test_workflow_refuses_strict_order(app):
    with pytest.raises(ValueError, match="max_running_per_group=1"):
        app.workflow(name="ranked", order="strict")(lambda _flow: None)
