"""``app.limit`` and ``uses=``: one limit for several functions, and ``pause_on``."""

import asyncio
from collections import Counter
from contextlib import suppress
from functools import partial
from itertools import pairwise

import pytest

import raftq
from raftq.jobs.limits.outages import OutageDetector
from raftq.testing import InMemoryApp, MemoryQueue


class Partner:
    """An API that records its calls, with an app whose functions ``charge`` and ``refund`` call it."""

    def __init__(self, **options):
        self.app = raftq.App("/market")
        self.limit = self.app.limit("partner", **options)
        self.jobs = InMemoryApp(self.app)
        self.calls = []  # the time and the item of each successful call
        self.error_of = lambda _item: None

        @self.app.job(uses=self.limit, attempts=1)
        async def charge(item: str) -> None:
            self.call(item)

        @self.app.job(uses=self.limit, attempts=1)
        def refund(item: str) -> None:
            self.call(item)

        self.charge, self.refund = charge, refund
        self._start_ms = self.jobs.queue.clock.time_ms()

    def call(self, item):
        if error := self.error_of(item):
            raise error
        self.calls.append((self.jobs.queue.clock.time_ms() - self._start_ms, item))

    def enqueue(self, count, **options):
        for number in range(count):
            (self.charge, self.refund)[number % 2].options(**options).enqueue(str(number))


def test_limit_spaces_starts_of_all_its_functions():
    partner = Partner(rate="10/s")
    with partner.jobs as jobs:
        partner.enqueue(10)
        jobs.advance("2s")
    assert [later - earlier for (earlier, _), (later, _) in pairwise(partner.calls)] == [100] * 9


def test_limit_is_shared_with_app_of_same_prefix():
    partner = Partner(rate="1/s")
    billing = raftq.App("/market/billing")
    bill = billing.job(name="bill", uses=partner.limit)(lambda: None)
    with InMemoryApp(billing) as jobs:
        for _ in range(3):
            bill.enqueue()
        jobs.advance("1s")
        assert len(list(billing.jobs())) == 1


@pytest.mark.parametrize(("scope", "in_time"), [("limit", []), ("limit_group", ["other"])])
def test_snooze_with_scope_of_limit_holds_back_other_functions(scope, in_time):
    partner = Partner()
    errors = [raftq.Snooze("1m", scope=scope)]
    partner.error_of = lambda _item: errors and errors.pop()
    with partner.jobs as jobs:
        partner.charge.options(group="acme").enqueue("first")
        jobs.advance()
        partner.refund.options(group="acme").enqueue("same")
        partner.refund.options(group="zeta").enqueue("other")
        jobs.advance("59s")
        assert [item for _, item in partner.calls] == in_time
        jobs.advance("2s")
        assert len(partner.calls) == 3


def too_many_requests(item):
    return raftq.Snooze("1m", scope="limit") if item == "oversized" else None


def test_snooze_of_limit_by_job_that_is_always_refused_holds_back_others_only_once():
    partner = Partner(rate="1/s")
    partner.error_of = too_many_requests
    with partner.jobs as jobs:
        partner.charge.enqueue("oversized")
        jobs.advance()
        partner.enqueue(3)
        jobs.advance("90s")
        partner.enqueue(2, delay="100s")
        jobs.advance("102s")
    assert [at // 1_000 for at, _ in partner.calls[-2:]] == [190, 191]


def test_snooze_of_limit_by_job_that_is_first_after_each_pause_lets_others_pass():
    partner = Partner(rate="1/s")
    partner.error_of = too_many_requests
    with partner.jobs as jobs:
        partner.charge.options(priority=9).enqueue("oversized")
        partner.charge.enqueue("healthy")
        jobs.advance("3m")
    assert len(partner.calls) == 1


@pytest.mark.parametrize("way", ["middleware", "group", "same object", "batch", "item of batch"])
def test_snooze_of_limit_is_narrowed_wherever_it_comes_from(way):
    partner, snooze = Partner(), raftq.Snooze("1m", scope="limit")
    errors = {"middleware": OSError(), "group": ExceptionGroup("", [snooze])}

    @partner.app.middleware
    def translate(_job):
        try:
            yield
        except OSError:
            raise snooze from None

    def refused(items: list[str]):
        if way == "item of batch":
            return [snooze] * len(items)
        raise errors.get(way, snooze)

    is_batch = "batch" in way
    register = partial(partner.app.batch_job, size=2, wait=0) if is_batch else partner.app.job
    function = register(uses=partner.limit)(refused)
    with partner.jobs as jobs:
        function.enqueue("a" if is_batch else [])
        jobs.advance()
        for delay in ("1s", "190s", "250s"):
            partner.enqueue(1, delay=delay)
        jobs.advance("250s")
    assert partner.calls[0][0] >= 60_000
    assert [at for at, _ in partner.calls[1:]] == [190_000, 250_000]
    assert snooze.scope == "limit"


@pytest.mark.slow
def test_snooze_of_limit_still_keeps_backlog_from_api_with_exhausted_quota():
    partner, calls = Partner(rate="10/s"), Counter()

    def five_a_minute(_item):
        minute, ms = divmod(partner.jobs.queue.clock.time_ms() - start_ms, 60_000)
        calls[minute] += 1
        return raftq.Snooze(60 - ms / 1_000, scope="limit") if calls[minute] > 5 else None

    partner.error_of, start_ms = five_a_minute, partner.jobs.queue.clock.time_ms()
    with partner.jobs as jobs:
        partner.enqueue(20)
        jobs.advance("4m")
    assert len(partner.calls) == 20
    assert max(calls.values()) <= 7


@pytest.mark.slow
def test_pause_on_resumes_backlog_soon_after_long_outage():
    partner = Partner(rate="10/s", pause_on=ConnectionError, pause_for="30s")
    partner.error_of = lambda _item: ConnectionError("down")
    with partner.jobs as jobs:
        partner.enqueue(20)
        jobs.advance("30m")
        partner.error_of = lambda _item: None
        jobs.advance(1.1 * (30 + 20 / 10))
    assert len(partner.calls) == 20


def test_pause_on_stores_error_as_reason_of_snooze():
    partner = Partner(pause_on=ConnectionError)
    partner.error_of = lambda _item: ConnectionError("down")
    with partner.jobs as jobs:
        job = partner.charge.enqueue("a")
        jobs.advance()
        assert "ConnectionError: down" in repr(job.status())


def test_pause_on_shows_readers_of_the_limit_only_the_class_of_the_error():
    partner = Partner(pause_on=ConnectionError, pause_for="1h")
    partner.error_of = lambda _item: ConnectionError("card 4111")
    with partner.jobs as jobs:
        partner.enqueue(4)
        jobs.advance()
        texts = repr(partner.app.client.diagnostics.bottlenecks())
    assert "(ConnectionError)" in texts


def test_pause_on_dead_letters_job_that_fails_while_others_succeed():
    partner = Partner(pause_on=ConnectionError)
    partner.error_of = lambda item: ConnectionError() if item == "poison" else None
    with partner.jobs as jobs:
        poison = partner.charge.enqueue("poison")
        partner.enqueue(2, delay="1s")
        jobs.advance("5s")
        assert poison.status().state == "failed"
    assert [at for at, _ in partner.calls] == [1_000, 1_000]


def test_pause_on_runs_job_that_waits_behind_several_poison_jobs():
    partner = Partner(rate="10/s", pause_on=ConnectionError)
    partner.error_of = lambda item: ConnectionError() if item == "poison" else None
    with partner.jobs as jobs:
        for _ in range(4):
            partner.charge.options(priority=1).enqueue("poison")
        partner.charge.enqueue("healthy")
        jobs.advance("1m")
    assert len(partner.calls) == 1


@pytest.mark.parametrize(
    ("error", "state"),
    [
        (ExceptionGroup("", [OSError(), ExceptionGroup("", [ConnectionError()])]), "scheduled"),
        (ExceptionGroup("", [OSError(), raftq.Reject()]), "failed"),
        (raftq.Reject(), "failed"),
        (raftq.WorkTimeoutError(1), "failed"),
    ],
)
def test_pause_on_covers_group_of_matching_errors_but_no_reject(error, state):
    partner = Partner(pause_on=Exception)
    partner.error_of = lambda _item: error
    with partner.jobs as jobs:
        job = partner.charge.enqueue("a")
        jobs.advance()
        assert job.status().state == state


def test_pause_on_shows_middleware_no_final_failure():
    partner = Partner(pause_on=ConnectionError)
    partner.error_of = lambda _item: ConnectionError()
    finals = []

    @partner.app.middleware
    def alert(job):
        try:
            yield
        except Exception as error:  # noqa: BLE001 - the job fails all the same
            finals.append(job.is_final(error))

    with partner.jobs as jobs:
        partner.enqueue(2)
        jobs.advance()
    assert finals == [False, False]


class Run:
    """A run of a job, which has begun under an outage detector."""

    def __init__(self, detector, id_):
        self.id = id_
        self._watch = detector.watch(self)
        next(self._watch)

    def succeed(self):
        with suppress(StopIteration):
            next(self._watch)

    def fail(self):
        """Return the scope of the snooze, or None if the failure counts."""
        with pytest.raises((OSError, raftq.Snooze)) as raised:
            self._watch.throw(OSError())
        return getattr(raised.value, "scope", None)


def test_outage_detector_ignores_successes_that_overlap_failures():
    detector = OutageDetector((OSError,), 5)
    before_outage = Run(detector, "b")
    assert Run(detector, "a").fail() == "job"
    before_outage.succeed()
    timing_out = Run(detector, "a")
    Run(detector, "after outage").succeed()
    assert timing_out.fail() == "job"


def test_outage_detector_pauses_limit_at_third_different_job():
    detector = OutageDetector((OSError,), 5)
    assert [Run(detector, id_).fail() for id_ in "aabca"] == ["job", "job", "job", "limit", "limit"]


def test_outage_detector_does_not_pause_for_jobs_that_failed_before_a_success():
    detector = OutageDetector((OSError,), 5)
    for id_ in "abcd":
        Run(detector, id_).fail()
    Run(detector, "healthy").succeed()
    assert [Run(detector, id_).fail() for id_ in "abcde"] == [None, None, "job", "job", "limit"]


def test_outage_detector_allows_few_calls_for_each_pause_of_long_outage():
    detector = OutageDetector((OSError,), 5)
    scopes = [Run(detector, str(number % 20)).fail() for number in range(2_000)]
    assert scopes.count("limit") > 2_000 / 7


def test_outage_detector_pauses_limit_at_first_refusal_of_each_job():
    detector = OutageDetector((), 5)
    assert detector.note_refusal(["a"]) == "limit"
    detector.note_success("healthy", detector.note_start())
    scopes = [detector.note_refusal(ids) for ids in (["a"], ["b", "a"], ["c"])]
    assert scopes == ["job", "job", "limit"]


def test_outage_detector_allows_few_calls_for_each_pause_while_all_jobs_are_refused():
    detector = OutageDetector((), 5)
    scopes = [detector.note_refusal([str(number % 20)]) for number in range(2_000)]
    assert scopes.count("limit") > 2_000 / 7


def test_inline_ignores_limit_and_raises_error():
    partner = Partner(rate="1/h", pause_on=ConnectionError)
    with partner.app.inline():
        partner.enqueue(3)
        assert len(partner.calls) == 3
        partner.error_of = lambda _item: ConnectionError()
        with pytest.raises(ConnectionError):
            partner.enqueue(1)


def test_direct_call_of_limited_function_is_refused_only_in_job():
    partner = Partner(rate="1/s")
    partner.refund("in a test")
    asyncio.run(partner.charge("in a test"))
    bypass = partner.app.job(name="bypass", attempts=1)(lambda: partner.refund("a"))
    with partner.app.inline(), pytest.raises(raftq.MisuseError, match=r"write refund\.enqueue"):
        bypass.enqueue()


@pytest.mark.asyncio
async def test_direct_call_is_refused_in_a_thread_of_a_job():
    partner, errors = Partner(rate="1/s"), asyncio.Queue()

    @partner.app.job
    async def bypass() -> None:
        call = asyncio.get_running_loop().run_in_executor(None, partner.refund, "a")
        errors.put_nowait(*await asyncio.gather(call, return_exceptions=True))

    async with MemoryQueue().async_client() as client:
        await client.put(bypass.queue, {})
        worker = partner.app.worker(client=client)
        serving = asyncio.create_task(worker.serve())
        error = await errors.get()
        worker.stop()
        await serving
    assert isinstance(error, raftq.MisuseError)
    await asyncio.to_thread(partner.refund, "after the worker")


def items(_items: list[int]) -> None: ...


@pytest.mark.parametrize(
    ("declare", "message"),
    [
        (lambda it: it.app.limit("partner"), "two limits /market/partner"),
        (lambda it: it.app.limit("charge"), "a job and a limit /market/charge"),
        (lambda it: it.app.job(name="partner")(items), "a job and a limit /market/partner"),
        (lambda it: it.app.limit("err"), "give the limit another name"),
        (lambda it: it.app.limit("a", rate="fast"), "/market/a: "),
        (lambda it: it.app.limit("a", order="fifo"), "order"),
        (lambda it: it.app.limit("a", pause_on="503"), "pause_on= is an exception class"),
        (lambda it: it.app.limit("a", pause_on=raftq.WorkTimeoutError), "its own timeout"),
        (lambda it: it.app.limit("a", pause_for="1s"), "it has no pause_on="),
        (lambda it: it.app.limit("a", pause_on=OSError, pause_for=0), "pause_for= is longer"),
        (lambda it: it.app.job(uses="partner")(items), "uses= takes one limit"),
        (lambda it: it.app.job(uses=[it.limit])(items), "uses= takes one limit"),
        (lambda it: raftq.App("/shop").job(uses=it.limit)(items), "different segments"),
        (lambda it: it.app.workflow(uses=it.limit)(items), r"write flow\.child"),
        (lambda it: it.app.batch_job(size=2, uses=it.limit)(items), "pause_on= has no effect"),
    ],
)
def test_limit_refuses_mistake(declare, message):
    with pytest.raises((TypeError, ValueError), match=message):
        declare(Partner(pause_on=OSError))
