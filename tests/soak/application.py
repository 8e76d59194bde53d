"""The application under test: a shop with jobs, schedules, workflows and a topic.

Its retention periods are short, so that its data reaches a plateau within minutes.
"""

import asyncio
import hashlib
import logging
import os
import random
import secrets
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import raftq
from tests.soak.events import Counted, Event, Ran, Reported, Stepped, record

EVENTS_VARIABLE: Final = "SOAK_EVENTS"
RECEIPTS: Final = "/receipts/all"
LEASE_S: Final = 10
MAX_RUNNING: Final = 3  # of ``sync``
RATE: Final = 4  # of ``notify``, per second
TICK_S: Final = 5
REPORT_S: Final = 1_200  # the interval of each tenant's schedule
KEEP_S: Final = 180  # also how long a key deduplicates
HISTORY_S: Final = 300
UNDO_OF: Final = {"reserve": "unreserve", "pay": "refund"}  # in the order of the steps
AFTER_REVIEW: Final = ("review", "label", *UNDO_OF.values())  # steps that follow the patches
CHUNKS: Final = 20  # that a run emits
QUOTE_STEPS: Final = 3
ADD_TO_CART: Final = raftq.Signal("add_to_cart", int, reply=str)
TENANT_RATE: Final = 2  # of ``classify``, per second and group
CLASSIFICATIONS: Final = 6  # of each document
DOCUMENT_BYTES: Final = 2_000_000
PAGE_BYTES: Final = 50_000
POISON: Final = "poison"  # a document that begins with it fails each call of ``embed``
POLLS: Final = 18  # that wait for each other; more than ``RATE`` lets poll each second
DEAD: Final = "dead-"  # a group that begins with it times out
SUBSCRIBERS: Final = ("grant_points", "send_invoice")  # of ``paid``; they share a limit
SHARED_RATE: Final = 4  # of that limit, per second; it also has ``MAX_RUNNING``
TOKEN_RATE: Final = 1_000  # of the budget of ``summarize``, per second
ESTIMATE: Final = 500  # the tokens that each of its starts is charged
_TIMEOUTS: Final = 2  # of each job of such a group
_UPDATES_PER_RESTART: Final = 3
_TICK_EXPIRES_S: Final = 3_600
_FAILURE_RATE: Final = 0.05

_log: Final = logging.getLogger("shop")


class DeclinedError(Exception):
    """The order was not approved."""


def payload_of(item: str, size_bytes: int = 200) -> str:
    """Return the value of an item, which its name determines."""
    return hashlib.shake_128(item.encode()).hexdigest(size_bytes // 2)


def _record(event: Event) -> None:
    record(Path(os.environ[EVENTS_VARIABLE]), event)


def _release() -> int:
    return int(os.environ["RAFTQ_RELEASE"])


def _store_receipt(**receipt: object) -> None:
    job = raftq.current_job()
    insert = raftq.Insert(RECEIPTS, {"queue": job.queue, "job": job.id, **receipt})
    job.modify_on_success(raftq.Modification(inserts=[insert]))


def _fail_sometimes() -> None:
    if random.random() < _FAILURE_RATE:
        raise raftq.RetryError("the bank is busy", delay="1s")


def _record_run(began_s: float) -> None:
    task = raftq.current_job().task
    # In the response to a retried claim, ``modified`` is not the time of the claim.
    if task.at - task.modified == LEASE_S * 1_000:
        is_leased = time.time() < task.at / 1e3 - 1
        _record(Ran(task.queue, began_s, task.modified, is_leased, task.group))


async def _run_limited(item: str, payload: str, seconds: float, subscriber: str = "") -> None:
    began_s = time.monotonic()
    await asyncio.sleep(seconds)
    _record_run(began_s)
    _store_receipt(item=item, payload=payload, subscriber=subscriber)


def charge(item: str, payload: str) -> str:
    """A job that runs in a thread. Each run has a different result."""
    _fail_sometimes()
    time.sleep(0.1)
    result = secrets.token_hex(8)
    _store_receipt(item=item, payload=payload, result=result)
    return result


async def sync(item: str, payload: str) -> None:
    await _run_limited(item, payload, 0.7)


async def notify(item: str, payload: str) -> None:
    await _run_limited(item, payload, 0)


async def summarize(item: str, payload: str) -> None:
    """Only a budget limits it. It costs more than its estimate, so nothing is refunded."""
    raftq.current_job().charge(tokens=ESTIMATE + 100)
    await _run_limited(item, payload, 0)


def paid(item: str, payload: str) -> None:
    """A topic."""


async def grant_points(item: str, payload: str) -> None:
    """So quick that the shared rate binds."""
    await _run_limited(item, payload, 0, "grant_points")


async def send_invoice(item: str, payload: str) -> None:
    """So slow that the shared concurrency limit binds."""
    await _run_limited(item, payload, 1.5, "send_invoice")


def poll(item: str, payload: str) -> None:
    """Snooze until all jobs of this burst have started. That never ends if the first ones use up the rate."""
    burst, number = divmod(int(item.partition("/")[2]), POLLS)
    started = Path(os.environ[EVENTS_VARIABLE]).with_name("polls") / str(burst)
    (started / str(number)).mkdir(parents=True, exist_ok=True)
    if len([*started.iterdir()]) < POLLS:
        raise raftq.Snooze("500ms")
    _store_receipt(item=item, payload=payload)


async def deliver(item: str, payload: str) -> None:
    job = raftq.current_job()
    if job.group.startswith(DEAD) and job.attempt < _TIMEOUTS:
        await asyncio.Event().wait()
    _store_receipt(item=item, payload=payload)


async def tick() -> None:
    job = raftq.current_job()
    _store_receipt(due_ms=job.task.scheduled_at, claimed_ms=job.task.modified)


async def report() -> None:
    job = raftq.current_job()
    _record(Reported(job.group, job.task.scheduled_at or 0, job.id))


def _step(item: str, step: str, *inputs: str) -> str:
    """Record a run, and return a result that no other run has."""
    result = f"{item} {step} {secrets.token_hex(4)}"
    _log.info("ran %s", result)
    _record(Stepped(item, step, result, list(inputs), _release()))
    return result


async def _emit(emit: Callable[[str], None], result: str, seconds: float) -> str:
    """Emit the result of a run with a counter, for long enough for a kill to hit it. Some runs fail halfway."""
    for number in range(CHUNKS):
        emit(f"{result} {number}")
        await asyncio.sleep(seconds / CHUNKS)
        if number == CHUNKS // 2:
            _fail_sometimes()
    return result


async def answer(item: str, payload: str) -> str:
    result = await _emit(raftq.current_job().emit, _step(item, "answer"), 4)
    _store_receipt(item=item, payload=payload)
    return result


def estimate(item: str, number: int) -> str:
    return _step(item, f"estimate-{number}")


def reserve(item: str) -> str:
    return _step(item, "reserve")


async def pay(item: str, reservation: str) -> str:
    return await _emit(raftq.current_step().emit, _step(item, "pay", reservation), 1)


def unreserve(reservation: str) -> None:
    _step(reservation.split(maxsplit=1)[0], "unreserve", reservation)


def refund(payment: str) -> None:
    _step(payment.split(maxsplit=1)[0], "refund", payment)


def review(item: str, policy: int) -> str:
    return _step(item, f"review-{policy}")


async def pack(parcel: tuple[str, int, str]) -> str:
    item, number, payment = parcel
    return _step(item, f"pack-{number}", payment)


def label(item: str) -> str:
    return _step(item, "label")


async def ship(item: str, payload: str, results: list[str]) -> None:
    _step(item, "ship", *results)
    _store_receipt(item=item, payload=payload)


async def hold_article(number: int) -> str:
    await asyncio.sleep(0.3)
    _fail_sometimes()
    return f"{number} {secrets.token_hex(4)}"


async def cart(flow: raftq.AsyncFlow, holds: list[str]) -> list[str]:
    """Reply to each update with a result that no other run has."""
    for _ in range(_UPDATES_PER_RESTART):
        _, request = await flow.receive_any(ADD_TO_CART, "check_out")
        if not ADD_TO_CART.matches(request):
            return holds
        holds.append(await flow.step(hold_article, request.value))
        request.reply(holds[-1])
    return flow.restart(holds)


def digest_of(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def pages_of(text: str) -> list[str]:
    return [text[start : start + PAGE_BYTES] for start in range(0, len(text), PAGE_BYTES)]


def extract(text: str) -> str:
    return text.upper()


def embed(pages: list[str]) -> list[str]:
    """A batch job. Its calls mix documents, and some fail as a whole."""
    _record(Counted("batches of several jobs", int(len(pages) > 1)))
    if any(page.startswith(POISON.upper()) for page in pages):
        raise ValueError(POISON)
    _fail_sometimes()
    return [digest_of(page) for page in pages]


async def classify(_page: int) -> str:
    """Return the tenant that the job has inherited. Some runs back off for the whole tenant."""
    if random.random() < _FAILURE_RATE:
        raise raftq.Snooze("1s", reason="HTTP 429", scope="group")
    _record_run(time.monotonic())
    return raftq.current_job().task.group


class Shop:
    """One app with its functions."""

    def __init__(self, path: str, client: raftq.Client | None = None) -> None:
        app = self.app = raftq.App(path, client, logs="INFO")
        common: dict[str, Any] = {"history": HISTORY_S, "keep": KEEP_S}
        self.charge = app.job(**common)(charge)
        self.answer = app.job(**common)(answer)
        self.sync = app.job(max_running=MAX_RUNNING, **common)(sync)
        self.notify = app.job(rate=f"{RATE}/s", **common)(notify)
        self.poll = app.job(rate=f"{RATE}/s", **common)(poll)
        self.deliver = app.job(max_running=MAX_RUNNING, timeout="2s", **common)(deliver)
        app.job(schedule=f"{TICK_S}s", expires=_TICK_EXPIRES_S, history=HISTORY_S)(tick)
        self.report = app.job(history=HISTORY_S)(report)
        pack_job, ship_job = app.job(history=HISTORY_S)(pack), app.job(history=HISTORY_S)(ship)
        estimate_job = app.job(history=HISTORY_S)(estimate)

        async def order(flow: raftq.AsyncFlow, item: str, payload: str) -> None:
            reservation = await flow.options(undo=unreserve).step(reserve, item)
            payment = await flow.options(undo=refund).step(pay, item, reservation)
            results = [reservation, payment]
            # Each release changes this step, which the workflows that wait for their signal have passed.
            policies = [n for n in range(2, _release() + 1) if flow.patched(f"policy-{n}")]
            if policies:
                results.append(await flow.step(review, item, policies[-1]))
            results += await flow.map(pack_job, [(item, n, payment) for n in range(2)])
            await flow.sleep("1s")
            if not await flow.receive("approved", bool):
                raise DeclinedError(item)
            results.append(await flow.step(label, item))
            await flow.enqueue(ship_job, item, payload, results)

        async def quote(flow: raftq.AsyncFlow, item: str, payload: str) -> list[str]:
            """It has no undos, so it can be forked at each of its ``QUOTE_STEPS``."""
            results = [
                await flow.step(estimate, item, 1),
                await flow.child(estimate_job, item, 2),
                await flow.step(estimate, item, 3),
            ]
            if not await flow.receive("approved", bool):
                raise DeclinedError(item)
            await flow.enqueue(ship_job, item, payload, results)
            return results

        self.order = app.workflow(**common)(order)
        self.quote = app.workflow(**common)(quote)
        self.cart = app.workflow(**common)(cart)
        self.ingest = self._add_ingest(common, ship_job)
        self.paid = self._add_topic()
        self.summarize = self._add_summarize(common)

    def _add_summarize(self, common: dict[str, Any]) -> Any:
        tokens = self.app.budget("tokens", unit="tokens", rate=f"{TOKEN_RATE}/s")
        llm = self.app.limit("llm", budgets=[tokens])
        job = self.app.job(uses=llm, cost=lambda item, payload: {"tokens": ESTIMATE}, **common)
        return job(summarize)

    def _add_topic(self) -> Any:
        topic = self.app.topic(paid)
        partner = self.app.limit("partner", rate=f"{SHARED_RATE}/s", max_running=MAX_RUNNING)
        for subscriber in (grant_points, send_invoice):
            self.app.job(on=topic, uses=partner, history=HISTORY_S)(subscriber)
        return topic.options(keep=KEEP_S)

    def _add_ingest(self, common: dict[str, Any], ship_job: Any) -> Any:
        """Add a workflow with a large argument and step result, children in batches, and a limit for each tenant."""
        batches = self.app.batch_job(size=16, wait="200ms", retry_on=OSError, history=False)
        limited = self.app.job(rate_per_group=f"{TENANT_RATE}/s", burst=1, history=HISTORY_S)
        embed_job, classify_job = batches(embed), limited(classify)

        async def ingest(flow: raftq.AsyncFlow, item: str, text: str) -> list[str]:
            digests = await flow.map(embed_job, pages_of(await flow.step(extract, text)))
            tenants = await flow.map(classify_job, range(CLASSIFICATIONS))
            await flow.enqueue(ship_job, item, payload_of(item), [])
            return digests + tenants

        return self.app.workflow(**common)(ingest)
