"""A background client that keeps a cluster under load, and records every failed request.

with SteadyLoad(cluster.text_url()) as load:
    ...
    load.more(100)        # wait for 100 more cycles
assert load.failures == []
"""

import threading
from typing import Final, Self

import raftq

QUEUE: Final = "/load"
_CALL_S: Final = 60.0
_MORE_S: Final = 120.0
_PAUSE_S: Final = 0.005  # the pause between cycles, which leaves CPU time for the test


class SteadyLoad:
    """Repeats a cycle of insert, claim and delete in a thread, with the client's default retries."""

    def __init__(self, url: str) -> None:
        self.failures: list[str] = []
        self.cycles = 0
        self._url = url
        self._is_over = threading.Event()
        self._done = threading.Condition()
        self._thread = threading.Thread(target=self._run, name="steady load")

    def more(self, cycles: int) -> None:
        """Wait until this many more cycles have completed, or a request has failed."""
        with self._done:
            wanted = self.cycles + cycles
            assert self._done.wait_for(
                lambda: self.cycles >= wanted or bool(self.failures), _MORE_S
            ), "the load makes no progress"

    def _run(self) -> None:
        with raftq.Client(self._url, claimant="load", timeout=_CALL_S) as client:
            while not self._is_over.wait(_PAUSE_S):
                try:
                    self._cycle(client)
                except raftq.RaftqError as error:
                    self.failures.append(repr(error))
                with self._done:
                    self.cycles += 1
                    self._done.notify_all()

    def _cycle(self, client: raftq.Client) -> None:
        client.put(QUEUE, self.cycles)
        client.delete(*client.claim(QUEUE, wait=1))

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_over.set()
        self._thread.join()
