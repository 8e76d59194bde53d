"""Find out why a workflow has failed, and whether a requeue can continue it. No I/O."""

import asyncio
from collections.abc import Iterator
from itertools import chain
from typing import Any, NamedTuple

from raftq.wire.journal import entries as wire
from raftq.worker.outcomes.error_text import headline
from raftq.workflows.cancellation import Cancellation
from raftq.workflows.commands import Command, Commands


class Failure(NamedTuple):
    """Why a workflow has failed, and whether a requeue or only a fork can continue it."""

    redo: wire.Redo  # the journal's final event, with the work to retry after a requeue
    source: str  # the name of the step or child that raised the workflow's error, or ""
    child: str  # the id of the child that caused the workflow's error, or ""
    # Whether only a fork can continue the workflow, because a requeue would have no step to retry.
    needs_fork: bool
    has_undo_failed: bool
    has_final_child: bool  # a child workflow has failed, and cannot be resumed


class Failures:
    """What has failed in one workflow, and when. Times are values of the loop's ``event_count``."""

    def __init__(self, commands: Commands, cancellation: Cancellation) -> None:
        self.body_error: BaseException | None = None  # the body's own error, not that of an undo
        self.was_dead_lettered = (
            False  # whether the last ``Redo`` event followed a failure of this same workflow
        )
        self._commands = commands
        self._cancellation = cancellation
        self._failures: list[tuple[int, Command]] = []  # failed commands, with the time of failure
        self._raised: list[tuple[BaseException, Command]] = []
        self._last_timer: Command | None = None  # the timer that has fired last
        self._timeouts: list[tuple[asyncio.Task[Any], Command]] = []  # expired asyncio timeouts

    def add(self, command: Command) -> None:
        """Record that a step or child has failed or was stopped."""
        self._failures.append((command.cancelled_at or self._commands.loop.event_count, command))

    def note_fired(self, timer: Command) -> None:
        self._last_timer = timer
        if timer.task is not None:
            self._timeouts.append((timer.task, timer))

    def blame(self, command: Command, error: Exception) -> Exception:
        """Record that a command is the cause of an error, and return the error."""
        self._raised.append((error, command))
        return error

    def unread(self) -> list[tuple[Command, BaseException]]:
        """Return the failed steps and children whose errors the body has not asked for, with those errors."""
        return [(command, error) for error, command in self._raised if not command.is_read]

    def is_final(self, command: Command) -> bool:
        """Return whether a command has failed, and the workflow function has begun other work since.

        A requeue does not retry such a command.
        """
        return any(
            failed is command and at <= self._commands.last_asked_at
            for at, failed in self._failures
        )

    def failed_children(self) -> set[str]:
        """Return the ids of the failed children, including those that a requeue is about to start again."""
        return {
            command.row.child
            for command in chain(self._commands.pending, (command for _, command in self._failures))
        }

    def explain(
        self, error: BaseException, main: asyncio.Task[None] | None, *, has_undos: bool
    ) -> Failure:
        """Describe the workflow's failure with ``error``, and decide whether a requeue can continue the workflow.

        The main rules are:

        - A requeue retries a failed step or child only if the workflow function has begun no other work since.
        - If the workflow function itself has raised the error, a requeue with fixed code may succeed. But once steps
          have been undone, only a fork can continue the workflow.

        ``main`` is the asyncio task of the workflow function. ``has_undos`` says whether undos are left to run.
        """
        failed = [
            command for seen_at, command in self._failures if seen_at > self._commands.last_asked_at
        ]
        # A requeue retries the commands in ``failed``. ``final`` lists those that must not be retried. A child workflow
        # that cannot be resumed is one of them, because starting it again would repeat its finished steps.
        inserted = [command for command in failed if command.row.child or command.resumes]
        final = [child for child in inserted if child.kind == "workflow" and not child.can_resume]
        # A step whose undo has run must not be repeated either. Its retry would have the same idempotency key, and so
        # would get the old result, which was undone.
        final += [command for command in failed if command.was_undone]
        # Any command in ``final`` makes ``needs_fork`` true below, which rules out a requeue. But only a requeue can
        # retry a failed undo. So if an undo has failed, empty ``final`` to allow the requeue. First remove its commands
        # from ``failed``, so that the requeue does not retry them.
        if undo := next((command for command in failed if command.row.undoes), None):
            failed = [command for command in failed if command not in final]
            final = []
        cause = undo or self._cause_of(error, main) or next(iter(final), None)
        if self._cancellation.overflow is not None and not (cause is not None and cause.row.undoes):
            needs_fork = True
        elif cause is not None:
            # If the failed step began before the workflow was cancelled, only a fork can retry it. After a requeue, the
            # replay would cancel the step again.
            is_cancelled = (
                cause.number <= self._cancellation.commands_before and not cause.row.undoes
            )
            needs_fork = bool(final) or cause not in failed or is_cancelled
        else:
            last = self._commands.last_recorded
            needs_fork = last is not None and bool(last.row.undoes)
        # If both the workflow function and an undo have failed, report the step that made the function fail. A fork
        # then runs that step again.
        if undo is not None and self.body_error is not None:
            cause = self._cause_of(self.body_error, main) or undo
        redo = wire.Redo(
            [] if needs_fork else [command.number for command in failed],
            headline(error)[:300],
            failed=0 if cause is None else cause.number,
        )
        source = next((command.row.name for raised, command in self._raised if raised is error), "")
        child = origin.row.child if (origin := self._cause_of(error, main)) else ""
        has_final_child = any(command.kind == "workflow" for command in final)
        return Failure(redo, source, child, needs_fork, has_undos, has_final_child)

    def _cause_of(self, error: BaseException, main: asyncio.Task[None] | None) -> Command | None:
        """Return the step or child that has raised ``error`` or one of its causes. For a timeout, return its timer."""
        for cause in _with_causes(error):
            for raised, command in self._raised:
                if raised is cause:
                    return command
            if isinstance(cause, TimeoutError):
                return self._timeout_behind(cause, main) or self._last_timer
        return None

    def _timeout_behind(
        self, error: TimeoutError, main: asyncio.Task[None] | None
    ) -> Command | None:
        """Return the timer of the ``asyncio.timeout`` or ``wait_for`` that has raised ``error``, or None.

        This need not be the timer that expired last, because more timeouts can expire during the cleanup after the
        error. So take the latest expired timer that meets both conditions:

        - It was not set during that cleanup.
        - It was set by the main asyncio task, or by a task that has ended with ``error``.
        """
        expiry = error.__context__
        if not isinstance(expiry, asyncio.CancelledError):
            return None
        for task, timer in self._timeouts[::-1]:
            is_cleanup = _is_caused_by(timer.handling, expiry)
            if not is_cleanup and (task is main or _has_raised(task, error)):
                return timer
        return None


def _has_raised(task: asyncio.Task[Any], error: BaseException) -> bool:
    return task.done() and not task.cancelled() and _is_caused_by(task.exception(), error)


def _is_caused_by(error: BaseException | None, cause: BaseException) -> bool:
    return error is not None and any(other is cause for other in _with_causes(error))


def _with_causes(error: BaseException) -> Iterator[BaseException]:
    """Yield an error and, recursively, its ``__cause__``, its ``__context__`` and the members of exception groups."""
    errors = [error]
    for each in errors:
        yield each
        members = each.exceptions if isinstance(each, BaseExceptionGroup) else ()
        for other in (*members, each.__cause__, each.__context__):
            if other is not None and all(other is not known for known in errors):
                errors.append(other)
