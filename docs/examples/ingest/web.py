"""The web server, for ``uvicorn web:api``. It keeps no state. Take the tenant from your login, not from the path."""

import hashlib
from pathlib import Path
from typing import Annotated

import fastapi
from fastapi import Body, FastAPI, Header, HTTPException, Request
from fastapi.responses import FileResponse, JSONResponse, StreamingResponse
from ingest import REVIEW, Document, ingest

import raftq

MAX_BYTES = 10_000_000
Tenant = Annotated[str, fastapi.Path(pattern=r"^[a-z0-9-]{1,40}$")]

api = FastAPI()


@api.exception_handler(raftq.RaftqError)
async def explain(_request: Request, error: raftq.RaftqError) -> JSONResponse:
    """Each request has a key or an id, so it is safe to repeat even if its outcome is unknown."""
    if isinstance(error, raftq.TooLarge):  # JSON needs six bytes for a control character
        return JSONResponse({"detail": "The document is too large."}, 413)
    if isinstance(error, raftq.JobNotFound):
        return JSONResponse({"detail": "There is no such document."}, 404)
    if isinstance(error, raftq.SignalDropped | raftq.SignalConflict):
        return JSONResponse({"detail": "The document needs no further review."}, 409)
    if not error.retryable:
        raise error
    return JSONResponse({"detail": "Please try again."}, 503, {"Retry-After": "1"})


@api.get("/")
async def page() -> FileResponse:
    return FileResponse(Path(__file__).with_name("page.html"))


@api.post("/{tenant}/documents", status_code=202)
async def upload(tenant: Tenant, request: Request) -> str:
    """Start the workflow for a text file, and return the document's id. The same file again starts nothing."""
    body = bytearray()
    async for piece in request.stream():
        body += piece
        if len(body) > MAX_BYTES:
            raise HTTPException(413, "The document is larger than 10 MB.")
    if not body:
        raise HTTPException(422, "The document is empty.")
    id_ = hashlib.sha256(body).hexdigest()[:16]
    document = Document(tenant, id_, body.decode(errors="replace"))
    await ingest.options(key=f"{tenant}/{id_}", group=tenant).aenqueue(document)
    return id_


@api.get("/{tenant}/documents/{id_}/events")
async def events(
    tenant: Tenant, id_: str, last_event_id: Annotated[int, Header(ge=0)] = 0
) -> StreamingResponse:
    handle = ingest.job(f"{tenant}/{id_}")
    await handle.astatus()  # raises JobNotFound while the response can still say so
    frames = (event.sse() async for event in handle.astream(after=last_event_id))
    return StreamingResponse(frames, media_type="text/event-stream")


@api.post("/{tenant}/documents/{id_}/review", status_code=204)
async def review(tenant: Tenant, id_: str, is_approved: Annotated[bool, Body()]) -> None:
    await ingest.job(f"{tenant}/{id_}").asend(REVIEW, is_approved, id="decision", wait="20s")
