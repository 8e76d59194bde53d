"""Infer which ``flow.patched`` calls must return True, so that a journal can be replayed. Pure.

Suppose that one release changes a workflow but forgets ``flow.patched``, and the next release adds the call. Journals
of the faulty release took the new code path without recording the patch, and older journals took the old path. Both
must replay. So ``flow.patched`` first returns False for an unrecorded patch. If the journal then does not match the
code, the replay is repeated with True.

Inferred patches need not be stored, because each replay infers the same patches. Combinations of patches are tried in a
fixed order, and a combination that has failed once still fails when the journal has grown.
"""

import operator
from collections.abc import Callable, Sequence
from typing import Final

from raftq.wire.journal.entries import JournalEntry
from raftq.workflows.compatibility import CodeChanged
from raftq.workflows.machine import WorkflowMachine

# The maximum number of patch combinations to try in a replay. Each patch is either on or off, so this is enough for all
# 2**5 combinations of five patches.
MAX_ATTEMPTS: Final = 32


def replayed(
    machine: WorkflowMachine,
    entries: Sequence[JournalEntry],
    call: Callable[..., object] = operator.call,
) -> WorkflowMachine:
    """Replay entries on ``machine``, and return the machine to continue with.

    If the workflow's code does not match the entries, a ``flow.patched`` call may have wrongly returned False. So
    replay again on new machines, each with a different combination of patches turned on. If such a replay succeeds,
    close ``machine`` and return the new machine.

    Machine methods that execute the workflow function are invoked through ``call(method, *args)``.

    Raises:
        CodeChanged: no combination of patches matches. The error comes from the first replay, on ``machine``.
    """
    try:
        call(machine.replay, entries)
    except CodeChanged:
        attempts = [frozenset({name}) for name in reversed(machine.patches.declined())]
        for _, patches in zip(range(MAX_ATTEMPTS), attempts, strict=False):
            other = machine.blank(patches)
            try:
                call(other.replay, machine.entries)
            except CodeChanged:
                call(other.close)
                more = [patches | {name} for name in reversed(other.patches.declined())]
                attempts += [combination for combination in more if combination not in attempts]
            else:
                call(machine.close)
                return other
        raise
    return machine
