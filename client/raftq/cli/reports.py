"""Print the result of subcommands that change tasks: the changed tasks, and one line that says how many there are."""

import sys
from typing import TYPE_CHECKING, Any

from raftq.cli.printing.columns import TASKS_WITHOUT_VALUES
from raftq.cli.printing.output import discard_output

if TYPE_CHECKING:
    from raftq.cli.invocation import Invocation


def report_rows(
    invocation: "Invocation", client: Any, tasks: list[Any], action: str, *, is_fenced: bool = False
) -> None:
    """Print the changed tasks and their count. ``action`` is a word such as "released".

    With ``is_fenced``, ``-o id`` prints ID@VERSION.

    If the reader of stdout has gone, the command continues, because its purpose is to change the tasks.
    """
    printer = invocation.printer
    layout = TASKS_WITHOUT_VALUES._replace(is_fenced=is_fenced)
    now_ms = client.time() if printer.is_table and tasks else 0
    try:
        printer.rows(layout, tasks, now_ms=now_ms, footer=False)
        sys.stdout.flush()  # or else the exit code would depend on the size of the buffer
    except BrokenPipeError:
        discard_output()
    report_count(invocation, len(tasks), action)


def report_count(invocation: "Invocation", count: int, action: str) -> None:
    """Report how many tasks an action, such as "deleted", has changed, or would have changed in a dry run."""
    invocation.say_done(f"{count} task{'' if count == 1 else 's'}", action)


def report_claimed(invocation: "Invocation", count: int) -> None:
    """Report the claimed tasks that a bulk action has skipped, if there are any."""
    from raftq.client.actions import skipped_claimed

    if count:
        invocation.say(skipped_claimed(count))
