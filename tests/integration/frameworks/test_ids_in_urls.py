"""The id of a job with a key fits into a URL of each web framework, as ``docs/frameworks.md`` shows it."""

import re
from collections.abc import Awaitable, Callable
from pathlib import Path
from urllib.parse import quote

import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer
from django.urls import path
from fastapi import FastAPI
from fastapi.testclient import TestClient as FastApiClient
from flask import Flask

import raftq

PAGE = (Path(__file__).parents[3] / "docs/frameworks.md").read_text("utf-8")
ROUTES = dict(re.findall(r'^\| (\w+) \| `[^"]+"([^"]+)"', PAGE, re.MULTILINE))
jobs = raftq.App("/web")


@jobs.job
def send_mail(to: str) -> None: ...


JOB = send_mail.job("welcome-ada@example.org")


async def found_by_fastapi(url: str) -> str:
    app = FastAPI()
    app.get(ROUTES["FastAPI"])(lambda id: send_mail.job(id=id).id)  # noqa: A006 - the field's name
    return str(FastApiClient(app).get(url).json())


async def found_by_flask(url: str) -> str:
    app = Flask("shop")
    app.get(ROUTES["Flask"])(lambda id: send_mail.job(id=id).id)  # noqa: A006 - the field's name
    return app.test_client().get(url, follow_redirects=True).text


async def found_by_django(url: str) -> str:
    match = path(ROUTES["Django"], lambda _request: None).resolve(url[1:])
    assert match is not None
    return send_mail.job(id=match.kwargs["id"]).id


async def found_by_aiohttp(url: str) -> str:
    async def show(request: web.Request) -> web.Response:
        return web.Response(text=send_mail.job(id=request.match_info["id"]).id)

    app = web.Application()
    app.add_routes([web.get(ROUTES["aiohttp"], show)])
    async with TestClient(TestServer(app)) as client, client.get(url) as answer:
        return await answer.text()


@pytest.mark.asyncio
@pytest.mark.parametrize(
    "find", [found_by_fastapi, found_by_flask, found_by_django, found_by_aiohttp]
)
async def test_keyed_job_id_works_in_url_path(
    find: Callable[[str], Awaitable[str]],
) -> None:
    assert await find(f"/jobs/{JOB.id}") == JOB.id
    assert await find(f"/jobs{JOB.id}") == JOB.id  # a proxy has merged the slashes
    if find is not found_by_django:  # which gets the path decoded
        assert await find(f"/jobs/{quote(JOB.id, safe='')}") == JOB.id
