"""A mock LLM provider that limits requests and tokens, and a simulation of its tenants on a manual clock.

The provider reserves a call's prompt and ``MAX_OUTPUT``, and refunds the unused output when the call ends.
"""

import heapq
import math
import random
from collections import deque
from dataclasses import dataclass
from typing import Final

import raftq
from raftq.testing import ManualClock, MemoryQueue

MAX_OUTPUT: Final = 800
MINUTE_MS: Final = 60_000
_STEP_MS: Final = 250
_ASK: Final = "/support/ask"


@dataclass
class Reservation:
    at_ms: float
    amount: int


class Bucket:
    """A token bucket that holds one minute's allowance."""

    def __init__(self, per_minute: int) -> None:
        self._size = per_minute
        self._level = float(per_minute)
        self._at_ms = 0.0

    def wait_ms(self, amount: int, now_ms: float) -> float:
        refill = (now_ms - self._at_ms) * self._size / MINUTE_MS
        self._level, self._at_ms = min(self._size, self._level + refill), now_ms
        return max(0, (amount - self._level) * MINUTE_MS / self._size)

    def take(self, reservation: Reservation) -> None:
        self._level -= reservation.amount

    def refund(self, _reservation: Reservation, amount: int) -> None:
        self._level += amount


class SlidingWindow:
    """Allows the same amount in any 60 seconds."""

    def __init__(self, per_minute: int) -> None:
        self._size = per_minute
        self._taken = deque[Reservation]()

    def wait_ms(self, amount: int, now_ms: float) -> float:
        while self._taken and self._taken[0].at_ms <= now_ms - MINUTE_MS:
            self._taken.popleft()
        excess = sum(taken.amount for taken in self._taken) + amount - self._size
        wait_ms = 0.0
        for taken in self._taken:
            if excess > 0:
                excess, wait_ms = excess - taken.amount, taken.at_ms + MINUTE_MS - now_ms
        return wait_ms

    def take(self, reservation: Reservation) -> None:
        self._taken.append(reservation)

    def refund(self, reservation: Reservation, amount: int) -> None:
        reservation.amount -= amount


class Provider:
    """The API, with its limits for each minute. ``used`` counts the tokens of the calls that have ended."""

    def __init__(
        self, tokens: int = 30_000, requests: int = 120, kind: type[Bucket | SlidingWindow] = Bucket
    ) -> None:
        self.per_minute = tokens
        self.calls = self.refusals = self.used = 0
        self._tokens, self._requests = kind(tokens), kind(requests)

    def begin(self, prompt: int, now_ms: float) -> Reservation | int:
        """Return the reservation of a call, or else its Retry-After in seconds."""
        self.calls += 1
        reservation = Reservation(now_ms, prompt + MAX_OUTPUT)
        waits = self._tokens.wait_ms(reservation.amount, now_ms), self._requests.wait_ms(1, now_ms)
        if any(waits):
            self.refusals += 1
            return math.ceil(max(waits) / 1_000)
        self._requests.take(Reservation(now_ms, 1))
        self._tokens.take(reservation)
        return reservation

    def end(self, reservation: Reservation, output: int) -> None:
        self.used += reservation.amount - MAX_OUTPUT + output
        self._tokens.refund(reservation, MAX_OUTPUT - output)

    def share_used(self, minutes: float) -> float:
        """Return the share of the allowance that was used. The first full bucket can make that more than 1."""
        return self.used / (self.per_minute * minutes)


def simulate(provider: Provider, budget: str | None, *, seed: int, minutes: int) -> None:
    """Call the provider under a limit of 120 requests a minute, and a budget with this rate.

    Ten tenants send a short prompt every 30 s, and one has a backlog of long ones. Calls take 3 to 17 s.
    """
    rng, clock = random.Random(seed), ManualClock()
    running: list[tuple[int, str, raftq.Task, Reservation]] = []  # a heap, by the end of the call

    def insert(group: str, prompt: int) -> raftq.Insert:
        value = [prompt, rng.randint(100, MAX_OUTPUT)]
        return raftq.Insert(_ASK, value, group=group, cost={"tokens": prompt + MAX_OUTPUT})

    with MemoryQueue(clock=clock).client() as client:
        client.configure("/support/tokens", shared=True, unit="tokens", rate=budget)
        client.configure("/support/llm", shared=True, rate="120/m", budgets=["/support/tokens"])
        client.configure(_ASK, uses="/support/llm", order="fifo")
        client.put_many([insert("bulk", rng.randint(5_000, 12_000)) for _ in range(8 * minutes)])
        for now_ms in range(0, minutes * MINUTE_MS, _STEP_MS):
            if now_ms % 3_000 == 0:
                client.put_many([insert(f"tenant-{now_ms // 3_000 % 10}", rng.randint(100, 500))])
            while running and running[0][0] <= now_ms:
                _, _, task, reservation = heapq.heappop(running)
                provider.end(reservation, task.value[1])
                client.modify(deletes=[task.delete(cost={"tokens": sum(task.value)})])
            for task in client.claim(_ASK, limit=50, lease="10m", wait=0):
                prompt, output = task.value
                answer = provider.begin(prompt, now_ms)
                if isinstance(answer, Reservation):
                    heapq.heappush(running, (now_ms + 1_000 + 20 * output, task.id, task, answer))
                else:
                    snooze = task.change(delay=answer, snooze="limit", cost={"tokens": 0})
                    client.modify(changes=[snooze])
            clock.jump(_STEP_MS)
