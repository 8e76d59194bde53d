"""How the calls of a run are matched to the stored steps."""

from raftq.jobs.workflows.history import Step, StepRows


def test_record_cancellation_of_sequential_step_keeps_concurrent_number() -> None:
    rows = StepRows(())
    assert rows.assign_number("pay()") == 0
    rows.record_cancellation(Step(call="pay()"), is_concurrent=False, was_cancelled_before=False)
    assert rows.assign_number("pay()") == 1
