"""A node with tokens and tasks in each state, and a browser for its dashboard."""

import asyncio
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any, Literal

from playwright.sync_api import Browser, ConsoleMessage, Page, Playwright, expect

from raftq import App, AsyncClient, Client, Credentials, Task
from tests.support import requirements
from tests.support.auth.tokens import secret_of
from tests.support.processes.node import NodeProcess

HOSTILE = "<img src=x onerror=alert(1)>\"'</script>"
TRACEBACK = f"""KeyError: {HOSTILE}

Traceback (most recent call last):
  File "/srv/shop.py", line 7, in charge
    price = prices[order]
KeyError: {HOSTILE}"""
WAIT_MS = 60_000  # long enough for a busy machine
expect.set_options(timeout=WAIT_MS)


def launch_browser(playwright: Playwright) -> Browser:
    """Start Chromium. Its headless shell is preferred, because that opens a page in a third of the time."""
    program = shutil.which("chromium-headless-shell") or requirements.program("chromium")
    return playwright.chromium.launch(
        executable_path=program, args=["--no-sandbox", "--disable-gpu"]
    )


def navigate(page: Page, path: str) -> None:
    """Follow a link, which is quicker than loading the dashboard again, and wait for the new page's data."""
    page.evaluate("path => navigation.navigate(path).finished.then(() => {})", path)
    page.evaluate("document.querySelector('main > *').refresh()")


def freeze(page: Page) -> None:
    """Keep the page from loading new data, as between two refreshes."""
    page.evaluate(
        "Object.assign(document.querySelector('main > *'), { show: () => true }).refresh()"
    )


class Shop:
    """A node with sample data, and a browser that records its pages' errors."""

    def __init__(
        self,
        node: NodeProcess,
        client: Client,
        browser: Browser,
        credentials: Credentials | None = None,
    ) -> None:
        self._credentials = credentials or Credentials(token=secret_of("ada"))
        self.node = node
        self.client = client
        self.browser = browser
        self.errors: list[str] = []

    def open(
        self,
        path: str,
        token: str = "ada",
        scheme: Literal["light", "dark"] = "light",
        **options: Any,
    ) -> Page:
        context = self.browser.new_context(color_scheme=scheme, reduced_motion="reduce", **options)
        context.set_default_timeout(WAIT_MS)
        context.add_init_script(f"sessionStorage.setItem('raftq-token', '{secret_of(token)}')")
        # Pages must work without Intl, because creating its first formatter takes longer than any of their own work.
        context.add_init_script("delete globalThis.Intl")
        page = context.new_page()
        page.on("pageerror", lambda error: self.errors.append(f"{path}: {error}"))
        page.on("console", lambda message: self._record(path, message))
        page.on("dialog", lambda dialog: self.errors.append(f"{path}: {dialog.message}"))
        page.goto(f"{self.node.http_url}/ui/{path}")
        expect(page.locator("main h1, main h2").first).to_be_visible(timeout=WAIT_MS)
        return page

    def _record(self, path: str, message: ConsoleMessage) -> None:
        """Record a console message, except the 404 for a task that ended before its wait reason was fetched."""
        if not ("404" in message.text and message.location["url"].endswith("/reason")):
            self.errors.append(f"{path}: {message.text} ({message.location['url']})")

    def errors_but_not_found(self) -> list[str]:
        """Clear the errors, and return all except 404s, which a page gets while it polls a deleted task."""
        errors, self.errors = self.errors, []
        return [error for error in errors if "status of 404" not in error]

    @contextmanager
    def worker(self, app: App, **options: Any) -> Iterator[None]:
        """Run an app's worker in another thread."""
        loop = asyncio.new_event_loop()
        stop = asyncio.Event()

        async def serve() -> None:
            async with AsyncClient(self.node.text_url, credentials=self._credentials) as client:
                running = app.worker(client=client, concurrency=4, **options)
                served = asyncio.create_task(running.serve())
                await stop.wait()
                running.stop()
                await served

        with ThreadPoolExecutor(1) as pool:
            done = pool.submit(loop.run_until_complete, serve())
            try:
                yield
            finally:
                loop.call_soon_threadsafe(stop.set)
                done.result()
        loop.close()

    def failed_task(self, queue: str, err: str = TRACEBACK) -> Task:
        """Create a dead-lettered task."""
        task = self.client.put(queue, {"order": 7, HOSTILE: HOSTILE})
        change = task.change(queue=f"{queue}/err", delay=0, attempt=5, err=err)
        return self.client.modify(changes=[change]).changed[0]
