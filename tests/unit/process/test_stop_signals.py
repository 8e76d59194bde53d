"""Handling of the signals that stop a node."""

import asyncio
import signal

from raftq_cluster.process.posix_signals import SAME_REQUEST_S, StopSignals


class Stopped:
    """A node that gets signals."""

    def __init__(self) -> None:
        self.now_s = 1.0
        self.codes: list[int] = []
        self.stopping = asyncio.Event()
        self.signals = StopSignals(self.stopping, lambda: self.now_s, self.codes.append)


def test_on_signal_merges_simultaneous_signals():
    node = Stopped()
    node.signals.on_signal(signal.SIGINT)
    node.now_s += SAME_REQUEST_S / 2
    node.signals.on_signal(signal.SIGTERM)
    assert node.stopping.is_set()
    assert node.codes == []


def test_on_signal_exits_on_later_second_signal():
    node = Stopped()
    node.signals.on_signal(signal.SIGINT)
    node.now_s += SAME_REQUEST_S
    node.signals.on_signal(signal.SIGTERM)
    assert node.codes == [128 + signal.SIGTERM]


def test_on_signal_exits_on_first_signal_if_already_stopping():
    node = Stopped()
    node.stopping.set()
    node.signals.on_signal(signal.SIGTERM)
    assert node.codes == [128 + signal.SIGTERM]
