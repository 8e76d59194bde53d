"""What the signals do that stop a node."""

import asyncio
import signal

from raftq_cluster.process.signals import SAME_REQUEST_S, StopSignals


class Stopped:
    """A node that gets signals."""

    def __init__(self) -> None:
        self.now_s = 1.0
        self.codes: list[int] = []
        self.stopping = asyncio.Event()
        self.signals = StopSignals(self.stopping, lambda: self.now_s, self.codes.append)


def test_signals_that_come_together_are_one_request_to_stop():
    node = Stopped()
    node.signals.on_signal(signal.SIGINT)
    node.now_s += SAME_REQUEST_S / 2
    node.signals.on_signal(signal.SIGTERM)
    assert node.stopping.is_set()
    assert node.codes == []


def test_a_later_signal_ends_the_process():
    node = Stopped()
    node.signals.on_signal(signal.SIGINT)
    node.now_s += SAME_REQUEST_S
    node.signals.on_signal(signal.SIGTERM)
    assert node.codes == [128 + signal.SIGTERM]


def test_the_first_signal_ends_a_node_that_stops_by_itself():
    node = Stopped()
    node.stopping.set()
    node.signals.on_signal(signal.SIGTERM)
    assert node.codes == [128 + signal.SIGTERM]
