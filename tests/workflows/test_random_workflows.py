"""A sample of the random workflows of ``scripts/e2e workflows``."""

import logging
from collections import Counter
from pathlib import Path

import pytest

from raftq.wire.journal import forks
from raftq.workflows import compatibility, fork_point
from tests.support.mutation import mutate
from tests.workflows import (
    answers,
    batches,
    incidents,
    operators,
    postponements,
    properties,
    residency,
    streams,
    tenants,
    values,
)
from tests.workflows.simulation import FAULTS

pytestmark = [
    pytest.mark.slow,
    # A simulated crash can cancel a handler before it has begun.
    pytest.mark.filterwarnings("ignore:coroutine .*(register|handler_of).* was never awaited"),
]

JOURNALS = Path(__file__).parent.parent / "vectors" / "workflow_journals"


@pytest.fixture(autouse=True)
def _quiet(caplog):
    caplog.set_level(logging.CRITICAL, "raftq")


@pytest.mark.parametrize("seed", [*range(30), 100_875, 122_513, 701_244])
@pytest.mark.proof
def test_random_workflow_equals_plain_asyncio_and_undoes_its_steps(seed):
    properties.check_uninterrupted(seed)


def test_updates_of_random_workflows_keep_their_answers_under_faults():
    seen = {what for seed in range(8) for what in properties.check_updates(seed)}
    assert {f"signals {it}" for it in ("replied", "rejected", "dropped")} <= seen


def test_validating_models_of_random_workflows_stay_the_same():
    assert sum(values.check_values(seed)["parcels of two releases"] for seed in range(8))


def test_postponed_signals_of_random_workflows_replay_after_a_deploy():
    counts = sum(map(postponements.check_postponements, range(12)), Counter())
    assert counts.keys() == {"postponed signals consumed", "postponed signals dropped"}


def test_batch_children_of_random_workflows_fail_only_for_themselves():
    counts = sum(map(batches.check_batches, (4, 5)), Counter())
    assert all(counts[it] for it in ("results", "failures", "calls with several jobs"))


def test_cancel_of_group_stops_only_the_children_without_undo():
    counts = sum(map(tenants.check_tenants, (2, 10, 13, 19, 22, 35)), Counter())
    assert len(counts) == 4  # jobs and workflows, stopped and spared


def test_random_workflows_have_same_effects_in_memory_and_replayed():
    assert sum(residency.check_residency(seed)["replays saved by the cache"] for seed in range(12))


@pytest.mark.parametrize("seed", range(25, 45))
def test_requeue_of_random_workflow_repeats_no_success(seed):
    properties.check_requeue(seed)


@pytest.mark.parametrize("seed", [*range(10), 52])
def test_fork_of_random_workflow_keeps_earlier_results(seed):
    properties.check_fork(seed)


@pytest.mark.parametrize("seed", [*range(20), 204_083, 205_949, 701_566])
def test_operator_of_random_workflow_repeats_and_skips_no_effect(seed):
    operators.check_operator(seed)


@pytest.mark.parametrize("seed", range(30))
def test_releases_of_random_workflow_write_only_to_journals_that_they_understand(seed):
    properties.check_releases(seed)


@pytest.mark.parametrize("seed", [*range(10), 203_726])
def test_operator_of_random_workflow_repeats_and_skips_no_effect_during_deploys(seed):
    operators.check_operator_and_releases(seed)


@pytest.mark.parametrize("seed", [2, 4, 17])
def test_fork_of_random_workflow_keeps_its_answers(seed):
    answers.check_answers(seed)


def test_corrected_release_ends_random_workflows_after_a_bad_deploy():
    counts = sum(map(properties.check_rollbacks, range(5)), Counter())
    assert counts["journals of a bad deploy"]
    assert counts["forks of a mismatch"]


def test_map_that_begins_in_the_replay_of_a_partial_entry_keeps_its_concurrency():
    properties.check_rollbacks(2_002_294)


@pytest.mark.parametrize("seed", [*range(25), 37, 55, 203_861])
def test_incidents_of_random_workflows_repeat_skip_and_leave_nothing(seed):
    incidents.check_incidents(seed)


@pytest.mark.parametrize(
    ("seed", "fault"), [(17, FAULTS[0]), (38, FAULTS[1]), (39, FAULTS[2]), (1, FAULTS[3])]
)
def test_random_workflow_survives_fault_at_each_write(seed, fault):
    assert properties.check_faults(seed, [fault])


@pytest.mark.parametrize("seed", range(8))
def test_stream_of_random_workflow_keeps_one_attempt_of_each_step_under_faults(seed):
    streams.check_streams(seed)


@pytest.mark.parametrize("seed", [4, 17])
def test_random_workflow_survives_shutdown_at_each_write(seed):
    assert properties.check_shutdowns(seed)


@pytest.mark.parametrize("version", ["3.11", "3.13"])
def test_replay_of_journals_from_each_python_has_same_outcome(version):
    assert properties.check_replay(JOURNALS / f"{version}.jsonl")


# By the report that it causes: a function, the text to replace in it, the replacement, a check, and its first seed.
MUTANTS = {
    "old code has continued after a patch": (
        compatibility.difference,
        "name not in replayed.patches",
        "asks_for_more and name not in replayed.patches",
        properties.check_releases,
        10,
    ),
    "check_journal has accepted broken code": (
        compatibility.difference,
        " or recorded.outcome != replayed.outcome",
        "",
        properties.check_releases,
        40,
    ),
    "a default fork acts on another answer": (
        fork_point.ForkPoint._expect,
        "if not self._is_answered(number)",
        "if False",
        answers.check_answers,
        2,
    ),
    "a fork has applied a dropped update": (
        forks._stays_dropped,
        'standing == "ended"',
        "False",
        answers.check_answers,
        4,
    ),
    "a step was compensated twice": (
        forks._obstacles,
        "0 < row.undoes < step",
        "False",
        operators.check_operator,
        1,
    ),
}


@pytest.mark.parametrize("report", MUTANTS)
@pytest.mark.weekly
def test_generator_catches_mutant(monkeypatch, report):
    *mutation, check, seed = MUTANTS[report]
    mutate(monkeypatch, *mutation)
    with pytest.raises(AssertionError, match=report):
        check(seed)
