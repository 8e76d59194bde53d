"""``raftq check --against``: which waiting jobs would new code stop? The jobs are in memory, as old code has left them."""

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.support.client.raftq_command import Opened, Ran, invoke

from raftq import App, current_job
from raftq.testing import InMemoryApp

app = App("/shop")


def pack(number: int) -> str:
    return f"parcel {number}"


@app.job
def order(number: int) -> None:
    job = current_job()
    job.step(pack, number)
    job.wait_for("approval")
    job.step(pack, 0)


@app.job
async def agent(number: int) -> None:
    await current_job().astep(pack, number)
    await current_job().asleep("1d")


@pytest.fixture
def jobs() -> Iterator[InMemoryApp]:
    with InMemoryApp(app) as jobs:
        order.enqueue(7)
        agent.enqueue(8)
        jobs.advance()
        order.enqueue(9)  # no worker has begun it
        yield jobs


NEW = """
import raftq
app = raftq.App("/shop")

def pack(number: int) -> str:
    raise RuntimeError("no step runs here")

@app.job
def order(number: int) -> None:
    job = raftq.current_job()
    job.step(pack, number)
    job.wait_for("approval")
    job.sleep("3d")

@app.job
async def agent(number: int) -> None:
    await raftq.current_job().astep(pack, number)
    await raftq.current_job().asleep("1d")
    raise RuntimeError("the pause is not over")
"""


@pytest.fixture
def check(jobs: InMemoryApp, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "new_shop", raising=False)

    def check(*changes: tuple[str, str]) -> Ran:
        code = NEW
        for old, new in changes:
            assert old in code
            code = code.replace(old, new)
        (tmp_path / "new_shop.py").write_text(code)
        return invoke(Opened(jobs.queue), "check", "--against", "new_shop")

    return check


def test_check_against_is_ok_for_compatible_code(check):
    ran = check()
    assert (ran.code, ran.out) == (0, "OK: the code is compatible with all unfinished jobs: 3\n")


@pytest.mark.parametrize(
    ("old", "new", "says"),
    [
        (
            'job.wait_for("approval")',
            "job.step(pack, 0)",
            'step 2 was wait_for("approval") and is now pack(0)',
        ),
        ("order(number: int)", "order(number: int, by: str)", "the argument by is missing"),
        ("job.step(pack, number)", "number / 0", "ZeroDivisionError: division by zero"),
        ("asleep", "await_for", "step 2 was sleep"),
        ("def agent", "def agents", "/shop/agent: the code has no such function"),
    ],
)
def test_check_against_is_critical_for_incompatible_code(check, old, new, says):
    ran = check((old, new))
    assert ran.code == 2
    assert says in ran.out
