"""Stands in for the partner's API, for ``uvicorn partner:api --port 8001``."""

import time
from collections import Counter

from fastapi import FastAPI, Request, Response

CALLS_PER_SECOND = 5
BUSY_EVERY = 200  # it also refuses every 200th call

api = FastAPI()
windows: dict[str, tuple[int, int]] = {}  # by tenant: the second, and the calls in it
statuses = Counter[int]()


@api.post("/{tenant}/classify")
async def classify(tenant: str, request: Request) -> Response:
    now = int(time.time())
    second, calls = windows.get(tenant, (now, 0))
    calls = calls + 1 if second == now else 1
    windows[tenant] = now, calls
    if calls > CALLS_PER_SECOND or (statuses.total() + 1) % BUSY_EVERY == 0:
        statuses[429] += 1
        return Response(status_code=429, headers={"Retry-After": "1"})
    statuses[200] += 1
    return Response("confidential" if b"confidential" in await request.body() else "public")


@api.get("/statuses")
async def count_statuses() -> dict[int, int]:
    return statuses
