"""What becomes of a task, decided without any IO."""

import pytest

from raftq import Insert, Modification, Reject, RetryError, Target, Task
from raftq.transport.backoff import Backoff
from raftq.worker.error_text import ERR_BYTES_MAX, format_error
from raftq.worker.retry_policy import RetryPolicy, error_queue_of
from raftq.worker.settlements import Settlement, release


def task(**fields: object) -> Task:
    return Task(**{"id": "t", "version": 4, "queue": "q", "at": 9, "claims": 1, **fields})


def policy(**fields: object) -> RetryPolicy:
    return RetryPolicy(
        **{
            "attempts": 3,
            "claims_max": 5,
            "backoff": Backoff(1, 60),
            "error_queue": error_queue_of(None),
            **fields,
        }
    )


def raised_by(function, *args: object) -> Exception:
    with pytest.raises(Exception) as raised:
        function(*args)
    return raised.value


def change_in(verdict: Settlement):
    (change,) = verdict.modification.changes
    return change


# --- results -------------------------------------------------------------------------------------


def test_a_handler_that_returns_nothing_is_done_with_the_task():
    verdict = policy().after_result(task(), None)
    assert verdict.kind == "done"
    assert verdict.for_version(7, "t") == Target("t", 7)


def test_a_modification_is_joined_by_the_tasks_deletion():
    given = Modification(inserts=[Insert("r")], deletes=[Target("u", 2)], depends=[Target("v", 3)])
    parts = policy().after_result(task(), given).for_version(7, "t")
    assert parts.inserts == [Insert("r")]
    assert parts.deletes == [Target("u", 2), Target("t", 7)]
    assert parts.depends == [Target("v", 3)]


def test_a_modification_of_the_task_itself_is_brought_up_to_its_version():
    given = Modification(changes=[task().change(queue="r")], deletes=[Target("u", 2)])
    parts = policy().after_result(task(), given).for_version(7, "t")
    assert [(change.id, change.version, change.queue) for change in parts.changes] == [
        ("t", 7, "r")
    ]
    assert parts.deletes == [Target("u", 2)]
    given = Modification(deletes=[task()])
    assert policy().after_result(task(), given).for_version(7, "t").deletes == [Target("t", 7)]


def test_a_depend_on_the_task_itself_is_said_by_its_deletion():
    given = Modification(depends=[task(), Target("v", 3)])
    parts = policy().after_result(task(), given).for_version(7, "t")
    assert (parts.depends, parts.deletes) == ([Target("v", 3)], [Target("t", 7)])


@pytest.mark.parametrize("result", [True, "done", {"a": 1}, [Insert("q")]])
def test_any_other_result_is_an_error_that_says_so_and_the_work_is_not_done_again(result):
    verdict = policy().after_result(task(), result)
    assert verdict.kind == "moved"
    assert "may return None or a Modification" in change_in(verdict).err


# --- errors --------------------------------------------------------------------------------------


def test_an_exception_is_a_retry_with_the_stack_kept():
    verdict = policy().retry_or_move(task(attempt=1), raised_by(int, "odd"))
    change = change_in(verdict)
    assert (verdict.kind, change.attempt, change.queue) == ("retried", 2, None)
    assert change.err.startswith("ValueError: invalid literal")
    assert "test_worker_retry_policy.py" in change.err


def test_pauses_double_and_have_a_bound():
    for attempt, longest_ms in ((0, 1_000), (1, 2_000), (4, 16_000), (6, 60_000), (60, 60_000)):
        verdict = policy(attempts=0).retry_or_move(task(attempt=attempt), ValueError())
        delay_ms = change_in(verdict).delay_ms
        assert longest_ms / 2 <= delay_ms <= longest_ms


def test_a_retry_may_say_its_own_pause():
    verdict = policy().retry_or_move(task(), RetryError("later", delay="7ms", then_stop=True))
    change = change_in(verdict)
    assert (change.delay_ms, change.err, change.attempt) == (7, "later", 1)
    assert verdict.then_stop


@pytest.mark.parametrize("error", [ValueError("odd"), RetryError("odd", delay="9ms")])
def test_the_last_attempt_moves_the_task_ready_at_once(error):
    verdict = policy().retry_or_move(task(attempt=2), error)
    change = change_in(verdict)
    assert (verdict.kind, change.queue, change.delay_ms, change.attempt) == ("moved", "q/err", 0, 3)


def test_a_move_goes_where_it_says():
    change = change_in(policy().retry_or_move(task(), Reject("odd", queue="attic")))
    assert (change.queue, change.err, change.attempt, change.delay_ms) == ("attic", "odd", 1, 0)
    assert policy().retry_or_move(task(), Reject(then_stop=True)).then_stop


def test_a_failure_that_is_not_tried_again_counts_as_one():
    only_network = policy(retry_on=(ConnectionError,))
    for verdict in (
        only_network.after_raise(task(attempt=1), ValueError("odd")),
        policy().after_result(task(attempt=1), "a text"),
    ):
        change = change_in(verdict)
        assert (verdict.kind, change.queue, change.attempt) == ("moved", "q/err", 2)


def test_error_queues_can_be_mapped():
    assert error_queue_of({"q": "trouble"})("q") == "trouble"
    assert error_queue_of({"q": "trouble"})("other") == "other/err"
    assert error_queue_of(lambda queue: f"/errors{queue}")("/q") == "/errors/q"


def test_a_function_that_names_no_error_queue_leaves_the_usual_one():
    verdict = policy(error_queue=error_queue_of({"p": "p/trouble"}.get)).retry_or_move(
        task(), Reject()
    )
    assert change_in(verdict).queue == "q/err"


def test_a_pause_may_be_computed():
    verdict = policy().retry_or_move(task(), RetryError("later", delay=1.5))
    assert change_in(verdict).delay_ms == 1_500
    assert change_in(verdict).err == "later"


def test_a_release_counts_no_attempt():
    change = change_in(release(task()))
    assert (change.delay_ms, change.attempt, change.err) == (0, None, None)


# --- tasks that end their workers ----------------------------------------------------------------


def test_a_task_that_was_claimed_often_and_lost_seldom_is_worked_on():
    assert policy().before_work(task(claims=1_000, expired_leases=4)) is None


def test_a_task_whose_leases_run_out_one_after_another_is_moved():
    verdict = policy().before_work(task(claims=6, expired_leases=5, err="last words"))
    change = change_in(verdict)
    assert (verdict.kind, change.queue) == ("moved", "q/err")
    assert change.err.startswith("5 leases in a row ran out")
    assert change.err.endswith("last error: last words")


def test_expired_leases_can_be_without_limit():
    assert policy(claims_max=0).before_work(task(expired_leases=1_000)) is None


# --- texts ---------------------------------------------------------------------------------------


def test_a_long_text_keeps_its_beginning_and_its_end():
    text = format_error(RetryError("ä" * ERR_BYTES_MAX + "the end"))
    assert len(text.encode()) <= ERR_BYTES_MAX
    assert text.startswith("ää")
    assert text.endswith("ää" + "the end")


def test_what_is_no_unicode_can_be_kept():
    assert format_error(RetryError("a\ud800b")) == "a?b"


def test_an_order_without_words_is_explained_by_its_cause():
    error = RetryError()
    error.__cause__ = raised_by({}.__getitem__, "inner")
    assert "KeyError: 'inner'" in format_error(error)


def test_an_error_without_a_stack_is_written_once():
    assert format_error(ValueError("odd")) == "ValueError: odd"


def test_limits_that_are_no_numbers_are_refused_before_a_task_fails():
    with pytest.raises(TypeError, match="attempts and claims_max are numbers"):
        policy(attempts="5")


def test_one_name_for_the_error_queues_of_all_queues_is_refused():
    with pytest.raises(TypeError, match="error_queue= must be a dict from queues"):
        error_queue_of("/trouble")
