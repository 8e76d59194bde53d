"""An agent that calls tools, and waits for human approval before it answers."""

import asyncio

import raftq
from raftq.testing import InMemoryApp

app = raftq.App("/agents")


async def ask_model(question: str, found: list[str]) -> list[str]:
    """Replace this with a call to your model."""
    return ["The parcel comes on Monday."] if found else ["the order of Ada", "where the parcel is"]


async def look_up(what: str) -> str:
    return f"{what}: …"


@app.workflow(keep="30d", attempts=5)
async def answer(flow: raftq.AsyncFlow, question: str) -> str | None:
    wanted = await flow.step(ask_model, question, [])
    found = await asyncio.gather(*[flow.step(look_up, what) for what in wanted])
    (text,) = await flow.step(ask_model, question, found)
    return text if await flow.receive("approval", timeout="1d") else None


def test_answer_finishes_after_approval():
    with InMemoryApp(app) as jobs:
        job = answer.enqueue("Where is my parcel?")
        jobs.advance("1h")
        job.send("approval", True)
        jobs.advance()
        assert job.result() == "The parcel comes on Monday."


if __name__ == "__main__":
    print(answer.enqueue("Where is my parcel?").id)
