"""Format the output of ``raftq failures --why``.

It shows an error, what the failed tasks have in common, and the command that requeues them.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from raftq.cli.times import local_clock
from raftq.safe_text.command_line import command_line, quoted
from raftq.wire.durations import format_duration

if TYPE_CHECKING:
    from raftq.wire.diagnosis import FailureReply, SharedTrait


def failure_details(
    explanation: "FailureReply", now_ms: int, group: str | None
) -> Iterator[tuple[str, list[str]]]:
    """Yield the labels and lines that explain an error. ``now_ms`` is the cluster's time."""
    failure = explanation.failure
    yield "error", [failure.error]
    yield "queue", [failure.origin]
    yield "tasks", [f"{failure.tasks} in {failure.queue}"]
    for name, at in (("first", failure.first), ("last", failure.last)):
        if at:
            yield name, [f"{local_clock(at)}, {format_duration(now_ms - at)} ago"]
    compared = f"the values of {explanation.sampled} of them were compared with {explanation.others} that did not fail"
    yield "shared", [*map(_describe_trait, explanation.shared), compared]
    selector = f"--error {quoted(failure.error)}"
    selector += f" --group {quoted(group)}" if group else ""
    yield "again", [command_line("raftq requeue", failure.queue, options=selector)]


def _describe_trait(trait: "SharedTrait") -> str:
    subject = (
        f"{trait.name} = {trait.value}" if trait.kind == "value" else f"{trait.kind} {trait.value}"
    )
    # Such as "group acme: 18 of 20, and 3 of 50 others": 18 of 20 failed tasks have it, and 3 of 50 that did not fail.
    others = f", and {trait.others} of {trait.others_of} others" if trait.others_of else ""
    return f"{subject}: {trait.tasks} of {trait.of}{others}"
