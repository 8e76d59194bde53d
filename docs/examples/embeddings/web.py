"""The web tier, for ``uvicorn web:api``."""

from embeddings import embed
from fastapi import FastAPI, HTTPException

import raftq

api = FastAPI()


@api.get("/embedding")
async def embedding(text: str) -> list[float]:
    job = await embed.options(priority=1, expires="10s", keep="1m").aenqueue(text)
    try:
        return await job.aresult(timeout="10s")
    except (TimeoutError, raftq.JobFailed):  # an expired job raises the latter
        raise HTTPException(503, "The model is unavailable.") from None
