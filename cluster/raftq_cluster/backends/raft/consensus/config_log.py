"""Track the current member list and log format while entries are appended and truncated.

The last member list in the log is the current one, committed or not (Raft thesis 4.1). So all appends and truncations
must pass through this module, and ``reset`` must be called after a snapshot is installed. The module ``configuration``
decides which membership changes are allowed.
"""

from collections.abc import Callable
from typing import NamedTuple

from raftq_cluster.backends.raft.consensus.configuration import Configuration
from raftq_cluster.backends.raft.consensus.wrapper_api import Log
from raftq_cluster.backends.raft.log_entries import (
    CONFIG,
    FORMAT,
    FormatTooNewError,
    Member,
    decode_format,
    decode_members,
)
from raftq_cluster.core.rules import FIRST


class _FormatSwitch(NamedTuple):
    """The entries after ``log_index`` have the format ``number``."""

    log_index: int
    number: int


class ConfigLog:
    """Wraps a ``wrapper_api.Log`` and watches its ``CONFIG`` and ``FORMAT`` entries.

    The snapshot that precedes the log provides the initial member list (``base``) and format (``log_format``).

    ``on_change`` is called when ``member_lists`` may have changed. The log refuses entries that switch to a format
    above ``max_format``, the highest format that this node can read.
    """

    def __init__(
        self,
        log: Log,
        base: tuple[Member, ...],
        on_change: Callable[[], None],
        *,
        log_format: int = FIRST,
        max_format: int = FIRST,
    ) -> None:
        self._log = log
        self._on_change = on_change
        self._max_format = max_format
        self.log_format = log_format
        """The format in which the next entry is written."""
        # The histories of log formats and of member lists, oldest first and never empty. The last item of each is
        # current. Earlier items become current again if the log is truncated.
        self._formats = [_FormatSwitch(log.memory.base_index, log_format)]
        self._lists = [Configuration.of(base, log.memory.base_index)]
        for index in range(log.memory.base_index + 1, log.memory.last_index + 1):
            # Recovery has pinned the CONFIG and FORMAT entries in memory, so reading them needs no disk access.
            kind = log.memory.kind_at(index)
            if kind == CONFIG:
                self._note_members(index, log.memory.entry(index)[1])
            elif kind == FORMAT:
                self._note_format(index, self._check_format(log.memory.entry(index)[1]))
        # These attributes delegate to the wrapped log, as do the properties at the end of the class.
        self.memory = log.memory
        self.set_vote = log.set_vote
        self.reserve = log.reserve

    @property
    def members(self) -> tuple[Member, ...]:
        """The current members."""
        return self._lists[-1].members

    @property
    def config_index(self) -> int:
        """The log index of the current member list. For a list from a snapshot, at most the snapshot's index."""
        return self._lists[-1].log_index

    @property
    def applied_format(self) -> int:
        """The format as of the last applied entry. Unlike ``log_format``, no truncation can lower it."""
        return self._formats[0].number

    @property
    def member_lists(self) -> tuple[Configuration, ...]:
        """The member lists that a truncation could make current again, oldest first, followed by the current list."""
        return tuple(self._lists)

    def append(self, term: int, command: bytes) -> int:
        """Append an entry and return its index. A member list or a format takes effect at once.

        Raises:
            FormatTooNewError: the entry switches to a format that this node cannot read; nothing was appended.
        """
        kind = command[0]
        new_format = self._check_format(command) if kind == FORMAT else None
        index = self._log.append(term, command)
        if new_format is not None:
            self._note_format(index, new_format)
        elif kind == CONFIG:
            self._note_members(index, command)
            self._on_change()
        return index

    def _note_members(self, index: int, command: bytes) -> None:
        self._lists.append(Configuration.of(decode_members(command[1:]), index))

    def _check_format(self, command: bytes) -> int:
        new_format = decode_format(command)
        if new_format > self._max_format:
            raise FormatTooNewError(new_format, self._max_format)
        return new_format

    def _note_format(self, index: int, new_format: int) -> None:
        """Record a ``FORMAT`` entry. The format never decreases, so a lower number has no effect."""
        self.log_format = max(self.log_format, new_format)
        self._formats.append(_FormatSwitch(index, self.log_format))

    def truncate_from(self, index: int) -> None:
        """Delete the entries from ``index`` on, and return to the member list and format that preceded them."""
        self._log.truncate_from(index)
        while len(self._formats) > 1 and self._formats[-1].log_index >= index:
            self._formats.pop()
        self.log_format = self._formats[-1].number
        count_before = len(self._lists)
        while len(self._lists) > 1 and self._lists[-1].log_index >= index:
            self._lists.pop()
        if len(self._lists) < count_before:
            self._on_change()

    def reset(self, index: int, members: tuple[Member, ...], log_format: int) -> None:
        """Adopt the member list and format of a snapshot at ``index``, but keep changes logged after it.

        This does not change the wrapped log. If the snapshot replaces that log, the caller must have emptied it.
        """
        last = self.memory.last_index
        later_formats = [item for item in self._formats if index < item.log_index <= last]
        self._formats = [_FormatSwitch(index, log_format), *later_formats]
        self.log_format = self._formats[-1].number
        later_lists = [item for item in self._lists if index < item.log_index <= last]
        self._lists = [Configuration.of(members, index), *later_lists]
        self._on_change()

    def forget_before(self, index: int) -> None:
        """Forget member lists and formats that were superseded at or before ``index``. That index must be committed."""
        while len(self._formats) > 1 and self._formats[1].log_index <= index:
            self._formats.pop(0)
        count_before = len(self._lists)
        while len(self._lists) > 1 and self._lists[1].log_index <= index:
            self._lists.pop(0)
        if len(self._lists) < count_before:
            self._on_change()

    @property
    def durable_index(self) -> int:
        return self._log.durable_index

    @property
    def term(self) -> int:
        return self._log.term

    @property
    def voted_for(self) -> str | None:
        return self._log.voted_for

    @property
    def vote_is_durable(self) -> bool:
        return self._log.vote_is_durable
