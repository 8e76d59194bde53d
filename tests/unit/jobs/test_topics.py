"""``@app.topic`` and ``on=``: each way to publish, and what subscribers get."""

import asyncio
from dataclasses import dataclass
from datetime import datetime
from zoneinfo import ZoneInfo

import pydantic
import pytest

import raftq
from raftq.jobs.schemas import Schemas
from raftq.testing import InMemoryApp

PAID = "/market/raftq-topics/order_paid"
SINCE = datetime(2030, 1, 1, tzinfo=ZoneInfo("Asia/Tokyo"))


@dataclass
class Buyer:
    name: str
    since: datetime


@dataclass
class Name:
    name: str


class ShortName(pydantic.BaseModel):
    name: str = pydantic.Field(max_length=2)


class LongName(pydantic.BaseModel):
    name: str


ADA = Buyer("Ada", SINCE)


class Market:
    """A publisher, and another app with a subscriber."""

    def __init__(self):
        self.app, self.mail, self.seen = raftq.App("/market"), raftq.App("/mail"), []

        @self.app.topic
        def order_paid(order: int, buyer: Buyer, coupon: str = "") -> None: ...

        @self.mail.job(on=order_paid)
        def receipt(order: int) -> None:
            self.seen.append(order)

        self.paid = order_paid

    def jobs(self):
        return InMemoryApp(self.app, self.mail)


def in_batch(market):
    with market.app.batch():
        market.paid.publish(7, ADA)


def from_job(market):
    @market.app.job(backoff=0)
    def pay() -> None:
        raftq.current_job().then(market.paid, 7, ADA)
        if not raftq.current_job().attempt:
            raise OSError

    pay.enqueue()


def from_workflow(market):
    @market.app.workflow
    def pay(flow) -> None:
        flow.enqueue(market.paid, 7, ADA)
        flow.sleep("1m")

    pay.enqueue()


def twice_with_key(market):
    for _ in range(2):
        market.paid.options(key="order-7").publish(7, ADA)


AT_ONCE = [
    lambda market: market.paid.publish(7, ADA),
    lambda market: asyncio.run(market.paid.apublish(7, ADA)),
    lambda market: market.paid.options(connection=object()).publish(7, ADA),
    in_batch,
    from_job,
    twice_with_key,
]


@pytest.mark.parametrize(
    "publish",
    [*AT_ONCE, from_workflow, lambda it: it.paid.options(key="k").schedule("1h", 7, ADA)],
)
def test_publish_gives_subscriber_one_job(publish):
    market = Market()
    with market.jobs() as jobs:
        publish(market)
        jobs.advance("1h")
    assert market.seen == [7]


@pytest.mark.parametrize("publish", [*AT_ONCE[:2], in_batch, from_job, from_workflow])
def test_message_waits_for_declared_subscriber_whose_worker_starts_later(publish, monkeypatch):
    monkeypatch.setattr("raftq.jobs.functions.is_in_memory", lambda _app: False)
    market = Market()
    with InMemoryApp(market.app) as jobs:
        publish(market)
        jobs.advance("10s")
        market.app.client.subscriptions.add(PAID, "/mail/receipt")
        jobs.advance("3s")
        assert [task.value["order"] for task in market.app.client.tasks("/mail/receipt")] == [7]


@pytest.mark.parametrize("publish", AT_ONCE)
def test_publish_runs_subscriber_inline(publish):
    market = Market()
    with market.app.inline(), market.mail.inline():
        publish(market)
        assert market.seen == [7]


def test_inline_refuses_workflow_that_subscribes():
    market = Market()
    market.app.workflow(name="ship", on=PAID)(lambda _flow: None)
    with market.app.inline(), pytest.raises(raftq.MisuseError, match="cannot run the workflow"):
        market.paid.publish(7, ADA)


def test_subscribers_take_the_fields_that_they_name():
    market, seen = Market(), {}

    @market.mail.job(on=market.paid)
    def whole(buyer: Buyer, coupon: str = "none") -> None:
        seen["whole"] = buyer.since.tzinfo, coupon

    @market.mail.workflow(on=PAID)
    def part(flow, buyer: Name) -> None:
        flow.sleep(1)
        seen["part"] = buyer

    with market.jobs() as jobs:
        market.paid.publish(7, ADA)
        jobs.advance(1)
    assert seen == {"whole": (SINCE.tzinfo, ""), "part": Name("Ada")}


def test_subscriber_validates_what_publisher_has_validated():
    app = raftq.App("/market")

    @app.topic
    def joined(buyer: LongName) -> None: ...

    @app.job(on=joined)
    def greet(buyer: ShortName) -> None: ...

    with app.inline(), pytest.raises(raftq.Reject, match="an argument is invalid"):
        joined.publish(LongName(name="Ada"))


def test_subscriber_of_several_topics_inherits_group_and_headers():
    market, seen = Market(), []

    @market.app.topic
    def refunded(order: int) -> None: ...

    @market.mail.job(on=[PAID, refunded])
    def audit() -> None:
        seen.append((raftq.current_job().group, raftq.current_job().headers))

    with market.jobs() as jobs:
        market.paid.options(key="7", group="acme").publish(7, ADA)
        jobs.advance()
        refunded.options(key="7", headers={"order": "7"}).publish(7)
        jobs.advance()
    assert seen == [("acme", {}), ("", {"order": "7"})]


def test_status_of_message_says_why_it_waits():
    market = Market()
    with market.jobs():
        market.app.client.configure(PAID, paused=True)
        assert "is paused" in market.paid.publish(7, ADA).status().reason


def test_schema_has_fields_of_topic():
    schema = Schemas().of_functions("Market", Market().app.functions)["properties"][PAID]
    assert schema["properties"]["kind"] == {"const": "topic"}
    assert schema["properties"]["args"]["required"] == ["order", "buyer"]


def needs_coupon(coupon: str) -> None: ...


def order_paid(*orders: int) -> None: ...


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (lambda it: it.mail.job(on=it.paid)(lambda _code: None), "needs _code, but a message"),
        (lambda it: it.mail.workflow(on=[it.paid])(lambda _flow, _id: None), "needs _id"),
        (lambda it: it.mail.job(on="order_paid")(needs_coupon), "on= takes an @app.topic"),
        (lambda it: it.mail.batch_job(size=2, on=PAID)(needs_coupon), "subscribe a job that"),
        (lambda it: it.mail.job(name="raftq-topics/a")(needs_coupon), "reserved for a topic"),
        (lambda it: it.mail.topic(order_paid), "name each field"),
        (lambda it: it.mail.job(on=PAID)(lambda **_fields: None), "name each field"),
        (lambda it: it.mail.topic("order_paid"), "decorates a plain function"),
        (lambda it: it.app.topic(it.paid.function), "there are two topics"),
        (lambda it: it.paid(7, ADA), r"write order_paid\.publish"),
        (lambda it: it.paid.publish(7, ADA).result(), "has no result"),
        (
            lambda it: it.paid.options(after=[it.paid.publish(7, ADA)]).publish(8, ADA),
            "cannot wait",
        ),
    ],
)
def test_topic_refuses_mistake(mistake, message):
    market = Market()
    with market.jobs(), pytest.raises((TypeError, ValueError, raftq.MisuseError), match=message):
        mistake(market)


@pytest.mark.parametrize(
    "mistake",
    [
        lambda flow, topic: flow.child(topic, 7, ADA),
        lambda flow, topic: flow.map(topic, []),
        lambda flow, topic: flow.step(topic, 7, ADA),
        lambda flow, topic: flow.step(topic.publish, 7, ADA),
        lambda flow, topic: flow.options(undo=topic),
    ],
)
def test_flow_takes_topic_only_in_enqueue(mistake):
    market = Market()
    pay = market.app.workflow(name="pay")(lambda flow: mistake(flow, market.paid))
    with market.jobs() as jobs:
        handle = pay.enqueue()
        jobs.advance()
        assert "write flow.enqueue(order_paid, …)" in handle.status().error
