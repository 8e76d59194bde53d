"""Document ingestion for several tenants: the jobs and workflows, which ``raftq work ingest`` runs.

- A document is its workflow's argument, so it survives any crash, and needs no object store.
- The model runs on GPU machines, for 64 chunks at a time: ``embed`` is a batch job with a ``pool``.
- One tenant's binary file fails no other document, because a job is dead-lettered only for its own failure.
- A partner allows five calls a second for each tenant, and answers 429. That takes ``rate_per_group``, and ``Snooze``
  with ``scope="group"``. Children inherit the group.
- Confidential documents wait for a review, which is a signal.
- The browser shows the progress from the workflow's stream, as server-sent events.
- The nightly re-index yields to uploads, and spares the history. It has ``max_running``, and its children inherit
  ``priority=-1`` and ``history=False``.
"""

import asyncio
import hashlib
import os
import time
import urllib.error
import urllib.request
from dataclasses import dataclass

import database

import raftq

app = raftq.App("/ingest")

PARTNER_URL = os.environ.get("PARTNER_URL", "http://127.0.0.1:8001")
CHUNK_CHARS = 4_000
REVIEW = raftq.Signal("review", bool)


@dataclass
class Document:
    tenant: str
    id: str
    text: str


def model(texts: list[str]) -> list[list[float]]:
    """Simulates an embedding model: a call takes equally long for any number of texts, and one bad text fails it."""
    time.sleep(0.02)
    if any("\0" in text for text in texts):
        raise ValueError("cannot tokenize binary data")
    digests = [hashlib.blake2b(text.encode(), digest_size=8).digest() for text in texts]
    return [[byte / 256 for byte in digest] for digest in digests]


@app.batch_job(size=64, wait="50ms", pool="gpu", retry_on=OSError, history=False)
def embed(chunks: list[str]) -> list[list[float]]:
    """A batch mixes documents and tenants. If one chunk makes it fail, only that chunk's document fails."""
    return model(chunks)


@app.job(rate_per_group="5/s", burst=1, timeout="30s")
def classify(tenant: str, excerpt: str) -> str:
    """Ask the partner for a label. It allows five calls a second for each tenant."""
    request = urllib.request.Request(f"{PARTNER_URL}/{tenant}/classify", excerpt.encode())
    try:
        with urllib.request.urlopen(request, timeout=10) as response:
            return response.read().decode()
    except urllib.error.HTTPError as error:
        if error.status != 429:
            raise
        retry_after = min(max(float(error.headers["Retry-After"]), 1), 3600)
        raise raftq.Snooze(retry_after, reason="HTTP 429", scope="group") from None


async def analyze(flow: raftq.AsyncFlow, document: Document) -> tuple[str, list[list[float]]]:
    """Return the label and the vectors. The children inherit the workflow's tenant and priority."""
    text = document.text
    chunks = [text[start : start + CHUNK_CHARS] for start in range(0, len(text), CHUNK_CHARS)]
    return await asyncio.gather(
        flow.child(classify, document.tenant, chunks[0]),
        flow.map(embed, chunks, concurrency=256, emit_progress=True),
    )


@app.workflow(keep="1d")
async def ingest(flow: raftq.AsyncFlow, document: Document) -> str:
    """Index an upload. A confidential one waits for a review first."""
    flow.emit({"stage": "analyzing"})
    label, vectors = await analyze(flow, document)
    if label == "confidential":
        flow.emit({"stage": "in review"})
        if not await flow.receive(REVIEW):
            flow.emit({"stage": "rejected"})
            return "rejected"
    await flow.step(database.save, document.tenant, document.id, document.text, label, vectors)
    flow.emit({"stage": "indexed"})
    return "indexed"


@app.workflow(keep="1m", max_running=1)
async def refresh(flow: raftq.AsyncFlow, tenant: str, id_: str) -> None:
    """Index a stored document again, with today's model. The limit leaves CPU time for the uploads."""
    text = await flow.step(database.text_of, tenant, id_)
    label, vectors = await analyze(flow, Document(tenant, id_, text))
    await flow.step(database.save, tenant, id_, text, label, vectors)


@app.workflow(schedule=raftq.Schedule("0 3 * * *", overlap=False))
async def reindex(flow: raftq.AsyncFlow, after: int = 0, failures: int = 0) -> int:
    """Refresh all documents, a page at a time, behind the uploads. Return how many have failed."""
    page = await flow.step(database.page_after, after)
    if not page:
        return failures
    backfill = refresh.options(priority=-1, history=False)
    children = [flow.child(backfill.options(group=row.tenant), row.tenant, row.id) for row in page]
    outcomes = await asyncio.gather(*children, return_exceptions=True)
    return flow.restart(
        page[-1].number, failures + sum(outcome is not None for outcome in outcomes)
    )
