"""A commit names the current version of its own task, and leaves the handler's other operations as they are."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from raftq import Delete, Modification, Snooze, Target, Task
from raftq.model.tasks import Change
from raftq.worker.calls.handlers import Contents
from raftq.worker.exceptions import IncompatibleCode
from raftq.worker.outcomes.completions import (
    DONE,
    Completion,
    done_with,
    postpone,
    release_cancelled,
    with_versions,
)

TASK = Task(id="own", version=1, queue="q", at=9, claims=1)
OTHERS = Modification(changes=[Change(id="a", version=3)], deletes=[Target("b", 4)])


def completion(**parts):
    return Completion(kind="done", modification=Modification(**parts))


@pytest.mark.parametrize(
    ("given", "log", "expected"),
    [
        (DONE, "", Target("own", 7)),
        (DONE, "line", Delete("own", 7, log="line")),
        (done_with(5), "", Delete("own", 7, result=5)),
        (
            completion(deletes=[Delete("own", 1, result=5)]),
            "line",
            Modification(changes=[], deletes=[Delete("own", 7, result=5, log="line")], depends=[]),
        ),
        (
            completion(changes=OTHERS.changes, deletes=OTHERS.deletes),
            "line",
            replace(OTHERS, deletes=[*OTHERS.deletes, Delete("own", 7, log="line")], depends=[]),
        ),
    ],
)
def test_for_version_deletes_own_task_with_its_result_and_log(given, log, expected):
    assert given.for_version(7, "own", log=log) == expected


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, {"value": "unwritten", "job_header": {"unwritten": 1}, "delay_ms": 0}),
        ({"value": "final", "job_header": {"final": 1}, "delay_ms": 5}, {}),
    ],
)
def test_for_version_adds_only_what_own_change_does_not_set(fields, expected):
    given = completion(changes=[Change(id="own", version=1, **fields)])
    operations = given.for_version(7, "own", Contents("unwritten", {"unwritten": 1}), "line")
    assert operations.changes == [Change(id="own", version=7, log="line", **fields, **expected)]


@pytest.mark.parametrize(
    ("fields", "arguments", "changed"),
    [
        ({}, {}, {}),
        ({"version": 1}, {}, {"version": 7}),
        ({"delay_ms": None}, {}, {"delay_ms": 0}),
        ({}, {"log": "line"}, {"log": "line"}),
        ({}, {"unwritten": Contents("new", None)}, {"value": "new"}),
    ],
)
def test_for_version_copies_only_a_change_that_needs_an_update(fields, arguments, changed):
    change = replace(Change(id="own", version=7, delay_ms=5), **fields)
    (committed,) = completion(changes=[change]).for_version(7, "own", **arguments).changes
    assert (committed, committed is change) == (replace(change, **changed), not changed)


def test_for_version_deletes_own_task_beside_a_change_of_another():
    given = completion(changes=[Change(id="other", version=7, delay_ms=5)])
    assert given.for_version(7, "own").deletes == [Target("own", 7)]


def test_with_versions_updates_only_the_given_tasks():
    assert with_versions(OTHERS, {"own": 7}) == OTHERS
    assert with_versions(Target("own", 1), {"own": 7}).deletes == [Target("own", 7)]


def test_release_cancelled_releases_task_at_once():
    assert release_cancelled(TASK).modification.changes == [TASK.change(delay=0)]


@pytest.mark.parametrize(
    ("snooze", "kind", "is_stopping", "scope"),
    [
        (Snooze(0), "job", False, "job"),
        (Snooze(0), "job", True, ""),
        (Snooze(0), "workflow", False, ""),
        (Snooze(5), "job", False, ""),
        (Snooze(5, scope="group"), "job", False, "group"),
    ],
)
def test_postpone_asks_node_to_snooze(snooze, kind, is_stopping, scope):
    task = Task(id="own", version=1, queue="q", at=9, claims=1, kind=kind)
    (change,) = postpone(task, snooze, [], is_stopping=is_stopping).modification.changes
    assert (change.snooze or "") == scope


@pytest.mark.parametrize("claims", [1, 2])
def test_postpone_resets_only_the_first_claim_of_incompatible_code(claims):
    task = Task(id="own", version=1, queue="q", at=9, claims=claims)
    snooze = IncompatibleCode("too old", 5, {"kept": 1})
    (change,) = postpone(task, snooze, [], is_stopping=False).modification.changes
    assert (change.err, change.reason_code, change.job_header) == (
        "too old",
        "incompatible",
        {"kept": 1},
    )
    assert change.reset_claims == (claims == 1)


def test_postpone_commits_the_kept_output():
    emits = [Mock()]
    assert postpone(TASK, Snooze(5), emits, is_stopping=False).modification.emits == emits
