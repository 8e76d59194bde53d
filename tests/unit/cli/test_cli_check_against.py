"""``raftq check --against``: which waiting jobs would new code stop?

The jobs are in memory, as old code has left them.
"""

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.support.client.raftq_command import Opened, Ran, invoke

import raftq
from raftq import App
from raftq.cli import replay_check
from raftq.testing import InMemoryApp

app = App("/shop")


def pack(number: int) -> str:
    return f"parcel {number}"


@app.workflow
def order(flow, number: int) -> None:
    flow.options(name="pack").step(pack, number)
    flow.receive("approval", timeout="7d")
    flow.step(pack, 0)


@app.workflow
async def agent(flow, number: int) -> None:
    await flow.options(name="pack").step(pack, number)
    await flow.sleep("1d")


@app.job
def mail(to: str) -> None: ...


@pytest.fixture
def jobs() -> Iterator[InMemoryApp]:
    with InMemoryApp(app) as jobs:
        order.enqueue(7)
        agent.enqueue(8)
        jobs.advance()
        order.enqueue(9)  # no worker has begun it
        mail.enqueue("ada")
        yield jobs


NEW = """
import raftq
app = raftq.App("/shop")

def pack(number: int) -> str:
    raise RuntimeError("no step runs here")

@app.job
def mail(to: str) -> None: ...

@app.workflow
def order(flow, number: int) -> None:
    flow.options(name="pack").step(pack, number)
    flow.receive("approval", timeout="7d")
    flow.sleep("3d")

@app.workflow
async def agent(flow, number: int) -> None:
    await flow.options(name="pack").step(pack, number)
    await flow.sleep("1d")
    raise RuntimeError("the pause is not over")
"""


@pytest.fixture
def check(jobs: InMemoryApp, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "new_shop", raising=False)
    # Cached bytecode would hide a change of the same length within one second.
    monkeypatch.setattr(sys, "dont_write_bytecode", True)

    def check(*changes: tuple[str, str]) -> Ran:
        code = NEW
        for old, new in changes:
            assert old in code
            code = code.replace(old, new)
        (tmp_path / "new_shop.py").write_text(code)
        return invoke(Opened(jobs.queue), "check", "--against", "new_shop")

    return check


def test_check_against_is_ok_for_compatible_code(check):
    ran = check()
    assert (ran.code, ran.out) == (
        0,
        "OK: the code is compatible with all unfinished jobs (4 checked)\n",
    )


@pytest.mark.parametrize(
    ("old", "new", "says"),
    [
        (
            'flow.sleep("1d")',
            "flow.step(pack, 0)",
            "step 2 was a timer, but now the code asks for new_shop.pack(0)",
        ),
        (
            "order(flow, number: int)",
            "order(flow, number: int, by: str)",
            "the argument by is missing",
        ),
        ("mail(to: str)", "mail(to: int)", "to: Expected `int`"),
        ("step(pack, number)", "step(pack, number / 0)", "the code raises ZeroDivisionError"),
        ('name="pack"', "", "step 1 was pack(8), but now the code asks for new_shop.pack(8)"),
        ('flow.receive("approval", timeout="7d")', "flow.idd", "the code raises AttributeError"),
        (
            "@app.workflow\ndef order(flow, ",
            "@app.job\ndef order(",
            "order was started as a workflow, but is a job here",
        ),
        ("def agent", "def agents", "/shop/agent: the code has no such function"),
    ],
)
def test_check_against_is_critical_for_incompatible_code(check, old, new, says):
    ran = check((old, new))
    assert ran.code == 2
    assert says in ran.out


def test_check_against_shows_progress_on_stderr(check, monkeypatch):
    monkeypatch.setattr("raftq.cli.progress.PROGRESS_S", 0)
    monkeypatch.setattr(replay_check, "READS_IN_FLIGHT", 1)
    assert check().err.splitlines() == [f"checked {n} of 4 unfinished jobs" for n in (1, 2, 3, 4)]


@pytest.mark.parametrize("how", ["own", "child", "compensated"])
@pytest.mark.parametrize("name", ["charge", "renamed"])
def test_check_against_reports_dead_letter_that_a_requeue_could_not_resume(
    check, jobs, monkeypatch, how, name
):
    code = """
@app.workflow(attempts=1)
def pay(flow, how: str) -> None:
    if how == "child":
        flow.child(pay, "own")
    flow.options(name="charge", undo=str if how == "compensated" else None).step(str)
    flow.step(int, "no number")
"""
    monkeypatch.setattr(app, "functions", dict(app.functions))
    exec(code, {"app": app})
    handle = app.functions["/shop/pay"].enqueue(how)
    jobs.advance()
    assert handle.status().state == "failed"
    ran = check(("@app.job", code.replace("charge", name) + "@app.job"))
    is_reported = name == "renamed" and how != "compensated"
    assert (ran.code, handle.id in ran.out) == (2 * is_reported, is_reported), ran


@pytest.mark.parametrize(
    ("decorator", "flow"), [("job", ""), ("workflow", "flow, ")], ids=["job", "workflow"]
)
def test_check_against_warns_about_invalid_arguments_without_blaming_the_code(
    check, monkeypatch, decorator, flow
):
    code = f"""
import pydantic

@app.{decorator}
def book({flow}seats: pydantic.PositiveInt) -> None: ...
"""
    monkeypatch.setattr(app, "functions", dict(app.functions))
    exec(code.replace("pydantic.PositiveInt", "int"), {"app": app})
    handle = app.functions["/shop/book"].enqueue(0)
    ran = check(("@app.job", code + "@app.job"))
    assert ran.code == 1, ran
    assert "an argument is invalid: seats" in ran.out
    assert handle.id in ran.out


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("def mail(to: str)", "def mail(address: str)"),
        ("def mail(", "def post("),
        ("def order(flow, number: int)", "def order(flow, number: int, shop: str)"),
    ],
)
def test_check_against_checks_the_arguments_of_schedules(check, old, new):
    for queue in app.client.queues():
        app.client.modify(deletes=[it.delete(force=True) for it in app.client.tasks(queue.name)])
    mail.options(key="acme").schedule("@monthly", "ada")
    order.options(key="acme").schedule("@monthly", 7)
    ran = check((old, new))
    assert (ran.code, ran.out.count("(schedules that could not run: 1, such as 'acme')")) == (2, 1)
    del sys.modules["new_shop"]
    assert check().code == 0


@pytest.mark.parametrize("argument", [None, {"id": "p"}], ids=["result", "argument"])
@pytest.mark.parametrize(
    ("old", "new", "says"),
    [
        ("note: str = None", "note: str = None; fee: int = 0", "OK"),
        ("id: str", "id: str; fee: int", "fee: Field required"),
        ("Paid | Declined", "Declined | Paid", "a stored Paid would now be read as Declined"),
    ],
)
def test_check_against_reports_workflow_that_would_wait_for_its_stored_value(
    check, jobs, monkeypatch, argument, old, new, says
):
    code = """
import pydantic

class Paid(pydantic.BaseModel):
    id: str
    note: str = None

class Declined(pydantic.BaseModel):
    id: str
    reason: str = ""

Outcome = Paid | Declined

def charge() -> Outcome:
    return Paid(id="p")

@app.workflow
def pay(flow, paid: Outcome | None) -> None:
    if paid is None:
        flow.options(name="charge").step(charge)
    flow.receive("never")
"""
    monkeypatch.setattr(app, "functions", dict(app.functions))
    exec(code, {"app": app, "__name__": __name__})
    app.functions["/shop/pay"].enqueue(argument)
    jobs.advance()
    ran = check(("@app.job", code.replace(old, new) + "@app.job"))
    assert (ran.code, says in ran.out) == (0 if says == "OK" else 2, True), ran


OUTCOMES = """
import dataclasses

@dataclasses.dataclass
class Paid:
    id: str

    def __post_init__(self):
        pass

@dataclasses.dataclass
class Declined(Paid):
    reason: str

def charge() -> Paid | Declined:
    return Declined("p", "no funds")

@app.job
def book(outcome: Paid | Declined) -> None: ...

@app.workflow
async def pay(flow) -> None:
    await flow.options(name="charge").step(charge)
    await flow.sleep("1d")
"""


@pytest.mark.parametrize(
    ("code", "says"),
    [("pass", "a stored Declined would now be read as Paid"), ("{}[self.id]", "KeyError('p')")],
)
def test_check_against_names_each_job_with_unreadable_value(jobs, check, monkeypatch, code, says):
    monkeypatch.setattr(app, "functions", dict(app.functions))
    exec(OUTCOMES, old := {"app": app, "__name__": __name__})
    handles = [old["pay"].enqueue(), old["book"].options(delay="1h").enqueue(old["charge"]())]
    jobs.advance()
    new = OUTCOMES.replace(" | Declined", "").replace("pass", code)
    ran = check(("def pack", f"{new}\ndef pack"))
    assert ran.code == 2
    for handle in handles:
        assert any(handle.id in line and says in line for line in ran.out.splitlines()), ran.out


REFUNDS = """
import dataclasses
import msgspec
from pydantic import AliasChoices, BaseModel, Field, model_validator

{header}
    id: int
    {fields}

requested = raftq.Signal("refunds", list[Refund])

def decide() -> list[Refund]:
    return [Refund(id=1, amount=5)]

@app.job
def refund(refunds: list[Refund]) -> None: ...

@app.workflow
def settle(flow, place: str, refunds: list[Refund]) -> None:
    if place == "result":
        flow.options(name="decide").step(decide)
    if place == "signal":
        flow.receive(requested)
    flow.receive("never")
"""
MODEL = "class Refund(BaseModel):"
PLACES = ["job", "schedule", "argument", "result", "signal"]
MIGRATION = """cents: int | None = None

    @model_validator(mode="before")
    @classmethod
    def migrate(cls, data):
        return {"cents": data.get("amount"), **data}
"""


@pytest.fixture
def check_refund(jobs, check, monkeypatch):
    """Store a ``Refund`` with an ``amount`` in some place, and check code in which it has other fields."""

    def check_refund(place: str, header: str, fields: str) -> Ran:
        monkeypatch.setattr(app, "functions", dict(app.functions))
        old = {"app": app, "raftq": raftq, "__name__": __name__}
        exec(REFUNDS.format(header=header, fields="amount: int | None = None"), old)
        refunds = old["decide"]()
        if place == "job":
            old["refund"].options(delay="1h").enqueue(refunds)
        elif place == "schedule":
            old["refund"].options(key="acme").schedule("@monthly", refunds)
        else:
            handle = old["settle"].enqueue(place, refunds if place == "argument" else [])
            handle.send(old["requested"], refunds)
        jobs.advance()
        return check(("def pack", REFUNDS.format(header=header, fields=fields) + "\ndef pack"))

    return check_refund


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize(
    "header", [MODEL, "@dataclasses.dataclass\nclass Refund:", "class Refund(msgspec.Struct):"]
)
def test_check_against_warns_about_renamed_field(check_refund, place, header):
    ran = check_refund(place, header, "cents: int | None = None")
    assert ran.code == 1, ran
    assert "Refund ignores the stored key 'amount', while cents gets its default" in ran.out
    assert "that could lose a value: 1, such as" in ran.out


@pytest.mark.parametrize("place", ["job", "result"])
@pytest.mark.parametrize(
    "fields",
    [
        "",
        "amount: int | None = None; note: str = ''",
        "cents: int | None = Field(None, alias='amount'); note: str = ''",
        "cents: int = Field(0, validation_alias=AliasChoices('cents', 'amount')); note: str = ''",
        MIGRATION,
    ],
    ids=["removed", "added", "alias", "validation_alias", "validator"],
)
def test_check_against_is_ok_if_no_field_loses_its_value(check_refund, place, fields):
    ran = check_refund(place, MODEL, fields)
    assert ran.code == 0, ran


DEAD_LETTERS = """
from pydantic import BaseModel, NegativeInt

class Refund(BaseModel):
    {fields}

@app.job
def refund(request: Refund) -> None:
    raise raftq.Reject("the bank is down")
"""
AMOUNT = "amount: int | None = None"


@pytest.fixture
def check_dead_letter(jobs, check, monkeypatch):
    """Dead-letter a job whose ``Refund`` has these keys, and check code in which the class has these fields."""

    def check_dead_letter(stored: dict[str, int], fields: str) -> Ran:
        monkeypatch.setattr(app, "functions", dict(app.functions))
        old = {"app": app, "raftq": raftq, "__name__": __name__}
        exec(DEAD_LETTERS.format(fields="; ".join(f"{key}: int" for key in stored)), old)
        handle = old["refund"].enqueue(old["Refund"](**stored))
        jobs.advance()
        assert handle.status().state == "failed"
        new = DEAD_LETTERS.format(fields=fields) if fields else ""
        return check(("def pack", f"{new}\ndef pack"))

    return check_dead_letter


def test_check_against_warns_about_renamed_field_in_dead_letter(check_dead_letter):
    ran = check_dead_letter({"amount": 5}, "cents: int | None = None")
    assert ran.code == 1, ran
    assert "(dead-lettered jobs that could lose a value: 1, such as" in ran.out
    assert "requeue or remove these jobs before the deploy" in ran.out


@pytest.mark.parametrize(
    "fields",
    [AMOUNT, "amount: str", "amount: NegativeInt", ""],
    ids=["unchanged", "other type", "validator", "no function"],
)
def test_check_against_neither_counts_nor_requires_dead_letter(check_dead_letter, fields):
    ran = check_dead_letter({"amount": 5}, fields)
    assert ran.out == "OK: the code is compatible with all unfinished jobs (3 checked)\n"


@pytest.mark.parametrize(
    ("fields", "says"),
    [
        (f"{AMOUNT}; note: str = ''", "declare it as an optional field"),
        (f"{AMOUNT}; note: str = ''; trace: int | None = None", "OK: "),
        ("cents: int | None = None; trace: int | None = None", "ignores the stored key 'amount'"),
    ],
    ids=["false alarm", "declared", "declared and renamed"],
)
def test_check_against_finds_only_real_rename_once_stray_key_is_declared(
    check_dead_letter, fields, says
):
    assert says in check_dead_letter({"trace": 1, "amount": 5}, fields).out


def test_check_against_is_ok_for_hint_that_only_pydantic_resolves(check, monkeypatch):
    code = """
import dataclasses
import pydantic

def define_cart():
    Count = int

    @dataclasses.dataclass
    class Item:
        count: "Count"

    class Cart(pydantic.BaseModel):
        item: Item

    return Cart

@app.job
def buy(cart: define_cart()) -> None: ...
"""
    monkeypatch.setattr(app, "functions", dict(app.functions))
    exec(code, {"app": app, "__name__": __name__})
    app.client.put("/shop/buy", {"cart": {"item": {"count": 1}}})
    ran = check(("def pack", f"{code}\ndef pack"))
    assert (ran.code, "5 checked" in ran.out) == (0, True), ran


def test_check_against_reports_argument_that_needs_a_hint(check):
    @App("/shop", app.client).job
    def mail(to): ...

    mail.enqueue(b"ada")
    ran = check(("def mail(to: str)", "def mail(to)"))
    assert (ran.code, "the argument to has bytes" in ran.out) == (2, True)
