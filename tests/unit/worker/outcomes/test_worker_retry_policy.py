"""The retry policy, without I/O."""

import pytest
from msgspec import UNSET

from raftq import Insert, Modification, Reject, RetryError, Snooze, Target, Task
from raftq.transport.backoff import Backoff
from raftq.worker.exceptions import CannotContinue, only_error
from raftq.worker.outcomes.completions import Completion, release
from raftq.worker.outcomes.error_text import MAX_ERR_BYTES, format_error
from raftq.worker.outcomes.retry_policy import RetryPolicy, backoff_of, dead_letter_queue_of


def task(**fields: object) -> Task:
    return Task(**{"id": "t", "version": 4, "queue": "q", "at": 9, "claims": 1, **fields})


def policy(**fields: object) -> RetryPolicy:
    return RetryPolicy(
        **{
            "attempts": 3,
            "max_expired_leases": 5,
            "backoff": Backoff(1, 60),
            "dead_letter_queue": dead_letter_queue_of(None),
            **fields,
        }
    )


def raised_by(function, *args: object) -> Exception:
    with pytest.raises(Exception) as raised:
        function(*args)
    return raised.value


def change_in(verdict: Completion):
    (change,) = verdict.modification.changes
    return change


# --- results -------------------------------------------------------------------------------------


def test_after_result_deletes_task_for_none():
    verdict = policy().after_result(task(), None)
    assert verdict.kind == "done"
    assert verdict.for_version(7, "t") == Target("t", 7)


def test_after_result_adds_task_deletion_to_modification():
    given = Modification(inserts=[Insert("r")], deletes=[Target("u", 2)], depends=[Target("v", 3)])
    parts = policy().after_result(task(), given).for_version(7, "t")
    assert parts.inserts == [Insert("r")]
    assert parts.deletes == [Target("u", 2), Target("t", 7)]
    assert parts.depends == [Target("v", 3)]


def test_after_result_updates_version_of_own_task():
    given = Modification(changes=[task().change(queue="r")], deletes=[Target("u", 2)])
    parts = policy().after_result(task(), given).for_version(7, "t")
    assert [(change.id, change.version, change.queue) for change in parts.changes] == [
        ("t", 7, "r")
    ]
    assert parts.deletes == [Target("u", 2)]
    given = Modification(deletes=[task()])
    assert policy().after_result(task(), given).for_version(7, "t").deletes == [Target("t", 7)]


def test_after_result_drops_depend_on_own_task():
    given = Modification(depends=[task(), Target("v", 3)])
    parts = policy().after_result(task(), given).for_version(7, "t")
    assert (parts.depends, parts.deletes) == ([Target("v", 3)], [Target("t", 7)])


@pytest.mark.parametrize("result", [True, "done", {"a": 1}, [Insert("q")]])
def test_after_result_dead_letters_task_for_other_return_value(result):
    verdict = policy().after_result(task(), result)
    assert verdict.kind == "moved"
    assert "may return None or a Modification" in change_in(verdict).err


# --- errors --------------------------------------------------------------------------------------


def test_retry_or_move_retries_exception_with_traceback():
    verdict = policy().retry_or_move(task(attempt=1), raised_by(int, "odd"))
    change = change_in(verdict)
    assert (verdict.kind, change.attempt, change.queue) == ("retried", 2, None)
    assert change.err.startswith("ValueError: invalid literal")
    assert "test_worker_retry_policy.py" in change.err


def test_retry_or_move_backs_off_exponentially_with_cap():
    for attempt, longest_ms in ((0, 1_000), (1, 2_000), (4, 16_000), (6, 60_000), (60, 60_000)):
        verdict = policy(attempts=0).retry_or_move(task(attempt=attempt), ValueError())
        delay_ms = change_in(verdict).delay_ms
        assert longest_ms / 2 <= delay_ms <= longest_ms


def test_retry_or_move_uses_delay_of_retry_error():
    verdict = policy().retry_or_move(task(), RetryError("later", delay="7ms", stop_worker=True))
    change = change_in(verdict)
    assert (change.delay_ms, change.err, change.attempt) == (7, "later", 1)
    assert verdict.stop_worker


@pytest.mark.parametrize("error", [ValueError("odd"), RetryError("odd", delay="9ms")])
def test_retry_or_move_dead_letters_on_last_attempt(error):
    verdict = policy().retry_or_move(task(attempt=2), error)
    change = change_in(verdict)
    assert (verdict.kind, change.queue, change.delay_ms, change.attempt) == ("moved", "q/err", 0, 3)


def test_retry_or_move_keeps_error_and_stop_request_on_last_attempt():
    verdict = policy(attempts=1).retry_or_move(task(), RetryError("down", stop_worker=True))
    assert (verdict.kind, verdict.stop_worker, change_in(verdict).err) == ("moved", True, "down")


def test_retry_or_move_does_not_count_failures_of_steps():
    verdict = policy().retry_or_move(task(attempt=9, reason_code="step_failed"), ValueError())
    assert (verdict.kind, change_in(verdict).attempt) == ("retried", 1)


@pytest.mark.parametrize(
    ("method", "error", "header", "result"),
    [
        ("retry_or_move", ValueError("no"), {"of": "t"}, UNSET),
        ("retry_or_move", Reject("no"), {"of": "t"}, "t: no"),
        ("give_up", ValueError("no"), {"of": "t"}, "t: no"),
        ("give_up_unchanged", ValueError("no"), None, UNSET),
    ],
)
def test_retry_policy_stores_header_and_result_for_parent(method, error, header, result):
    hooks = policy(
        failed_header=lambda task: {"of": task.id},
        failed_result=lambda task, error: f"{task.id}: {error}",
    )
    change = change_in(getattr(hooks, method)(task(), error))
    assert (change.job_header, change.result) == (header, result)


def test_retry_or_move_uses_queue_of_move_error():
    change = change_in(policy().retry_or_move(task(), Reject("odd", queue="attic")))
    assert (change.queue, change.err, change.attempt, change.delay_ms) == ("attic", "odd", 1, 0)
    assert policy().retry_or_move(task(), Reject(stop_worker=True)).stop_worker


def test_retry_or_move_counts_attempt_for_non_retryable_error():
    only_network = policy(retry_on=(ConnectionError,))
    for verdict in (
        only_network.after_raise(task(attempt=1), ValueError("odd")),
        policy().after_result(task(attempt=1), "a text"),
    ):
        change = change_in(verdict)
        assert (verdict.kind, change.queue, change.attempt) == ("moved", "q/err", 2)


@pytest.mark.parametrize(
    ("retry_on", "other", "kind"),
    [
        (OSError, TimeoutError(), "retried"),
        (OSError, RetryError(), "retried"),
        (OSError, Snooze("1m"), "retried"),
        (OSError, KeyError(), "moved"),
        (BaseException, Reject(), "moved"),
        (BaseException, ExceptionGroup("", [OSError(), Reject()]), "moved"),
    ],
)
def test_exception_group_is_retried_if_all_of_its_errors_are(retry_on, other, kind):
    group = ExceptionGroup("calls", [ConnectionError(), other])
    assert policy(retry_on=(retry_on,)).after_raise(task(), group).kind == kind


def test_group_of_snoozes_counts_as_longest_of_widest_scope():
    widest = Snooze("2s", scope="queue")
    others = [Snooze("1h"), Snooze("1m", scope="group"), Snooze("1s", scope="queue")]
    assert only_error(ExceptionGroup("calls", [*others, widest])) is widest


def test_dead_letter_queue_of_accepts_mapping_or_function():
    assert dead_letter_queue_of({"q": "trouble"})("q") == "trouble"
    assert dead_letter_queue_of({"q": "trouble"})("other") == "other/err"
    assert dead_letter_queue_of(lambda queue: f"/errors{queue}")("/q") == "/errors/q"


def test_dead_letter_queue_of_falls_back_when_function_returns_none():
    verdict = policy(dead_letter_queue=dead_letter_queue_of({"p": "p/trouble"}.get)).retry_or_move(
        task(), Reject()
    )
    assert change_in(verdict).queue == "q/err"


def test_retry_or_move_accepts_fractional_delay():
    verdict = policy().retry_or_move(task(), RetryError("later", delay=1.5))
    assert change_in(verdict).delay_ms == 1_500
    assert change_in(verdict).err == "later"


def test_release_counts_no_attempt():
    change = change_in(release(task()))
    assert (change.delay_ms, change.attempt, change.err) == (0, None, None)


# --- tasks that end their workers ----------------------------------------------------------------


def test_before_work_accepts_task_with_many_claims_and_few_expiries():
    assert policy().before_work(task(claims=1_000, expired_leases=4)) is None


def test_before_work_dead_letters_after_consecutive_lease_expiries():
    verdict = policy().before_work(task(claims=6, expired_leases=5, err="last words"))
    change = change_in(verdict)
    assert (verdict.kind, change.queue) == ("moved", "q/err")
    assert change.err.startswith("5 consecutive leases expired")
    assert change.err.endswith("last error: last words")


def test_before_work_dead_letters_after_one_expiry_with_max_expired_leases_1():
    assert policy(max_expired_leases=1).before_work(task(expired_leases=1)).kind == "moved"


def test_before_work_has_no_limit_with_max_expired_leases_0():
    assert policy(max_expired_leases=0).before_work(task(expired_leases=1_000)) is None


# --- texts ---------------------------------------------------------------------------------------


def test_format_error_keeps_start_and_end_of_long_text():
    text = format_error(RetryError("ä" * MAX_ERR_BYTES + "the end"))
    assert len(text.encode()) <= MAX_ERR_BYTES
    assert text.startswith("ää")
    assert text.endswith("ää" + "the end")


def test_format_error_replaces_lone_surrogates():
    assert format_error(RetryError("a\ud800b")) == "a?b"


def test_format_error_uses_cause_of_empty_retry_error():
    error = RetryError()
    error.__cause__ = raised_by({}.__getitem__, "inner")
    assert "KeyError: 'inner'" in format_error(error)


def test_format_error_writes_error_without_traceback_once():
    assert format_error(ValueError("odd")) == "ValueError: odd"


def test_retry_policy_rejects_non_numeric_limits():
    with pytest.raises(TypeError, match="attempts and max_expired_leases are numbers"):
        policy(attempts="5")


def test_dead_letter_queue_of_rejects_plain_string():
    with pytest.raises(TypeError, match="dead_letter_queue= must be a dict from queues"):
        dead_letter_queue_of("/trouble")


def test_after_raise_retries_only_what_retry_if_accepts():
    picky = policy(retry_if=lambda error: isinstance(error, OSError))
    kinds = [picky.after_raise(task(), error).kind for error in (OSError(), ValueError())]
    assert kinds == ["retried", "moved"]


def test_move_stores_reason_code_of_error():
    verdict = policy().after_raise(task(), CannotContinue("too old", "incompatible"))
    assert change_in(verdict).reason_code == "incompatible"


def test_backoff_of_repeats_last_listed_delay():
    assert [backoff_of(["5s", "1m"]).longest_s(rounds) for rounds in range(3)] == [5, 60, 60]
