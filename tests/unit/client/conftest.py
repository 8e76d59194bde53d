"""Connections that take no node for dead because the machine stands still for some seconds."""

import pytest

from raftq.transport import blocking_connection, cluster_ids
from raftq.transport.http import HttpChannel
from raftq.transport.text import TextChannel

LONG_S = 60.0


@pytest.fixture(autouse=True)
def _long_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lengthen the defaults. A test of a timeout gives its own."""
    monkeypatch.setattr(blocking_connection, "CONNECT_S", LONG_S)
    monkeypatch.setattr(cluster_ids, "TIMEOUT_S", LONG_S)
    monkeypatch.setattr(cluster_ids, "HEAD_START_S", LONG_S)
    monkeypatch.setattr("raftq.transport.http.QUIET_S", LONG_S)
    monkeypatch.setitem(HttpChannel.__init__.__kwdefaults__, "connect_s", LONG_S)
    monkeypatch.setitem(TextChannel.__init__.__kwdefaults__, "connect_s", LONG_S)
    monkeypatch.setitem(TextChannel.__init__.__kwdefaults__, "pong_s", LONG_S)
