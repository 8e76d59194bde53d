"""A value that a worker has validated and stored stays the same, whatever validators and default factories do."""

import dataclasses
from datetime import UTC, datetime
from typing import Annotated
from uuid import UUID, uuid4

import msgspec
import pydantic
import pytest
from pydantic import AfterValidator, BaseModel, Field, FutureDatetime

import raftq
from raftq.client.async_client import AsyncClient
from raftq.jobs.serialization.arguments import Arguments
from raftq.jobs.serialization.json_types import decode_custom
from raftq.wire.job_header import decode_header
from raftq.wire.journal.entries import MAX_PAYLOAD_BYTES
from raftq.wire.names import done_queue

PAST = datetime(2020, 1, 1, tzinfo=UTC)
today = [0]


@pytest.fixture(autouse=True)
def first_day():
    today[0] = 0


def is_ahead(day: int) -> int:
    """Stand in for ``FutureDatetime``, whose clock no test can set."""
    if day <= today[0]:
        raise ValueError("it has passed")
    return day


Day = Annotated[int, AfterValidator(is_ahead)]


class Price(BaseModel):
    cents: Annotated[int, AfterValidator(lambda cents: cents * 119 // 100)]


class Booking(BaseModel):
    day: Day
    price: Price | None = None
    ref: UUID = Field(default_factory=uuid4)


@dataclasses.dataclass
class Ticket:
    day: int
    ref: UUID = dataclasses.field(default_factory=uuid4)

    def __post_init__(self) -> None:
        is_ahead(self.day)


class Pass(msgspec.Struct):
    day: int
    ref: UUID = msgspec.field(default_factory=uuid4)

    def __post_init__(self) -> None:
        is_ahead(self.day)


@pydantic.dataclasses.dataclass
class Seat:
    day: Day
    ref: UUID = Field(default_factory=uuid4)


class Slot(BaseModel):
    start: FutureDatetime


class Secret(BaseModel):
    day: Day
    password: pydantic.SecretStr


def complete(client, queue, json):
    """Finish a job as a program in another language does."""
    (task,) = client.claim(queue)
    change = task.change(queue=done_queue(queue), delay="1d", result={"value": json})
    client.modify(changes=[change])


@pytest.mark.parametrize("source", ["argument", "signal", "external child", "job argument"])
@pytest.mark.parametrize(
    ("hint", "json"),
    [
        (Booking, {"day": 1, "price": {"cents": 100}}),
        (list[Booking | Price], [{"cents": 100}, {"day": 1}]),
        (Ticket, {"day": 1}),
        (Pass, {"day": 1}),
        (Seat, {"day": 1}),
        (Day, 1),
        (Secret, {"day": 1, "password": "pi"}),
    ],
)
def test_replay_gets_value_of_first_validation(app, jobs, log, hint, json, source):
    @app.job(external=True, keep="1d")
    def ask() -> hint: ...

    @app.workflow
    async def stay(flow, value: hint = None, job: raftq.Job[hint] | None = None) -> None:
        if source == "signal":
            value = await flow.receive("value", hint)
        elif source != "argument":
            value = await flow.child(ask) if job is None else job.result()
        for _ in range(3):
            log.append(value)
            await flow.sleep("1h")

    client = app.client
    if source == "argument":
        handle = stay.job(id=client.put(stay.queue, {"value": json}).id)
    else:
        handle = stay.enqueue(job=ask.enqueue() if source == "job argument" else None)
        jobs.advance()
        if source == "signal":
            handle.send("value", json)
        else:
            complete(client, ask.queue, json)
    jobs.advance()
    today[0] = 5
    jobs.advance("1d")
    assert handle.status().state == "finished"
    assert len(log) > 3
    assert log == [log[0]] * len(log)
    if hint is Booking:
        assert (log[-1].price.cents, log[-1].model_fields_set) == (119, {"day", "price"})


@pytest.mark.parametrize("keep", [None, "1d"], ids=["from the history", "from the kept job"])
def test_rerun_of_child_keeps_validated_arguments(app, jobs, log, keep):
    @app.job(keep=keep)
    def charge(price: Price) -> None:
        log.append(price.cents)

    @app.workflow
    async def order(flow, price: Price) -> None:
        await flow.child(charge, price)

    order.enqueue({"cents": 100})
    jobs.advance()
    app.client.jobs.rerun(app.client.history.search(charge.queue).records[0].id)
    jobs.advance()
    assert log == [119, 119]


def test_workflow_passes_on_model_whose_date_has_passed(app, jobs):
    slot, ask = Slot.model_construct(start=PAST), raftq.Signal("ask", None, reply=Slot)

    @app.job
    def echo(slot: Slot) -> Slot:
        return slot

    @app.workflow
    async def stay(flow, first: Slot | None = None) -> Slot:
        if first is None:
            flow.restart(slot)
        (await flow.receive(ask)).reply(first)
        return await flow.child(echo, await flow.step(echo, first))

    handle = stay.enqueue()
    assert handle.update(ask) == slot
    assert handle.result() == slot


def test_replay_repeats_child_and_reply_whose_bare_value_has_become_invalid(app, jobs):
    ask = raftq.Signal("ask", None, reply=Day)

    @app.job
    def echo(day: Day) -> Day:
        return day

    @app.workflow
    async def stay(flow) -> Day:
        (await flow.receive(ask)).reply(day := await flow.child(echo, 1))
        await flow.sleep("1h")
        with pytest.raises(raftq.Reject, match="is_ahead"):
            await flow.child(echo, day)
        return 9

    handle = stay.enqueue()
    assert handle.update(ask) == 1
    today[0] = 5
    jobs.advance("2h")
    today[0] = 10
    assert handle.result() == 9


def test_cancel_compensates_after_date_has_passed(app, jobs, log):
    @app.workflow
    async def stay(flow, booking: Booking) -> None:
        await flow.options(undo=log.append).step(str, "refund")
        await flow.receive("never")

    handle = stay.enqueue(Booking(day=1))
    jobs.advance()
    today[0] = 5
    handle.cancel()
    jobs.advance()
    assert (handle.status().state, log) == ("cancelled", ["refund"])


@pytest.mark.parametrize("step", [1, 2, 3])
def test_fork_keeps_validated_values(app, jobs, log, step):
    @app.workflow
    async def stay(flow, booking: Booking) -> None:
        await flow.step(log.append, booking)
        other = await flow.receive("other", Booking)
        await flow.step(log.append, other)
        await flow.step(log.append, other)

    handle = stay.enqueue({"day": 1})
    handle.send("other", "no booking", id="first")  # a fork leaves it out, and renumbers the next
    handle.send("other", {"day": 2})
    jobs.advance()
    today[0] = 5
    fork = handle.fork(step)
    jobs.advance()
    assert fork.status().state == "finished"
    assert log[3:] == log[step - 1 : 3]


# --- a producer's data --------------------------------------------------------------------------


@pytest.mark.parametrize("kind", ["job", "workflow"])
@pytest.mark.parametrize(
    ("hint", "json", "text"),
    [
        (Slot, {"start": PAST}, "Slot.start: Input should be in the future (datetime_future)"),
        (Booking, {"day": -1}, "Booking.day: Value error, it has passed (is_ahead)"),
        (Ticket, {"day": -1}, "it has passed (Ticket.__post_init__)"),
    ],
)
def test_invalid_argument_fails_with_name_of_validator(app, jobs, kind, hint, json, text):
    def job(value: hint) -> None: ...
    def workflow(flow, value: hint) -> None: ...

    function = app.job(job) if kind == "job" else app.workflow(workflow)
    header = {"meta": {"value": {"validated": True}}}
    (task,) = app.client.put_many(
        [raftq.Insert(function.queue, {"value": json}, job_header=header)]
    )
    jobs.advance()
    status = function.job(id=task.id).status()
    assert status.state == "failed"
    assert f"an argument is invalid: value: {text}" in status.error.partition("\n")[0]


def test_invalid_signal_is_dropped_with_name_of_validator(app, jobs):
    @app.workflow
    async def stay(flow) -> None:
        await flow.sleep("1h")
        await flow.receive("booking", Booking)

    handle = stay.enqueue()
    app.client.workflows.signal("booking", {"day": 1}, id=handle.id, meta={"validated": True})
    today[0] = 5
    jobs.advance("2h")
    (signal,) = handle.read().signals
    assert signal.state == "dropped"
    assert signal.reason.startswith("its value is invalid: Booking.day")
    assert signal.reason.endswith("(is_ahead)")


def test_child_is_validated_if_worker_may_only_insert_it(app, jobs, monkeypatch):
    modify = AsyncClient.modify

    async def without_change(client, **parts):
        if any(decode_header(it.job_header).validated for it in parts.get("inserts", ())):
            raise raftq.PermissionDenied("this needs the permission change")
        return await modify(client, **parts)

    @app.job
    def echo(slot: Slot) -> None: ...

    @app.workflow
    async def stay(flow) -> None:
        await flow.enqueue(echo, Slot.model_construct(start=PAST))

    monkeypatch.setattr(AsyncClient, "modify", without_change)
    handle = stay.enqueue()
    jobs.advance()
    assert handle.status().state == "finished"
    assert "datetime_future" in next(app.jobs("failed")).status().error


def test_decode_result_keeps_attributes_that_hooks_derive():
    class Range(BaseModel):
        day: Day
        _double: int = 0

        @pydantic.model_validator(mode="after")
        def derive(self):
            self._double, self.day = 2 * (self.day % 100), self.day + 100
            return self

    def give() -> Range: ...

    codec, value = Arguments(give), Range(day=1)
    stored = codec.encode_result(value)
    today[0] = 500
    assert codec.decode_result(*stored) == value


def test_union_order_is_kept_by_caches():
    class Twin(BaseModel):
        cents: int

    def first(value: Twin | Price): ...
    def second(value: Price | Twin): ...

    for function, cls in ((first, Twin), (second, Price)):
        ((value,), _) = Arguments(function).decode({"value": {"cents": 1}}, decode_custom)
        assert type(value) is cls


# --- deploys ------------------------------------------------------------------------------------


def release(app, log, *fields, steps=1):
    """Deploy a workflow whose argument, signal and step results have a nested dataclass with these fields."""
    item = dataclasses.make_dataclass("Item", [("day", Day), *fields])
    order = pydantic.create_model("Order", items=(list[item], ...))

    def make() -> order:
        return order(items=[{"day": 1}])

    async def stay(flow, first: order) -> None:
        values = [first, await flow.receive("order", order)]
        values += [await flow.step(make) for _ in range(steps)]
        while await flow.receive("show"):
            log.append([getattr(it.items[0], "ref", "")[:32] for it in values])

    app.functions.pop("/shop/stay", None)
    return app.workflow(stay)


@pytest.mark.parametrize(("steps", "padding"), [(1, 0), (6, MAX_PAYLOAD_BYTES * 3 // 4)])
def test_field_that_deploy_adds_gets_its_default_once(app, jobs, log, steps, padding):
    ref = "ref", str, dataclasses.field(default_factory=lambda: uuid4().hex + "x" * padding)
    handle = release(app, log, steps=steps).enqueue({"items": [{"day": 1}]})
    handle.send("order", {"items": [{"day": 1}]})
    jobs.advance()
    today[0] = 5

    def refs_with(*fields):
        release(app, log, *fields, steps=steps)
        handle.send("show", True, wait=1)
        return log[-1]

    first = refs_with(ref)
    assert len(set(first)) == 2 + steps
    assert refs_with() == [""] * (2 + steps)  # a rollback
    assert refs_with(ref) == first


def test_deploy_can_migrate_stored_value_with_validator(app, jobs, log):
    class Old(BaseModel):
        name: str

    class New(BaseModel):
        title: str = ""
        ref: UUID = Field(default_factory=uuid4)

        @pydantic.model_validator(mode="before")
        @classmethod
        def rename(cls, fields):
            return {"title": fields["name"]}

    for hint in (Old, New, New):

        def load() -> hint:
            return Old(name="Ada")

        async def stay(flow) -> None:
            log.append(await flow.step(load))
            await flow.receive("never")

        app.functions.pop("/shop/stay", None)
        app.workflow(stay).options(key="k").with_start().send("wake")
        jobs.advance()
    assert (log[-1].title, log[-1].ref) == ("Ada", log[-2].ref)
