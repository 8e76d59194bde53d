"""A stand-in for Open Policy Agent with EntroQ's policies and the data of its example ``examples/authz``.

To use a real agent with the same policies and data, set ``RAFTQ_TEST_OPA=URL``: see ``scripts/e2e opa``.
"""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, Final

from aiohttp import web
from aiohttp.test_utils import TestServer

PATH: Final = "/v1/data/entroq/authz"
ANY: Final = frozenset({"READ", "INSERT", "CLAIM", "CHANGE", "DELETE"})
ALLOWED: Final = {
    "alice": {"/users/alice/*": ANY, "/shared/*": {"INSERT", "READ"}},
    "bob": {"/users/bob/*": ANY, "/shared/inbox": {"READ", "CLAIM"}},
}


def decide(question: dict[str, Any]) -> dict[str, Any]:
    """Return the decision that EntroQ's example policies make for an authorization request."""
    subject = question["principal"]["subject"]

    def is_allowed(part: dict[str, Any], action: str) -> bool:
        name = part.get("exact") or part["prefix"]
        return any(
            action in actions
            and (name == pattern or (pattern[-1] == "*" and name.startswith(pattern[:-1])))
            for pattern, actions in ALLOWED.get(subject, {}).items()
        )

    is_own = question.get("claimant_id", f"{subject}#").startswith(f"{subject}#")
    parts = [*question.get("queues", ()), *question.get("namespaces", ())]
    return {
        "allow": is_own
        and all(is_allowed(part, action) for part in parts for action in part["actions"])
    }


@asynccontextmanager
async def answering(answer: Any = decide, **response: Any) -> AsyncIterator[str]:
    """Run a fake agent, and yield its URL.

    ``answer`` computes each decision. If keyword arguments are given, the agent returns ``web.Response(**response)``
    instead.
    """

    async def respond(request: web.Request) -> web.Response:
        question = (await request.json())["input"]
        if response:
            return web.Response(**response)
        return web.json_response({"result": answer(question)})

    app = web.Application()
    app.router.add_post(PATH, respond)
    async with TestServer(app) as server:
        yield str(server.make_url("")).rstrip("/")


@asynccontextmanager
async def example_agent() -> AsyncIterator[str]:
    """Return the URL of an agent with the example's data."""
    if url := os.environ.get("RAFTQ_TEST_OPA"):
        yield url
    else:
        async with answering() as url:
            yield url
