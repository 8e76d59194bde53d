"""A replay stops instead of giving a stored result to a call with other inputs."""

import asyncio
import contextlib
import functools
from collections import namedtuple
from dataclasses import dataclass, make_dataclass
from decimal import Decimal
from enum import Enum

import attrs
import msgspec
import pydantic
import pytest
from tests.unit.workflows.deploys import deploy

import raftq
from raftq.workflows.calls import inputs, values

USERS = [f"user{number:02}" for number in range(12)]
ROWS = [{"to": user, **dict.fromkeys("abc"[: n // 3], 1)} for n, user in enumerate(USERS)]


def ignore(*_args, **_kwargs) -> None: ...


def records(*fields, count=6):
    record = make_dataclass("Record", fields, frozen=True)
    return [record(*[n * 7 % (5 + at) for at in range(len(fields))]) for n in range(count)]


def deployed(app, jobs, old, new, call):
    """Begin a workflow that awaits ``call(flow, old)``, and continue it with ``new``."""

    def release(value):
        async def order(flow) -> None:
            await call(flow, value)
            await flow.receive("go")

        return deploy(app, order)

    handle = release(old).enqueue()
    jobs.advance()
    release(new)
    handle.send("go")
    jobs.advance()
    return handle


@pytest.fixture(params=["step", "child", "enqueue", "map"])
def call(request, app):
    @app.job
    def take(value: object) -> None: ...

    def call(flow, value):
        return getattr(flow, request.param)(take, [value] if request.param == "map" else value)

    return call


OTHER_DATA = {
    "other items": (USERS[:6], USERS[6:]),
    "another order": (USERS, USERS[::-1]),
    "other keys": (dict.fromkeys(USERS[:6], 1), dict.fromkeys(USERS[6:], 1)),
    "a large dict": (dict.fromkeys(map(str, range(30)), 1), dict.fromkeys(map(str, range(30)), 2)),
    "a deep value": ({"a": {"b": {"c": {"d": 1}}}}, {"a": {"b": {"c": {"d": 2}}}}),
    "other records": (records("id", count=12)[:6], records("id", count=12)[6:]),
    "rows of other sizes": (ROWS[:6], ROWS[6:]),
    "other items beside a new field": ({"to": USERS[:6]}, {"to": USERS[6:], "cc": 1}),
}
DEPLOYS = {
    "a key in each row": (ROWS, [row | {"cc": 1} for row in ROWS]),
    "a key that some rows had": (ROWS, [row | {"a": 1} for row in ROWS]),
    "a key in one row": (ROWS, [ROWS[0] | {"b": 2}, *ROWS[1:]]),
    "a key in a large dict": (
        dict.fromkeys(map(str, range(30))),
        dict.fromkeys(map(str, range(31))),
    ),
    "a renamed field": (records("id", "amount"), records("id", "cents")),
    "a field that reorders a set": (
        {make_dataclass("Item", ["id"], frozen=True)(n) for n in range(6)},
        {make_dataclass("Item", ["at", "id"], frozen=True)(-n, n) for n in range(6)},
    ),
    "a field of a named tuple": (
        [namedtuple("Item", "id")(n) for n in range(6)],  # noqa: PYI024
        [namedtuple("Item", "at id")(0, n) for n in range(6)],  # noqa: PYI024
    ),
    "a field of a struct that is an array": (
        [msgspec.defstruct("Item", ["id"], array_like=True)(n) for n in range(6)],
        [msgspec.defstruct("Item", ["at", "id"], array_like=True)(0, n) for n in range(6)],
    ),
    "the order of a dict": ({"a": USERS, "b": 1}, {"b": 1, "a": USERS}),
}


@pytest.mark.parametrize("case", OTHER_DATA)
def test_replay_stops_at_a_call_with_other_data(app, jobs, call, case):
    status = deployed(app, jobs, *OTHER_DATA[case], call).status()
    assert status.state == "retrying"
    assert "step 1, " in status.error
    assert "take" in status.error
    assert "flow.options(exact=False)" in status.error


@pytest.mark.parametrize("is_rollback", [False, True])
@pytest.mark.parametrize("case", DEPLOYS)
@pytest.mark.usefixtures("records_sets")
def test_replay_accepts_other_fields(app, jobs, case, is_rollback):
    old, new = DEPLOYS[case][:: -1 if is_rollback else 1]
    handle = deployed(app, jobs, old, new, lambda flow, value: flow.step(ignore, value))
    assert handle.status().state == "finished"


def test_replay_accepts_a_field_with_a_new_alias(app, jobs):
    def rows(alias):
        model = pydantic.create_model("Row", id=(int, pydantic.Field(serialization_alias=alias)))
        return [model(id=number) for number in range(6)]

    handle = deployed(app, jobs, rows("a"), rows("b"), lambda flow, it: flow.step(ignore, it))
    assert handle.status().state == "finished"


def test_replay_accepts_an_argument_that_is_now_passed_by_name(app, jobs):
    def call(flow, is_named):
        return flow.step(ignore, users=USERS) if is_named else flow.step(ignore, USERS)

    assert deployed(app, jobs, False, True, call).status().state == "finished"


def test_replay_accepts_an_enum_whose_value_has_another_address(app, jobs):
    old, new = ([Enum("Kind", {"ONLY": object()}).ONLY] * 6 for _ in range(2))
    handle = deployed(app, jobs, old, new, lambda flow, value: flow.step(ignore, value))
    assert handle.status().state == "finished"


def test_replay_compares_a_row_without_inputs_by_its_outline(app, jobs, monkeypatch):
    """Version 0.1.0 has written such rows."""

    def call(flow, users):
        with monkeypatch.context() as patch:
            if users == USERS:
                patch.setattr(inputs, "inputs_of", lambda *_: "")
            return flow.step(ignore, users)

    assert deployed(app, jobs, USERS, USERS[::-1], call).status().state == "finished"


def test_options_with_exact_false_resumes_a_stopped_workflow(app, jobs, call, log):
    def release(users, *, exact):
        def order(flow) -> None:
            call(flow.options(exact=exact).options(name="mail"), users)
            flow.step(log.append, "charged")
            flow.receive("go")

        return deploy(app, order)

    handle = release(USERS, exact=True).enqueue()
    jobs.advance()
    release(USERS[::-1], exact=True)
    handle.send("go")
    jobs.advance()
    assert handle.status().state == "retrying"
    release(USERS[::-1], exact=False)
    jobs.advance("1m")
    assert (handle.status().state, log) == ("finished", ["charged"])


def test_options_with_exact_false_covers_an_undo_and_allows_waits(app, jobs, log):
    @app.workflow
    async def order(flow) -> None:
        flow = flow.options(exact=False)
        undone = []
        await flow.options(undo=lambda number: undone.append(number) or log.append(1)).step(abs, 1)
        await flow.compensate()
        await flow.sleep("1h")

    handle = order.enqueue()
    jobs.advance("1h")
    assert (handle.status().state, log) == ("finished", [1])


def test_replay_pairs_concurrent_calls_by_their_data_after_a_new_field(app, jobs):
    def first(batch) -> str:
        return batch["to"][0]

    def release(*batches):
        async def order(flow) -> list[str]:
            results = await asyncio.gather(*[flow.step(first, batch) for batch in batches])
            await flow.sleep("1h")
            return results

        return deploy(app, order)

    handle = release({"to": USERS[:6]}, {"to": USERS[6:]}).enqueue()
    jobs.advance()
    release({"to": USERS[6:], "cc": 1}, {"to": USERS[:6], "cc": 1})
    jobs.advance("1h")
    assert handle.result() == ["user06", "user00"]


def test_inputs_of_equals_that_in_stored_journals():
    shown = {"0": [{"id": number, "tags": ["é", 1.5, None]} for number in range(4)]}
    assert (
        inputs.inputs_of({list, dict}, shown, {})
        == "b03c68dc afadff72 8a738204=715a98bd 5fb4411f=c0c99811"
    )


def test_inputs_of_has_no_fields_that_the_outline_has():
    shown = {"0": {"price": 9.95, "tags": ["a"], "to": USERS}}
    assert len(inputs.inputs_of({list, dict}, shown, values.outline(shown)).split()) == 3


def test_step_accepts_a_tuple_whose_fields_are_a_property(app, jobs):
    class Row(tuple):
        __slots__ = ()
        _fields = property(lambda _: ("id",))

    handle = deployed(app, jobs, 1, 1, lambda flow, number: flow.step(ignore, Row([number])))
    assert handle.status().state == "finished"


def test_row_has_no_inputs_if_its_outline_has_all_arguments(app, jobs):
    handle = deployed(app, jobs, 1, 1, lambda flow, number: flow.step(ignore, number, "a" * 99))
    (first, *_) = app.client.workflows.logs(handle.id, journal=0).journal.records
    assert msgspec.json.decode(first.value)["out"][0][9:] in ([], [""])


# --- steps that capture their inputs ---------------------------------------------------------------


@dataclass(frozen=True)
class User:
    name: str

    def greet(self) -> str:
        return self.name


async def lambdas(flow, users):
    for user in users:
        await flow.step(lambda: user)  # noqa: B023 - it is awaited at once


async def methods(flow, users):
    for user in users:
        await flow.step(User(user).greet)


@pytest.mark.parametrize("loop", [lambdas, methods])
def test_replay_stops_if_a_loop_captures_its_items_in_another_order(app, jobs, loop):
    status = deployed(app, jobs, USERS, USERS[1:] + USERS[:1], loop).status()
    assert status.state == "retrying"
    assert "in another order" in status.error
    assert "flow.options(exact=False)" in status.error
    assert status.error.endswith("--step 1")


def test_options_with_exact_false_allows_captured_items_in_another_order(app, jobs):
    def loop(flow, users):
        return lambdas(flow.options(exact=False), users)

    assert deployed(app, jobs, USERS, USERS[::-1], loop).status().state == "finished"


@dataclass
class Api:
    token: str
    calls: int = 0

    def get(self) -> None:
        self.calls += 1


@pytest.mark.parametrize("new", [Api("old"), Api("old", calls=2), Api("rotated")], ids=str)
def test_replay_accepts_captured_clients_that_count_or_have_a_new_token(app, jobs, new):
    async def loop(flow, api):
        for _ in range(5):
            await flow.step(lambda: api.get())  # noqa: PLW0108 - a closure
            await flow.step(api.get)

    assert deployed(app, jobs, Api("old"), new, loop).status().state == "finished"


def test_replay_accepts_edited_defaults_of_two_partial_steps(app, jobs):
    async def steps(flow, timeouts):
        def charge(order, timeout=timeouts[0]) -> None: ...
        def ship(order, timeout=timeouts[1]) -> None: ...

        await flow.step(functools.partial(charge, 7))
        await flow.step(functools.partial(ship, 7))

    assert deployed(app, jobs, (10, 30), (30, 60), steps).status().state == "finished"


def test_replay_accepts_edited_lambdas_that_swap_their_variables(app, jobs):
    async def steps(flow, is_new):
        order, user = 7, "ada"
        await flow.step((lambda: user) if is_new else (lambda: order))
        await flow.step((lambda: order) if is_new else (lambda: user))

    assert deployed(app, jobs, False, True, steps).status().state == "finished"


# --- steps that change a variable of the body ------------------------------------------------------


async def appends(flow):
    sent = []
    await flow.step(lambda: sent.extend(USERS))


async def assigns(flow):
    sent = None

    async def load() -> None:
        nonlocal sent
        sent = User("ada")

    await flow.step(load)


async def appends_objects(flow):
    sent = [object()]
    await flow.step(lambda: sent.append(object()))


async def changes_a_row(flow):
    sent = [{"id": 1}]
    await flow.step(lambda: sent[0].update(paid=True))


async def appends_concurrently(flow):
    sent = []
    await asyncio.gather(*[flow.step(lambda it: sent.append(it), it) for it in USERS])  # noqa: PLW0108


async def adds_before_its_retry(flow):
    sent = set()

    def mail() -> None:
        sent.add("ada")
        if not raftq.current_step().attempt:
            raise raftq.RetryError("busy", delay=0)

    await flow.step(mail)


async def appends_and_fails(flow):
    sent = []

    def mail() -> None:
        sent.append("ada")
        raise raftq.Reject("no more")

    with contextlib.suppress(raftq.Reject):
        await flow.step(mail)


async def appends_in_a_helper(flow):
    sent = []

    def note(user):
        sent.append(user)

    await flow.step(lambda: note("ada"))


def logged(function):
    @functools.wraps(function)
    def wrapper(timeout=None):
        return function()

    return wrapper


async def assigns_below_a_decorator(flow):
    sent = 0

    @logged
    def mail() -> None:
        nonlocal sent
        sent += 1

    await flow.step(mail)


async def appends_to_a_default(flow):
    await flow.step(lambda sent=bytearray(): sent.append(1))  # noqa: B008


async def changes_a_dict_with_a_client(flow):
    sent = {"client": object(), "count": 0}
    await flow.step(lambda: sent.update(count=1))


async def changes_a_record_in_a_list(flow):
    sent = [Api("token")]
    await flow.step(lambda: sent[0].get())  # noqa: PLW0108


@pytest.mark.parametrize(
    "helper",
    [
        appends_in_a_helper,
        assigns_below_a_decorator,
        appends_to_a_default,
        changes_a_dict_with_a_client,
        changes_a_record_in_a_list,
        appends,
        assigns,
        appends_objects,
        changes_a_row,
        appends_concurrently,
        adds_before_its_retry,
        appends_and_fails,
    ],
)
def test_replay_stops_at_a_step_that_has_changed_a_variable(app, jobs, helper):
    status = deployed(app, jobs, None, None, lambda flow, _: helper(flow)).status()
    assert status.state == "retrying"
    assert "has changed the workflow's variable sent" in status.error
    assert "flow.options(exact=False)" in status.error


@pytest.mark.parametrize("is_in_helper", [False, True])
def test_replay_of_a_def_workflow_stops_until_it_has_exact_false(app, jobs, log, is_in_helper):
    def helper(flow):
        sent = []
        flow.wait(flow.begin.step(lambda: sent.append(log.append("mailed"))))

    def release(*, exact):
        def order(flow) -> None:
            sent = []
            loose = flow.options(exact=exact, undo=lambda _: log.append("refunded"))
            helper(loose) if is_in_helper else loose.step(lambda: sent.append(log.append("mailed")))
            flow.sleep("1h")

        return deploy(app, order)

    handle = release(exact=True).enqueue()
    jobs.advance("1h")
    with pytest.raises(raftq.CodeChanged, match=r"step 1, .*<lambda>, has changed .* sent"):
        handle.check()
    release(exact=False)
    jobs.advance("1m")
    assert (handle.status().state, log) == ("finished", ["mailed"])


def test_replay_stops_although_new_code_returns_the_value_instead(app, jobs):
    """The stored result is that of the old step, which has returned nothing."""

    async def mail(flow, is_fixed):
        sent = []
        await flow.step((lambda: USERS) if is_fixed else (lambda: sent.extend(USERS)))

    assert "variable sent" in deployed(app, jobs, False, True, mail).status().error


def test_step_that_changes_a_variable_finishes_without_a_replay(app, jobs):
    @app.workflow
    async def order(flow) -> list[str]:
        sent = []
        await flow.step(lambda: sent.extend(USERS))
        return sent

    handle = order.enqueue()
    jobs.advance()
    assert handle.result() == USERS


def test_replay_ignores_variables_that_belong_to_the_process(app, jobs, log):
    def note() -> None:
        log.append(1)

    async def helper(flow, _):
        await flow.step(note)
        await flow.step(lambda: log.append(2))

    assert deployed(app, jobs, None, None, helper).status().state == "finished"
    assert log == [1, 2]


def test_replay_ignores_a_change_that_the_body_has_made_during_the_step(app, jobs):
    is_appended = asyncio.Event()

    async def helper(flow, _):
        seen = []

        async def slow() -> float:
            await is_appended.wait()
            return len(seen)

        async def release() -> None:
            is_appended.set()

        running = flow.step(slow)
        seen.append(await flow.step(abs, 1))
        await flow.step(release)
        await running

    assert deployed(app, jobs, None, None, helper).status().state == "finished"


def test_replay_ignores_a_cached_property_of_a_captured_row(app, jobs):
    @attrs.define(slots=False)
    class Row:
        cents: int

        @functools.cached_property
        def euros(self):
            return self.cents / 100

    async def helper(flow, _):
        rows = [Row(995)]
        await flow.step(lambda: rows[0].euros)

    assert deployed(app, jobs, None, None, helper).status().state == "finished"


def test_replay_ignores_a_captured_nan(app, jobs):
    async def helper(flow, _):
        rate, rates = float("nan"), [float("nan")]
        await flow.step(lambda: len([rate, *rates]))

    assert deployed(app, jobs, None, None, helper).status().state == "finished"


# --- steps that change a record of the workflow ----------------------------------------------------


class Address(pydantic.BaseModel):
    city: str = ""


class Cart(pydantic.BaseModel):
    address: Address = Address()


@dataclass
class Order:
    tags: list[str]
    total: float = 0.5

    def price(self) -> None:
        self.total = 3

    def normalize(self) -> None:
        self.tags = [tag.lower() for tag in self.tags]
        self.total = float(str(self.total))


def load_cart() -> Cart:
    return Cart()


async def calls_a_method(flow, order):
    await flow.step(order.price)


async def calls_a_captured_method(flow, order):
    price = order.price
    await flow.step(lambda: price())  # noqa: PLW0108 - a closure


async def appends_to_a_field(flow, order):
    await flow.step(lambda: order.tags.append("paid"))


async def changes_a_part_of_a_result(flow, _):
    address = (await flow.step(load_cart)).address
    await flow.step(lambda: setattr(address, "city", "Oslo"))


async def changes_a_new_record(flow, _):
    await flow.step(Order([]).price)


async def moves_an_item(flow, _):
    lanes = [["ada"], []]
    await flow.step(lambda: lanes[1].append(lanes[0].pop()))


async def rounds_a_decimal(flow, _):
    amounts = [Decimal(1)]
    await flow.step(lambda: amounts.append(amounts.pop().quantize(Decimal("0.01"))))


def replayed(app, jobs, helper):
    @app.workflow
    async def sell(flow, order: Order) -> None:
        await helper(flow, order)
        await flow.sleep("1h")

    handle = sell.enqueue(Order(["gift"]))
    jobs.advance("1h")
    return handle.status()


@pytest.mark.parametrize(
    "helper",
    [
        calls_a_method,
        calls_a_captured_method,
        appends_to_a_field,
        changes_a_part_of_a_result,
        changes_a_new_record,
        moves_an_item,
        rounds_a_decimal,
    ],
)
def test_replay_stops_at_a_step_that_has_changed_data(app, jobs, helper):
    status = replayed(app, jobs, helper)
    assert status.state == "retrying"
    assert "has changed the workflow's variable" in status.error


def test_replay_ignores_a_step_that_stores_equal_values(app, jobs):
    async def helper(flow, order):
        orders = [order]
        await flow.step(order.normalize)
        await flow.step(lambda: orders[0].normalize())  # noqa: PLW0108 - a closure

    assert replayed(app, jobs, helper).state == "finished"
