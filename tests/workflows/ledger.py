"""Services that deduplicate by idempotency key, and notice each effect that an operator's action repeats or skips.

An effect happens when its key is first seen, even if the step then fails or is cancelled. The result of a step is the
number of its effect, a *receipt*, which its undo gets.
"""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Sequence
from copy import deepcopy
from itertools import count
from random import Random
from typing import Any

import raftq
from raftq.wire.journal.entries import TimelineStep
from raftq.workflows import WorkflowReport
from tests.workflows.programs import DeclinedError, Interpreter, Node, Program, World


class Ledger(World):
    """The world of a workflow and all its successors. A step cannot fail a test, so it adds to ``violations``."""

    def __init__(self, program: Program) -> None:
        super().__init__(program)
        self.program = program
        self.violations: list[str] = []
        self.outages: set[int] = set()  # the labels of the work that fails now; an undo has -label
        self.keys = defaultdict[int, list[str]](list)  # by label
        self.receipts: dict[tuple[int, str], int] = {}  # by label and key
        self.undo_keys = defaultdict[int, set[str]](set)  # by receipt
        self.refunds = Counter[int]()  # by receipt
        # An undo that has ended before a restore may still be recorded after it.
        self._ever_refunded: set[int] = set()
        self._nodes = list(program.root.walk())
        self._next_receipts = count(1)
        self._restores = 0
        self._unchecked: set[int] = set()  # labels whose work may run under any keys
        self._may_repeat: set[int] = set()
        self._must_repeat: set[int] = set()
        # The labels that run again with each command of the workflow: more than one for a child.
        self._labels = {node.label: [node.label] for node in program.root.walk()}
        for child in [node for node in program.root.walk() if node.kind == "child"]:
            self._labels[child.parts[0].label] = [node.label for node in child.walk()]

    def interpreter(self, flow: Any) -> Interpreter:
        return Accountant(flow, self)

    def choose_outages(self, random: Random, rate: float) -> None:
        """Let this share of the steps, jobs and undos fail from now on."""
        labels = sorted(sign * node.label for node in self._nodes for sign in (1, -1))
        self.outages = {label for label in labels if random.random() < rate}

    def check_undos(self, report: WorkflowReport) -> None:
        """Check that a workflow which has ended without success has undone its steps."""
        undoable = {str(node.label) for node in self._nodes if node.kind == "undoable"}
        receipts = {it.result for it in report.steps if it.name in undoable and it.state == "done"}
        is_undone = report.state == "finished" or receipts <= self._ever_refunded
        assert is_undone, f"a step was not undone: {report}"

    def check_compensated(self, repeated: Sequence[TimelineStep]) -> None:
        """Check that each success among the steps that a default fork repeats was refunded."""
        for step in repeated:
            if step.state == "done" and step.kind != "timer" and not step.undoes:
                is_refunded = step.kind == "step" and step.result in self._ever_refunded
                assert is_refunded, f"a default fork repeats a success: {step}"

    def backup(self) -> Any:
        """Return a copy of the effects so far, for :meth:`restore`."""
        return deepcopy((self.keys, self.undo_keys, self.refunds, self._may_repeat))

    def restore(self, backup: Any) -> None:
        """Forget the effects since a backup of the cluster, which no longer knows them either.

        Concurrent steps may get other keys now, because they can begin in another order. A worker that has not noticed
        the restore may still retry such a step under its old key.
        """
        later, self._restores = self.keys, self._restores + 1
        self.keys, self.undo_keys, self.refunds, self._may_repeat = deepcopy(backup)
        retried = [node.label for node in self._nodes if node.kind in ("flaky", "snoozing")]
        self._unchecked |= {it for it in retried if later[it] != self.keys[it]}

    def note_fork(self, steps: Sequence[TimelineStep], step: int) -> None:
        """Allow a new key for the work that a fork at ``step`` asks for again: all but that of the steps before it."""
        self.note_requeue(steps)
        earlier, later = self._labels_of(steps[: step - 1]), self._labels_of(steps[step - 1 :])
        self._may_repeat |= self._labels.keys() - (earlier - later)
        self._must_repeat = (self._must_repeat | later) - earlier

    def note_requeue(self, steps: Sequence[TimelineStep]) -> None:
        """Allow a new job for one that has not succeeded.

        A worker without its lease may have done the old job's work nevertheless.
        """
        jobs = [step for step in steps if step.kind == "job"]
        done = self._labels_of([job for job in jobs if job.state == "done"])
        self._may_repeat |= self._labels_of(jobs) - done

    def note_deletion(self, label: int) -> None:
        """Allow a new child in the place of a deleted one, whose worker may also finish it without noticing."""
        self._unchecked.update(self._labels[label])

    def _labels_of(self, steps: Sequence[TimelineStep]) -> set[int]:
        named = {int(step.name) for step in steps if step.name.isdecimal()}
        children = [step.arguments["label"] for step in steps if step.child]
        return named.union(*[self._labels[label] for label in children])

    def _note_effect(self, label: int, key: str) -> int:
        is_new, keys = key not in self.keys[label], self.keys[label]
        if is_new and keys and label not in self._may_repeat | self._unchecked:
            self.violations.append(f"{label} is repeated under a new key, although nobody asked")
        if not is_new and label in self._must_repeat:
            self.violations.append(f"{label} was asked for again, but has an old key")
        if is_new:
            keys.append(key)
            self._may_repeat.discard(label)
        self._must_repeat.discard(label)
        if is_new:
            self.receipts[label, key] = next(self._next_receipts)
        return self.receipts[label, key]

    async def _work(self, node: Node, attempt: int = 0) -> None:
        await asyncio.sleep(node.seconds)
        if node.kind in ("flaky", "snoozing") and not attempt:
            raise raftq.RetryError("again", delay=node.seconds)
        if node.label in self.outages:
            raise DeclinedError(node.label)

    async def call(self, node: Node, attempt: int) -> int:
        """Run a job. It has no key that outlasts a retry, so only its success is an effect."""
        restores = self._restores
        await self._work(node, attempt)
        if restores != self._restores:  # its task may be lost, or may run again
            return 0
        return self._note_effect(node.label, raftq.current_job().id)

    async def step(self, node: Node, relied_on: Sequence[int]) -> int:
        """Run a step, whose body believes that the receipts ``relied_on`` are valid."""
        if any(receipt in self.undo_keys for receipt in relied_on):
            self.violations.append(f"{node.label} ships after a refund")
        receipt = self._note_effect(node.label, raftq.current_step().key)
        if receipt in self.undo_keys:
            self.violations.append(f"{node.label} has the key of an effect that was refunded")
        await self._work(node, raftq.current_step().attempt)
        return receipt

    async def undo(self, node: Node, receipt: int) -> None:
        self.undo_keys[receipt].add(raftq.current_step().key)
        if len(self.undo_keys[receipt]) > 1:
            self.violations.append(f"{node.label} is compensated under two keys")
        await self._work(node._replace(label=-node.label))
        self.refunds[receipt] += 1
        self._ever_refunded.add(receipt)


class Accountant(Interpreter):
    """Names each step by its label, and knows which receipts the body relies on."""

    def __init__(self, flow: Any, ledger: Ledger) -> None:
        super().__init__(flow, ledger)
        self._ledger = ledger
        self._relied_on: list[int] = []
        self._compensations = 0  # that are running

    async def _step(self, node: Node) -> Any:
        async def run() -> int:
            return await self._ledger.step(node, () if self._compensations else self._relied_on)

        async def undo(receipt: int) -> None:
            await self._ledger.undo(node, receipt)

        is_undoable = node.kind == "undoable"
        flow = self._flow.options(name=str(node.label), undo=undo if is_undoable else None)
        receipt = await flow.step(run)
        self._relied_on += [receipt] if is_undoable else []
        return receipt

    _undoable = _step

    async def _compensate(self, _node: Node) -> None:
        self._compensations += 1
        try:
            await self._flow.compensate()
        finally:
            self._compensations -= 1
            self._relied_on.clear()
