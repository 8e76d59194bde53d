"""Print the ids of new tasks, as a published client tells them: ``python reader.py httpx-sse URL``."""

import asyncio
import json
import sys
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress

PAUSE_S = 1.0  # before a client that does not reconnect by itself is opened again


def httpx_sse(url: str) -> Iterator[str]:
    import httpx
    from httpx_sse import connect_sse

    headers = {}
    while True:
        with (  # a read timeout is an error: the node's pings have to prevent it
            suppress(httpx.NetworkError, httpx.RemoteProtocolError),
            httpx.Client() as client,
            connect_sse(client, "GET", url, headers=headers) as source,
        ):
            for event in source.iter_sse():
                headers["Last-Event-ID"] = event.id
                yield event.data
        time.sleep(PAUSE_S)


def sseclient(url: str) -> Iterator[str]:
    from requests import ConnectionError as ConnectError
    from sseclient import SSEClient

    last_id = None
    while True:  # version 0.0.27 reconnects by itself, but raises if that attempt fails
        with suppress(ConnectError):
            for event in SSEClient(url, last_id):
                last_id = event.id or last_id
                yield event.data
        time.sleep(PAUSE_S)


async def aiohttp_sse_client(url: str) -> AsyncIterator[str]:
    from aiohttp import ClientError
    from aiohttp_sse_client.client import EventSource

    headers = {}
    while True:
        with suppress(ClientError):
            async with EventSource(url, headers=headers) as source:
                async for event in source:
                    headers["Last-Event-ID"] = event.last_event_id
                    yield event.data
        await asyncio.sleep(PAUSE_S)


def chromium(url: str) -> Iterator[str]:
    import shutil
    from queue import SimpleQueue

    from playwright.sync_api import sync_playwright

    told: SimpleQueue[str] = SimpleQueue()
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(
            executable_path=shutil.which("chromium"), args=["--no-sandbox", "--disable-gpu"]
        )
        page = browser.new_page()
        page.expose_function("tell", told.put)
        page.goto(url.replace("/v1/events", "/ui/sign-in.html"))
        page.evaluate(
            """url => {
                globalThis.source = new EventSource(url)
                for (const name of ['begin', 'message']) source.addEventListener(name, ({ data }) => tell(data))
            }""",
            url,
        )
        while True:
            page.wait_for_timeout(100)
            while not told.empty():
                yield told.get()


async def tell(url: str) -> None:
    async for data in aiohttp_sse_client(url):
        show(data)


def show(data: str) -> None:
    if data:
        event = json.loads(data)
        sys.stdout.write(f"{event.get('id', 'begin')}\n")
        sys.stdout.flush()


if __name__ == "__main__":
    library, address = sys.argv[1:]
    if library == "aiohttp-sse-client":
        asyncio.run(tell(address))
    for text in {"httpx-sse": httpx_sse, "sseclient": sseclient, "chromium": chromium}[library](
        address
    ):
        show(text)
