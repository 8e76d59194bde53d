"""The types that type checkers must infer for batch jobs, and the calls that they must reject.

mypy checks this module in ``scripts/lint``, and pyright in ``scripts/e2e pyright``.
"""

# pyright: reportUnnecessaryTypeIgnoreComment=true

from collections.abc import Sequence
from typing import assert_type

import raftq

app = raftq.App("/typed")


@app.batch_job(size=64, wait="50ms", rate="10/s", keep="1h")
def embed(texts: list[str]) -> list[list[float]]:
    return [[float(len(text))] for text in texts]


# The return type lists several exceptions because type checkers differ. To infer ``R`` from ``R | BaseException``,
# pyright 1.1.414 removes only that exact class from a union, whereas mypy also removes its subclasses.
@app.batch_job(size=64)
async def count(texts: Sequence[str]) -> list[int | Exception | raftq.Reject | raftq.Snooze]:
    return [len(text) or raftq.Reject("empty") for text in texts]


@app.batch_job(size=64)
def store(_rows: list[int]) -> None: ...


@app.batch_job(size=64)
async def astore(_rows: list[int]) -> None: ...


async def use(flow: raftq.AsyncFlow) -> None:
    assert_type(embed.enqueue("a").result(), list[float])
    assert_type(count.options(key="k").enqueue("a").result(), int)
    assert_type(store.enqueue(1).result(), None)
    assert_type(astore.enqueue(1).result(), None)
    assert_type(await flow.map(embed, ["a"]), list[list[float]])
    assert_type(await flow.child(count, "a"), int)
    assert_type(embed(["a"]), list[list[float] | Exception])
    assert_type(await count(["a"]), list[int | Exception])
    assert_type(raftq.current_jobs()[0].unique_id, str)
    embed.enqueue(["a"])  # type: ignore[arg-type]
    await count.aenqueue(1)  # type: ignore[arg-type]
    embed("a")  # type: ignore[arg-type]
    app.batch_job(size=2, schedule="1h")  # type: ignore[call-arg]
    app.batch_job(size=2)(_takes_no_list)  # type: ignore[arg-type]
    app.batch_job(size=2)(_returns_no_list)  # type: ignore[arg-type]


def _takes_no_list(_text: str) -> None: ...


def _returns_no_list(texts: list[str]) -> int:
    return len(texts)
