"""Turn the events and new commands of a workflow into journal entries, and store them with their children's tasks."""

import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import msgspec

from raftq.client.async_client import AsyncClient
from raftq.errors import DependencyError, PermissionDenied, RaftqError
from raftq.jobs.serialization.stored_errors import store_error
from raftq.model.task_logs import Append
from raftq.model.tasks import Change, Insert, Task
from raftq.wire.journal import entries as wire
from raftq.wire.journal.entries import MAX_ENTRY_COMMANDS
from raftq.wire.journal.forks import has_failed, resumed_journal
from raftq.worker.outages import through_outages
from raftq.workflows.commands import INSERTING_KINDS, Command
from raftq.workflows.execution import children
from raftq.workflows.journal import Draft, Journal, read_ended_child
from raftq.workflows.machine import WorkflowMachine

_log = logging.getLogger("raftq.worker")


class EntryWriter:
    """Writes the journal entries of one claim of a workflow.

    Args:
        client: the worker's client.
        task: the workflow's task.
        journal: that task's journal.
        machine: the workflow's state, after the replay.
        header_for: returns the job header to store together with an entry, if any.
        postponed_steps: returns the new steps to keep out of the journal for now.
    """

    def __init__(
        self,
        client: AsyncClient,
        task: Task,
        journal: Journal,
        machine: WorkflowMachine,
        header_for: Callable[[wire.JournalEntry], dict[str, Any] | None],
        postponed_steps: Callable[[], list[Command]],
    ) -> None:
        self.refusal = ""
        """Why the node has refused to insert new children. It is empty if the node has not."""
        self._client = client
        self._task = task
        self._journal = journal
        self._machine = machine
        self._header_for = header_for
        self._postponed_steps = postponed_steps
        # Only the first journal entry of a claim names the worker, so this is cleared after that entry.
        self._worker_name = client.claimant

    def has_more_to_store(self) -> bool:
        """Return whether the machine has commands or metadata for a further entry."""
        return self._has_unstored_metadata() or bool(
            not self.refusal and self._machine.recordable()
        )

    def _has_unstored_metadata(self) -> bool:
        machine = self._machine
        parts = machine.signals.replies, machine.decoded, machine.withheld
        return bool(machine.output) or any(part.unstored for part in parts)

    async def append(self, now_ms: int, fed: list[wire.Event], message_count: int) -> bool:
        """Append a journal entry with the events in ``fed``, and with the new steps, timers and children.

        Return whether there was anything to store.
        """
        max_children = MAX_ENTRY_COMMANDS
        self.refusal = ""
        # The children whose task keys are already in use by other tasks. Each child maps to a change that frees its
        # key, or to None if the key cannot be freed.
        conflicts: dict[Command, Change | None] = {}
        while True:
            commands = _limited(self._commands_to_record(fed), max_children)
            if not (fed or message_count or commands or self._has_unstored_metadata()):
                return False
            inserts = self._inserts_of(commands, conflicts)
            copies = await self._copy_journals(inserts)
            changes = [change for command in inserts if (change := conflicts.get(command))]
            entry = self._entry(now_ms, fed, commands, inserts)
            try:
                await self._journal.append(
                    Draft(
                        entry,
                        message_count,
                        [*inserts.values()],
                        changes,
                        copies,
                        self._header_for(entry),
                        self._machine.output.for_entry(),
                    )
                )
            except RaftqError as error:
                if not inserts:
                    raise
                # A child may carry the flag "arguments are already validated". That flag needs the permission
                # ``change`` on the child's queue. So if permission is denied, retry without the flag.
                if isinstance(error, PermissionDenied) and sum(
                    map(children.drop_validated, inserts)
                ):
                    continue
                is_permanent = children.is_permanent(error)
                if is_permanent and len(inserts) == 1 and not fed:
                    # The request has one child and no events, so that child has caused the refusal.
                    next(iter(inserts)).refusal = store_error(error)
                elif not await self._note_conflicts(inserts, error, conflicts):
                    # One refused child fails the whole request, including its step results. Retry with fewer children.
                    max_children = (len(inserts) + 2) // 4
                    if not (max_children or is_permanent):
                        self.refusal = f"a child cannot be enqueued: {error}"
            else:
                self._record(commands, entry)
                return True

    def _commands_to_record(self, fed: list[wire.Event]) -> list[Command]:
        commands = self._machine.recordable()
        postponed = set(self._postponed_steps())
        # ``decoded`` holds the values that type validators have returned. Steps and children may depend on these
        # values, so the journal must store the values first. If they do not all fit into this entry, record only
        # timers.
        if not self._machine.decoded.fit(fed):
            return [command for command in commands if command.kind == "timer"]
        return [command for command in commands if command not in postponed]

    async def _note_conflicts(
        self,
        inserts: dict[Command, Insert],
        error: RaftqError,
        conflicts: dict[Command, Change | None],
    ) -> bool:
        """Return whether any children were refused because their keys are in use. Record them in ``conflicts``.

        Each child is mapped to the change that frees its key, or to None if there is no such change.
        """
        with_used_key = _with_used_key(inserts, error)
        for command in with_used_key:
            conflicts[command] = (
                await children.key_takeover(self._client, inserts[command], self._machine)
                if command not in conflicts
                else None
            )
        return bool(with_used_key)

    async def _copy_journals(self, inserts: dict[Command, Insert]) -> list[Append]:
        """Return the ``Append`` operations that fill the journals of resumed child workflows.

        A failed child is resumed as a new child, which starts with a copy of the failed child's journal. If the failed
        child is no longer kept, the new child is removed from ``inserts``.
        """
        copies: list[Append] = []
        for command in [command for command in inserts if command.resumes]:
            client = self._client
            read = partial(read_ended_child, client, command.resumes, command.row.name)
            entries = await through_outages(client, read)
            if has_failed(entries) and (id_ := inserts[command].id):
                entries = resumed_journal(entries, command.resumes)
                copies += [
                    Append(id_, 0, position, entry) for position, entry in enumerate(entries)
                ]
            else:
                del inserts[command]
        return copies

    def defer(self, now_ms: int, fed: list[wire.Event], message_count: int) -> None:
        """Build this claim's last journal entry, and hold it in memory until the task is released or ended."""
        commands = self._machine.recordable()
        self.refusal = ""
        inserts = self._inserts_of(commands, {})
        entry = self._entry(now_ms, fed, commands, inserts)
        childless = self._entry(now_ms, fed, _limited(commands, 0), {}) if inserts else entry
        chunks = self._machine.output.for_entry()
        draft = Draft(entry, message_count, [*inserts.values()], chunks=chunks)
        self._journal.defer(
            draft,
            fallback=Draft(
                childless, message_count, job_header=self._header_for(entry), chunks=chunks
            ),
        )
        self._record(commands, entry)

    def _inserts_of(
        self, commands: Sequence[Command], conflicts: dict[Command, Change | None]
    ) -> dict[Command, Insert]:
        return {
            command: children.insert_of(
                command,
                number,
                self._task,
                self._journal,
                is_cancel_requested=self._machine.cancellation.is_requested,
            )
            for number, command in enumerate(commands, self._machine.commands.count + 1)
            if command.kind in INSERTING_KINDS
            and conflicts.get(command, True)
            and children.add_cost(command)
        }

    def _entry(
        self,
        now_ms: int,
        events: list[wire.Event],
        commands: Sequence[Command],
        inserts: dict[Command, Insert],
    ) -> wire.JournalEntry:
        rows = [
            command.complete_row()
            if command.kind not in INSERTING_KINDS
            else msgspec.structs.replace(
                command.complete_row(),
                child=inserts[command].id if command in inserts else "",
                refusal=command.refusal,
            )
            for command in commands
        ]
        entry = wire.JournalEntry(now_ms, events, rows, worker=self._worker_name)
        entry.is_partial = len(commands) < len(self._machine.asked())
        return self._machine.with_metadata(entry)

    def _record(self, commands: Sequence[Command], entry: wire.JournalEntry) -> None:
        for number, reason in self._machine.signals.read.items():
            if reason:
                text = "task %s of %s has dropped the signal %s: %s"
                name = number.partition(" ")[2]
                _log.warning(text, self._task.id, self._task.queue, name, reason)
        for number, reason in self._machine.signals.postponed.new_reasons().items():
            text = "task %s of %s cannot read the signal %s, which waits for compatible code: %s"
            _log.warning(text, self._task.id, self._task.queue, number.partition(" ")[2], reason)
        self._worker_name = ""
        self._machine.record(commands, entry)


def _limited(commands: list[Command], max_children: int) -> list[Command]:
    """Return the commands that fit into one journal entry. At most ``max_children`` of them insert a task."""
    inserting = [command for command in commands if command.kind in INSERTING_KINDS]
    left_out = set(inserting[max_children:])
    return [command for command in commands if command not in left_out][:MAX_ENTRY_COMMANDS]


def _with_used_key(inserts: dict[Command, Insert], error: RaftqError) -> set[Command]:
    """Return the commands whose tasks were refused because their keys are in use."""
    failed = error.failed if isinstance(error, DependencyError) else []
    ids = {part.id for part in failed if part.reason == "exists"}
    return {command for command, insert in inserts.items() if insert.id in ids}
