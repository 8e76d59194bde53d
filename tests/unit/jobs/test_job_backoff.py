"""The option ``backoff``, on each kind of function."""

from itertools import pairwise

import pytest

from raftq import App, Flow
from raftq.testing import InMemoryApp

DAY_S = 86_400


def delays_s(kind: str, backoff: object) -> list[float]:
    """Return the delays between five attempts that fail."""
    app, options, times_ms = App("/shop"), {"attempts": 5, "backoff": backoff}, []

    def call(_item: object) -> None:
        times_ms.append(jobs.queue.clock.time_ms())
        raise OSError

    def call_all(items: list[int]) -> None:
        call(items)

    def body(flow: Flow, item: int) -> None:
        (flow.options(**options) if kind == "step" else flow).step(call, item)

    functions = {
        "job": app.job(**options)(call),
        "batch": app.batch_job(size=2, wait=0, **options)(call_all),
        "workflow": app.workflow(**options)(body),
        "step": app.workflow(name="with_options")(body),
    }
    with InMemoryApp(app) as jobs:
        functions[kind].enqueue(1)
        jobs.advance("5d")
    return [(later - earlier) / 1_000 for earlier, later in pairwise(times_ms)]


@pytest.mark.parametrize("kind", ["job", "batch", "workflow", "step"])
@pytest.mark.parametrize(
    ("backoff", "longest_s", "jitter"),
    [
        ("20m", [1_200, 2_400, 3_600, 3_600], 0.5),
        ("1d", [DAY_S] * 4, 0.5),
        (["5m", 60, "1d"], [300, 60, DAY_S, DAY_S], 0.1),
    ],
)
def test_backoff_gives_the_delay_of_each_retry(kind, backoff, longest_s, jitter):
    for delay_s, limit_s in zip(delays_s(kind, backoff), longest_s, strict=True):
        assert limit_s * (1 - jitter) <= delay_s <= limit_s + 1


@pytest.mark.parametrize("backoff", [[], ["5s", "soon"], [-1], [["5s"]], "4000d", ["4000d", 1]])
def test_backoff_is_checked_by_the_decorator(backoff):
    with pytest.raises(ValueError, match=r"backoff=|is not a duration"):
        App("/shop").job(name="call", backoff=backoff)(lambda: None)
