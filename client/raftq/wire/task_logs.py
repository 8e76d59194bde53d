"""Documents for reading the logs of a task: its journal, its inbox and its stream.

The parts of a modification that write them are in :mod:`raftq.wire.documents`. A log lives as long as its task.
Positions count records from 0, and never repeat.
"""

from typing import Literal

from msgspec import UNSET, Raw, UnsetType

from raftq.wire.documents import Document, Id, Position, Reply, TopLevelReply, Version, WaitMs
from raftq.wire.open_sets import Open

EndState = Literal["finished", "failed", "cancelled"]
RecordType = Literal["entry", "signal", "cancel", "outcome", "output", "retry", "discard"]


class LogsRequest(Document):
    """The logs of a task, each from a position on. Without a position, you get no records of that log.

    With ``wait_ms``, the node responds when one of these logs does not end at its position, or the task has ended, is
    dead-lettered or is deleted, and otherwise after ``wait_ms``.

    A node that has the task at ``version`` responds without contacting the leader. Pass it after a claim: you get all
    records from before the claim, but may miss later ones.
    """

    id: Id
    journal: Position | UnsetType = UNSET
    inbox: Position | UnsetType = UNSET
    stream: Position | UnsetType = UNSET
    wait_ms: WaitMs = 0
    version: Version | UnsetType = UNSET


class LogRecord(Reply, omit_defaults=True):
    """One record of a log. ``at`` is the log time at which it was added.

    A journal has the type ``entry`` only. A stream has ``output``, ``retry`` and ``discard``, with
    the step as ``name``. An inbox has:

    - ``signal``: ``name``, ``id`` and ``value`` are those of the post. ``sender`` is its token's name, and then
      ``reason_code`` is ``token``, or else its claimant. ``text`` is the post's ``by``.
    - ``cancel``: ``sender`` has cancelled the workflow, with the reason ``text``.
    - ``outcome``: the child ``id`` has ended. ``reason_code`` is empty if it has succeeded, ``text`` is its error or
      reason, and ``value`` is the ``result`` of the change or delete that ended it. ``name`` is its
      ``parent_step``, if it has emitted.
    """

    type: Open[RecordType]
    at: int
    value: Raw | UnsetType = UNSET
    name: str = ""
    id: str = ""
    sender: str = ""
    reason_code: str = ""
    text: str = ""


class LogPage(Reply):
    """A part of a log, which holds the positions from ``start`` to ``end`` (exclusive).

    ``position`` is that of the first of ``records``: the one that you asked for, limited to this range. A page is
    limited in bytes, but has at least one record if there is any. Continue at ``position + len(records)``.
    """

    start: int
    end: int
    position: int
    records: list[LogRecord]


class LogsReply(TopLevelReply, kw_only=True):
    """All logs at one log index, and the ``status`` that a change has last stored, unless the task has ended.

    ``ended_as`` is the state of a task that has ended or is dead-lettered.
    """

    journal: LogPage
    inbox: LogPage
    stream: LogPage
    status: Raw | UnsetType = UNSET
    ended_as: Open[EndState] | UnsetType = UNSET
