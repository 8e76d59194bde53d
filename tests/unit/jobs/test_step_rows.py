"""How the calls of a run are matched to the stored steps."""

from raftq.jobs.workflows.history import Step, StepRows


def test_a_cancelled_sequential_step_does_not_free_the_number_of_a_concurrent_one() -> None:
    rows = StepRows(())
    assert rows.assign_number("pay()") == 0
    rows.record_cancellation(Step(call="pay()"), is_concurrent=False, was_cancelled_before=False)
    assert rows.assign_number("pay()") == 1
