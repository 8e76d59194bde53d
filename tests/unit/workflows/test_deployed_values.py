"""A deploy does not change a stored value: it arrives as it was or migrated, or else the workflow waits."""

import pytest
from tests.unit.workflows.deploy_cases import CASES, Declined, Paid, Refused, Waits, release

import raftq


@pytest.fixture
def deploy(app, log, monkeypatch):
    """Register a workflow whose step returns a case's value. The log gets that, and then each replay's copy."""

    def deploy(name, *, is_new):
        monkeypatch.setattr(release, "is_new", is_new)
        hint, make, expected = CASES[name]()

        def load() -> hint:
            log.append(make())
            return log[-1]

        async def stay(flow) -> None:
            value = await flow.step(load)
            while await flow.receive("show"):
                log.append(value)

        app.functions.pop("/shop/stay", None)
        return app.workflow(stay), expected

    return deploy


@pytest.mark.filterwarnings("ignore::pydantic.PydanticDeprecatedSince20")
@pytest.mark.parametrize("name", CASES)
@pytest.mark.slow
def test_replay_after_deploy_gets_stored_value_or_waits(jobs, log, deploy, name):
    workflow, expected = deploy(name, is_new=False)
    handle = workflow.enqueue()
    jobs.advance()
    if isinstance(expected, Refused):
        assert handle.status().state == "failed"
        assert expected.reason in handle.status().error
        return
    _, expected = deploy(name, is_new=True)
    for _ in range(2):
        handle.send("show", True)
        jobs.advance()
    original, *replayed = log
    assert handle.status().state != "failed"
    if isinstance(expected, Waits):
        assert replayed == []
        assert expected.reason in handle.status().error
    else:
        assert expected(replayed[-1], original), replayed[-1]
        assert sorted(repr(replayed[0])) == sorted(
            repr(replayed[-1])
        )  # a set may have another order


def test_waiting_workflow_continues_after_rollback(jobs, log, deploy):
    handle = deploy("union_is_reordered", is_new=False)[0].enqueue()
    jobs.advance()
    deploy("union_is_reordered", is_new=True)
    handle.send("show", True)
    jobs.advance()
    deploy("union_is_reordered", is_new=False)
    jobs.advance("10m")
    assert [type(it).__name__ for it in log] == ["Paid", "Paid"]


def test_job_waits_for_code_with_its_union_member(app, jobs, log):
    def deploy(hint):
        def book(outcome: hint) -> None:
            log.append(type(outcome))

        app.functions.pop("/shop/book", None)
        return app.job(book)

    deploy(Paid | Declined).enqueue(Declined(id="p", reason="r"))
    deploy(Paid)
    jobs.advance()
    assert log == []
    deploy(Paid | Declined)
    jobs.advance("10m")
    assert log == [Declined]


@pytest.mark.parametrize("signal", ["outcome", raftq.Signal("outcome", Paid | Declined)])
def test_receive_reads_no_union_member_as_another(app, jobs, log, signal):
    stricter = type("Declined", (Declined,), {"__annotations__": {"code": int}})

    @app.workflow
    async def stay(flow) -> None:
        log.append(await flow.receive(raftq.Signal("outcome", Paid | stricter)))

    handle = stay.enqueue()
    handle.send(signal, Declined(id="1", reason="r"))
    handle.send(signal, Paid(id="2"))
    jobs.advance()
    assert log == [Paid(id="2")]
