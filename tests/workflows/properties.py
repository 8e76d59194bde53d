"""What must hold for each random program. Each function raises AssertionError, or returns how much it has checked."""

import json
import sys
from collections import Counter
from collections.abc import Iterable
from functools import lru_cache
from pathlib import Path
from random import Random

import msgspec

from raftq.jobs.definition import spec_of
from raftq.wire.journal.entries import Cancel, Failed, decode_entry
from raftq.wire.workflows import WorkflowReport
from raftq.workflows.machine import Identity, WorkflowMachine
from tests.workflows.programs import (
    UPDATE,
    Program,
    World,
    app_of,
    generate,
    signal_value,
    with_undos,
    with_updates,
)
from tests.workflows.releases import Deploys
from tests.workflows.rollbacks import ForkedRun, Incident
from tests.workflows.simulation import FAULTS, Fault, Run, run_plain


@lru_cache(1)
def program_of(seed: int) -> Program:
    """Return the program of a seed.

    Every third one is a saga that is cancelled while it runs, which is otherwise rare.
    """
    program = generate(seed)
    if seed % 3 != 1:
        return program
    signals = [messages for messages in program.messages if messages[1] != "cancel"]
    program = Program(with_undos(program.root), signals, program.hides_labels, seed % 4 > 1)
    journal = Run(program).journal
    at_ms = Random(seed).randrange(1, max(2, journal[-1].time - journal[0].time))
    return program._replace(messages=sorted([*signals, (at_ms / 1_000, "cancel")]))


def check_uninterrupted(seed: int) -> Counter[str]:
    """A workflow does what plain asyncio does, starts no attempt twice, and undoes its steps if it is cancelled."""
    program = program_of(seed)
    run = Run(program)
    state, result = run.outcome
    undos = _check_attempts_and_undos(program, run)
    if program.is_plain():
        assert result == run_plain(program), (result, run_plain(program))
    return Counter(
        {state: 1, "compared with asyncio": program.is_plain(), "undos": undos}
    ) + _check_signals(run)


def check_shutdowns(seed: int) -> Counter[str]:
    """After a graceful shutdown at any write, a workflow ends, starts no attempt twice, and undoes what it must."""
    program = program_of(seed)
    writes = Run(program).writes
    for position in range(1, writes + 1):
        _check_attempts_and_undos(program, run := Run(program, "drains", position))
        _check_signals(run)
    return Counter({"runs with a shutdown": writes})


def check_releases(seed: int) -> Counter[str]:
    """Under deploys and rollbacks, a workflow ends, starts no attempt twice, and undoes what it must."""
    deploys = Deploys(program_of(seed), seed)
    run = Run(deploys.program, deploys=deploys)
    counts = deploys.check(run)
    _check_attempts_and_undos(deploys.program, run)
    return counts


def check_rollbacks(seed: int) -> Counter[str]:
    """After a bad deploy and its rollback, a corrected release ends every workflow.

    So does the fork that is advised.
    """
    incident = Incident(program_of(seed), seed)
    run = Run(incident.program, deploys=incident)
    _check_attempts_and_undos(incident.program, run)
    counts, incident = incident.check(run), Incident(program_of(seed), seed)
    forked = ForkedRun(incident.program, deploys=incident)
    assert forked.outcome[0] == "finished", forked.reports
    incident.check(forked)
    return counts + Counter({"forks of a mismatch": forked.forks})


def _check_attempts_and_undos(program: Program, run: Run) -> int:
    """Return the number of undos."""
    state, _ = run.outcome
    assert state in ("finished", "cancelled"), run.reports
    assert max(run.world.starts.values(), default=1) == 1, run.world.starts
    _check_ended_report(run.reports[-1])
    is_requested = any(isinstance(it, Cancel) for entry in run.journal for it in entry.events)
    # A cleanup that fails replaces the cancellation with its own error, which the body catches.
    if is_requested and all(node.kind != "finally" for node in program.root.walk()):
        assert state == "cancelled", "a cancellation was acknowledged and lost"
    undos = {-label for label in run.world.successes if label < 0}
    assert undos <= run.world.successes.keys(), "a step was undone that has not succeeded"
    if state == "cancelled":
        in_children = {
            n.label for node in program.root.walk() if node.kind == "child" for n in node.walk()
        }
        undoable = {
            node.label for node in program.root.walk() if node.kind == "undoable"
        } - in_children
        assert {label for label, _ in run.world.began} & undoable <= undos, "a step was not undone"
    return len(undos)


def _check_ended_report(report: WorkflowReport) -> None:
    """No wait outlives its workflow, the timer of each is that of a receive, and a child runs within its step."""
    assert report.status.startswith(report.state), report.status
    assert all(wait.started <= wait.ended for wait in report.signal_waits), report.signal_waits
    timers = {step.number for step in report.steps if step.purpose == "signal"}
    assert {wait.timer for wait in report.signal_waits} - {0} <= timers, report.signal_waits
    for step in report.steps:
        if step.child and step.state == "done":
            assert step.started <= step.began <= step.ended, step


def _check_signals(run: Run) -> Counter[str]:
    """Its sender and the timeline are told exactly whether the body has received a signal, and what it has answered."""
    shown, counts = {it.id: (it.state, it.reply) for it in run.reports[0].signals}, Counter[str]()
    for number, (reply, was_received) in run.deliveries.items():
        value = signal_value(number)
        expected = "consumed" if value in run.world.received else "dropped", None
        if value in run.world.received and run.program.messages[number][1] == UPDATE.name:
            expected = run.world.answers.get(value, ("unanswered", None))
        assert shown.get(str(number), ("dropped", None)) == expected, (number, expected, shown)
        if reply.state not in ("unread", "pending"):
            assert (reply.state, reply.reply or None) == expected, (number, expected, reply)
        assert (reply.state not in ("unread", "dropped")) == was_received, (number, reply)
        counts[f"signals {reply.state}"] += 1
    return counts


def check_updates(seed: int) -> Counter[str]:
    """In a program with many updates, a fault changes no answer. Each kind of fault hits one random write."""
    program, random = generate(seed), Random(seed)
    messages = [(ms / 1_000, UPDATE.name) for ms in random.sample(range(1, 20_000), 6)]
    program = Program(
        with_updates(program.root), sorted(program.messages + messages), program.hides_labels
    )
    expected = Run(program)
    for fault in FAULTS:
        run = Run(program, fault, random.randint(1, expected.writes))
        assert run.world.answers == expected.world.answers, (fault, run.world.answers)
        _check_signals(run)
    return _check_signals(expected)


def check_faults(seed: int, faults: Iterable[Fault] = FAULTS) -> Counter[str]:
    """A fault at any write changes neither the outcome, nor its times, nor which work is done."""
    program, counts = program_of(seed), Counter[str]()
    expected = Run(program)
    for fault in faults:
        for position in range(1, expected.writes + 1):
            run, where = Run(program, fault, position), f"seed {seed}: {fault} write {position}"
            assert run.outcome == expected.outcome, (where, run.outcome, expected.outcome)
            assert run.world.began.keys() == expected.world.began.keys(), where
            max_starts = 1 if fault == "loses the response" else 2
            assert max(run.world.starts.values(), default=1) <= max_starts, where
            _check_signals(run)
            counts["runs with a fault"] += 1
    return counts


def check_requeue(seed: int) -> Counter[str]:
    """A requeue repeats no success, forgets no step, and does not continue after an undo."""
    run = Run(generate(seed)._replace(messages=[], limits_undos=seed % 2 == 0), requeues=True)
    before, after = run.reports[0], run.reports[-1]
    assert after.state in ("finished", "failed"), after
    assert after.waits is None or after.waits.problem is None, after.waits
    assert max(run.world.successes.values(), default=1) == 1, run.world.successes
    old, new = ([step for step in each.steps if step.kind != "timer"] for each in (before, after))
    assert new[: len(old)] == old
    if any(step.name.endswith(".undo") for step in old):
        assert new == old, "it has continued after an undo"
    return Counter([f"{before.state}, then {after.state}"])


def check_fork(seed: int) -> Counter[str]:
    """A fork at any step keeps the results of the steps before it, and runs to its end."""
    fork_at = Random(seed).random()
    program = generate(seed)._replace(messages=[], limits_undos=seed % 2 == 1)
    original, *forks = Run(program, fork_at=fork_at).reports
    for fork in forks:
        assert fork.state == "finished", fork
        kept = int(fork_at * len(original.steps))
        for old, new in zip(original.steps[:kept], fork.steps, strict=False):
            assert (new.name, new.started) == (old.name, old.started)
            assert old == new or not 0 < old.ended < original.steps[kept].started, (old, new)
            if old.state == "done" and old.kind != "timer":  # even if it has ended later
                assert (new.state, new.result) == (old.state, old.result), (old, new)
    return Counter(forks=len(forks))


def write_journals(path: Path, seeds: Iterable[int]) -> None:
    """Store the journals and outcomes of programs, one per line, for :func:`check_replay` on another Python."""
    with path.open("wb") as file:
        for seed in seeds:
            run = Run(generate(seed)._replace(hides_labels=False))
            for entry in run.journal:
                entry.worker = ""  # it has the name of the host
                for failed in [event for event in entry.events if isinstance(event, Failed)]:
                    failed.error.text = ""  # and this has paths
            case = [seed, sys.version.split()[0], run.outcome, run.journal]
            file.write(msgspec.json.encode(case) + b"\n")


def check_replay(path: Path) -> Counter[str]:
    """Each stored journal leads to its stored outcome."""
    counts = Counter[str]()
    for line in path.read_bytes().splitlines():
        seed, version, outcome, entries = json.loads(line)
        program = generate(seed)._replace(hides_labels=False)
        app_of(program, world := World(program))
        machine = WorkflowMachine(spec_of(world.workflow).body, Identity("", "", ""))
        try:
            machine.replay([decode_entry(json.dumps(entry)) for entry in entries])
            assert machine.is_over(), seed
            assert machine.outcome is not None
            state, fields = machine.outcome
            assert [state, fields and fields["value"]] == outcome, (seed, state, fields, outcome)
        finally:
            machine.close()
        counts[f"journals of Python {version}"] += 1
    return counts
