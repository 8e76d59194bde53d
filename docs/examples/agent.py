"""A web page that streams the answer of a pydantic-ai agent, and asks for approval. The agent runs as a workflow."""

import asyncio
from typing import Annotated
from unittest import mock

from fastapi import Body, FastAPI, Header, HTTPException
from fastapi.responses import HTMLResponse, StreamingResponse
from pydantic_ai import Agent, PartDeltaEvent, PartStartEvent, TextPart, TextPartDelta
from pydantic_ai.models.function import DeltaToolCall, FunctionModel

import raftq
from raftq.adapters.pydantic_ai import RaftqDurability
from raftq.testing import InMemoryApp

# --- the agent ----------------------------------------------------------------------------------

DEMO_ANSWER = "Your lamp left our warehouse this morning, and the courier will bring it to you on Monday before noon."


async def think() -> None:
    await asyncio.sleep(0.3)


async def demo_model(messages, _info):
    """Call a tool, and then answer slowly enough that you can kill something meanwhile."""
    if len(messages) == 1:
        yield {0: DeltaToolCall("track_parcel", '{"customer": "ada"}')}
        return
    for word in DEMO_ANSWER.split():
        await think()
        yield f"{word} "


async def emit_tokens(_context, events) -> None:
    """Runs in the step of each model request, so a replay emits nothing twice."""
    async for event in events:
        match event:
            case (
                PartStartEvent(part=TextPart(content=text))
                | PartDeltaEvent(delta=TextPartDelta(content_delta=text))
            ):
                raftq.current_step().emit({"token": text})


app = raftq.App("/agents")
model = FunctionModel(stream_function=demo_model)  # replace this with a real model
durability = RaftqDurability(event_stream_handler=emit_tokens)
support = Agent(model, name="support", capabilities=[durability])


@support.tool_plain
def track_parcel(customer: str) -> str:
    return f"the parcel of {customer} has left the warehouse"


async def announce(phase: str) -> None:
    raftq.current_step().emit({"phase": phase})


@app.workflow(keep="30d", attempts=5)
async def answer(flow: raftq.AsyncFlow, question: str) -> str | None:
    draft = (await support.run(question)).output
    flow.progress = {"draft": draft}  # for the dashboard's approval dialog
    await flow.step(announce, "waiting for approval")
    is_approved = await flow.receive("approval", bool, timeout="1d")
    await flow.step(announce, "approved" if is_approved else "rejected")
    return draft if is_approved else None


# --- the web server: it keeps no state, and checks no login -------------------------------------

web = FastAPI()


@web.get("/")
async def page() -> HTMLResponse:
    return HTMLResponse(PAGE)


@web.post("/answers")
async def ask(question: Annotated[str, Body()]) -> str:
    return (await answer.aenqueue(question)).id


@web.get("/answers/{id_}/events")
async def events(id_: str, last_event_id: Annotated[int, Header(ge=0)] = 0) -> StreamingResponse:
    async def frames():
        try:
            async for event in answer.job(id=id_).astream(after=last_event_id):
                yield event.sse()
        except raftq.JobNotFound:
            yield 'data: {"type": "end", "state": "not found"}\n\n'

    return StreamingResponse(frames(), media_type="text/event-stream")


@web.post("/answers/{id_}/approval", status_code=204)
async def decide(id_: str, is_approved: Annotated[bool, Body()]) -> None:
    user = "demo"  # take this from your login
    try:
        # With one id for all decisions, a repeated click is harmless, and an opposite one is a conflict.
        await answer.job(id=id_).asend("approval", is_approved, id="decision", by=user, wait="20s")
    except (raftq.SignalDropped, raftq.SignalConflict) as error:
        raise HTTPException(409, "This decision came too late.") from error
    except (TimeoutError, raftq.RaftqError) as error:
        raise HTTPException(503, "The decision is not confirmed yet. Try again.") from error


# The page shows only what the stream says. A reload reads it from the beginning, and EventSource reconnects by itself.
PAGE = """<!doctype html>
<html lang="en">
<meta name="viewport" content="width=device-width">
<title>Support agent</title>
<style>
  body { font: 1.1rem/1.5 system-ui; max-width: 36rem; margin: 2rem auto; padding: 0 1rem }
  form { display: flex; gap: .5rem }
  input, button { font: inherit; padding: .3rem .8rem }
  input { flex: 1; min-width: 0 }
  #draft { min-height: 4.5em; padding: 1rem; border: 1px solid #999; border-radius: .4rem; white-space: pre-wrap }
  #problem { color: #b00 }
</style>
<h1>Support agent</h1>
<form id="form"><input id="question" aria-label="Question"
  value="Where is my parcel?" required><button>Ask</button></form>
<p id="draft"></p>
<p id="phase" role="status"></p>
<p id="choice" hidden><button id="approve">Approve</button> <button id="reject">Reject</button></p>
<p id="problem" role="alert"></p>
<script type="module">
  const $ = (id) => document.getElementById(id)
  const path = () => `/answers/${encodeURIComponent(location.hash.slice(1))}`
  let source

  async function post(url, value) {
    $('problem').textContent = ''
    const request = { method: 'POST', headers: { 'Content-Type': 'application/json' }, body: JSON.stringify(value) }
    const response = await fetch(url, request).catch(() => null)
    const reply = await response?.json().catch(() => null)
    if (response?.ok) return reply
    $('problem').textContent = reply?.detail ?? 'The server has not answered. Try again.'
  }

  function show(chunks, state) {
    const phase = state ?? chunks.findLast(({ value }) => value.phase)?.value.phase ?? 'writing'
    $('draft').textContent = chunks.map(({ value }) => value.token ?? '').join('')
    $('phase').textContent = phase
    $('choice').hidden = phase !== 'waiting for approval'
  }

  function follow() {
    let chunks = []
    source?.close()
    show(chunks, '')
    if (!location.hash) return
    source = new EventSource(`${path()}/events`)
    source.onmessage = ({ data }) => {
      const event = JSON.parse(data)
      if (event.type === 'chunk') chunks.push(event)
      if (['retry', 'discard'].includes(event.type)) chunks = chunks.filter(({ step }) => step !== event.step)
      if (event.type === 'truncated') chunks = []
      if (event.type === 'end') source.close()
      show(chunks, event.state === 'finished' ? undefined : event.state)
    }
  }

  $('form').onsubmit = async (event) => {
    event.preventDefault()
    location.hash = await post('/answers', $('question').value) ?? location.hash
  }
  $('approve').onclick = () => post(`${path()}/approval`, true)
  $('reject').onclick = () => post(`${path()}/approval`, false)
  addEventListener('hashchange', follow)
  follow()
</script>
"""


def test_answer_is_streamed_and_only_the_first_decision_counts():
    from fastapi.testclient import TestClient  # noqa: PLC0415 - only the test needs httpx2

    browser = TestClient(web)
    with InMemoryApp(app) as jobs, mock.patch.dict(globals(), think=mock.AsyncMock()):
        handle = answer.job(id=browser.post("/answers", json="Where is my parcel?").json())
        jobs.advance("1h")
        path = f"/answers/{handle.id}"
        replies = [browser.post(f"{path}/approval", json=it) for it in (True, True, False)]
        assert [reply.status_code for reply in replies] == [204, 204, 409]
        *chunks, _end = handle.stream()
        tokens = [chunk.value.get("token", "") for chunk in chunks]
        assert "".join(tokens) == handle.result() == f"{DEMO_ANSWER} "
        rest = browser.get(f"{path}/events", headers={"Last-Event-ID": str(chunks[-2].cursor)})
        assert ("approved" in rest.text, "token" in rest.text) == (True, False)
        assert "not found" in browser.get("/answers/unknown/events").text
