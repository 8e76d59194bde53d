"""A JSON number from another program reaches a ``Decimal`` with all its digits, and any other type as a float."""

import dataclasses
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple, TypedDict

import msgspec
import pydantic
import pytest
from msgspec import Raw

import raftq
from raftq import App
from raftq.testing import InMemoryApp

DIGITS = "1.234567890123456789"
EXACT, ROUNDED = Decimal(DIGITS), float(DIGITS)


def json(text: str) -> Raw:
    return Raw(text.replace("#", DIGITS).encode())


@dataclasses.dataclass
class Line:
    price: Decimal
    weight: float
    note: Any = None
    parts: "list[Line]" = dataclasses.field(default_factory=list)


class Fee(msgspec.Struct, rename="camel", tag=True):
    net_amount: Decimal


class Weight(msgspec.Struct, rename="camel", tag=True):
    net_amount: float


class Packed(msgspec.Struct, array_like=True, tag=True):
    weight: float
    price: Decimal


class Pair(NamedTuple):
    weight: float
    price: Decimal


class Quote(TypedDict):
    price: Decimal
    weight: float


class Payment(pydantic.BaseModel):
    amount: Decimal = pydantic.Field(alias="sum", strict=True)
    either: Decimal | float = 0.0
    label: Decimal | str = ""


class Paid(pydantic.BaseModel):
    kind: Literal["paid"]
    value: Decimal


class Measured(pydantic.BaseModel):
    kind: Literal["measured"]
    value: Any


Prices = pydantic.RootModel[list[Decimal]]


def received(hint: Any, text: str) -> Any:
    app, got = App("/shop"), list[object]()

    def take(value):
        got.append(value)

    take.__annotations__["value"] = hint
    job = app.job(take)
    with InMemoryApp(app) as jobs:
        task = app.client.put(job.queue, json(f'{{"value": {text}}}'))
        jobs.advance()
        return got[0] if got else app.client.task(task.id).err


@pytest.mark.parametrize(
    ("hint", "text", "expected"),
    [
        (Decimal, "#", EXACT),
        (Decimal, "19.90", Decimal("19.90")),
        (Decimal, "1e400", Decimal("1e400")),
        (int | Decimal | None, "#", EXACT),
        (Annotated[Decimal, pydantic.Field(gt=Decimal("1.2345678901234567"))], "#", EXACT),
        (list[Decimal], '["1.0", 2, #]', [Decimal("1.0"), Decimal(2), EXACT]),
        (dict[str, frozenset[Decimal]], '{"a": [#]}', {"a": frozenset([EXACT])}),
        (tuple[float, Decimal], "[#, #]", (ROUNDED, EXACT)),
        (tuple[Decimal, ...], "[#, #]", (EXACT, EXACT)),
        (Pair, "[#, #]", Pair(ROUNDED, EXACT)),
        (Packed, '["Packed", #, #]', Packed(ROUNDED, EXACT)),
        (Quote, '{"price": #, "weight": #}', {"price": EXACT, "weight": ROUNDED}),
        (
            Line,
            '{"price": 1, "weight": #, "note": [#], "parts": [{"price": #, "weight": 1.0}]}',
            Line(Decimal(1), ROUNDED, [ROUNDED], [Line(EXACT, 1.0)]),
        ),
        (
            list[Fee | Weight],
            '[{"type": "Weight", "netAmount": #}, {"type": "Fee", "netAmount": #}]',
            [Weight(ROUNDED), Fee(EXACT)],
        ),
        (
            Payment,
            '{"sum": #, "either": #, "label": 1.5}',
            Payment(sum=EXACT, either=ROUNDED, label=Decimal("1.5")),
        ),
        (
            list[Measured | Paid],
            '[{"kind": "paid", "value": #}, {"kind": "measured", "value": #}]',
            [Paid(kind="paid", value=EXACT), Measured(kind="measured", value=ROUNDED)],
        ),
        (Prices | None, "[#]", Prices([EXACT])),
        (float | Decimal, "#", ROUNDED),
        (Any, "#", ROUNDED),
    ],
)
def test_argument_gets_the_digits_that_its_hint_can_hold(hint, text, expected):
    assert repr(received(hint, text)) == repr(expected)


def test_argument_is_refused_if_its_union_would_round_it():
    assert "would be rounded" in received(Payment, '{"sum": 1, "label": #}')


def test_batch_job_gets_all_digits_and_leaves_the_task_as_it_is():
    app, got = App("/shop"), list[object]()

    @app.batch_job(size=5)
    def book(amounts: list[Decimal]) -> None:
        got.extend([*amounts, raftq.current_jobs()[0].task.value])

    with InMemoryApp(app) as jobs:
        app.client.put(book.queue, json('{"item": #}'))
        jobs.advance("1s")
    assert got == [EXACT, {"item": ROUNDED}]


def test_external_result_reaches_each_reader_with_all_digits():
    app = App("/shop")

    @app.job(external=True, keep="1h")
    def quote() -> Decimal: ...  # type: ignore[empty-body]

    @app.job(keep="1h")
    def by_job(job: raftq.Job[Decimal]) -> Decimal:
        return job.result()

    @app.workflow
    def by_workflow(flow, job: raftq.Job[Decimal]) -> list[Decimal]:
        return [job.result(), flow.child(quote)]

    with InMemoryApp(app) as jobs:
        first = quote.enqueue()
        job, workflow = by_job.enqueue(first), by_workflow.enqueue(first)
        for _ in range(2):
            (task,) = app.client.claim(quote.queue)
            done = raftq.Change(
                id=task.id, version=task.version, complete=True, result=json('{"value": #}')
            )
            app.client.modify(changes=[done])
            jobs.advance()
        assert [first.result(), job.result(), *workflow.result()] == [EXACT] * 4


def test_workflow_gets_all_digits_of_its_argument_signal_and_update():
    app = App("/shop")
    refund = raftq.Signal("refund", Line, reply=bool)

    @app.workflow
    def order(flow, price: Decimal) -> list[Decimal]:
        return [price, flow.receive("paid", Decimal), flow.receive(refund).value.price]

    with InMemoryApp(app) as jobs:
        insert = raftq.Insert(order.queue, json('{"price": #}'), kind="workflow")
        (task,) = app.client.modify(inserts=[insert]).inserted
        for name, text in {"paid": "#", "refund": '{"price": #, "weight": 1}'}.items():
            jobs.advance()
            app.client.workflows.signal(name, json(text), id=task.id)
        jobs.advance()
        assert order.job(id=task.id).result() == [EXACT] * 3
