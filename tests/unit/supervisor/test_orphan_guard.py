"""The messages that a process sends to its orphan guard. The guards here are only pipes."""

import os
from functools import cache

from raftq.supervisor import orphan_guard


def test_replacement_guard_learns_all_running_groups(monkeypatch):
    read_ends = []

    def start_session(_command, stdin, **_options):
        read_ends.append(os.dup(stdin))
        return 0

    monkeypatch.setattr(orphan_guard, "start_session", start_session)
    for name in ("open_guard", "_guarded_groups"):  # other tests may have started a real guard
        monkeypatch.setattr(orphan_guard, name, cache(getattr(orphan_guard, name).__wrapped__))
    orphan_guard.guard(11)
    orphan_guard.guard(12, send_sigterm=False)
    orphan_guard.guard(13)
    orphan_guard.release(13)
    os.close(read_ends.pop())
    orphan_guard.guard(14)
    os.close(orphan_guard.open_guard(os.getpid()).write_end)
    with os.fdopen(read_ends.pop(), "rb") as lines:
        assert list(lines) == [b"+11\n", b"=12\n", b"+14\n"]
