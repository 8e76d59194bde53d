"""Replay journals that have taken the new path of a patch without recording it. Pure.

A release that makes an unsafe change without ``flow.patched`` writes such journals. The corrected release has the call,
and must continue them beside those from before. So a patch that a journal lacks is False, unless the journal matches
only if it is True.

Nothing is stored about that. The attempts have a fixed order, and one that has failed also fails on any longer journal.
So each replay finds the same patches.
"""

import operator
from collections.abc import Callable, Sequence
from typing import Final

from raftq.wire.journal.entries import JournalEntry
from raftq.workflows.compatibility import CodeChanged
from raftq.workflows.machine import WorkflowMachine

MAX_ATTEMPTS: Final = 32  # enough for all combinations of five patches


def replayed(
    machine: WorkflowMachine,
    entries: Sequence[JournalEntry],
    call: Callable[..., object] = operator.call,
) -> WorkflowMachine:
    """Replay entries, and return ``machine``, or else close it and return one that has inferred patches.

    ``call(method, *args)`` runs each method that executes the body.

    Raises:
        CodeChanged: no attempt matches. The error is that of the first.
    """
    try:
        call(machine.replay, entries)
    except CodeChanged:
        attempts = [frozenset({name}) for name in reversed(machine.declined_patches)]
        for _, patches in zip(range(MAX_ATTEMPTS), attempts, strict=False):
            other = machine.blank(patches)
            try:
                call(other.replay, machine.entries)
            except CodeChanged:
                call(other.close)
                more = [patches | {name} for name in reversed(other.declined_patches)]
                attempts += [it for it in more if it not in attempts]
            else:
                call(machine.close)
                return other
        raise
    return machine
