"""Every Python example of the documents does what it says, against a node."""

import asyncio
import re
import runpy
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any, Final, get_args

import pytest
from fastapi.testclient import TestClient

import raftq
from raftq.testing import InMemoryApp
from raftq.wire.documents import JobState
from raftq_cluster.backends.memory import MemoryBackend
from raftq_cluster.servers.text.server import TextServer
from raftq_cluster.service.access.authentication import Authenticator
from raftq_cluster.service.service import Service

ROOT: Final = Path(__file__).resolve().parents[3]
DOCUMENTS: Final = (
    "docs/tenants.md", *(f"docs/jobs/{page.name}" for page in sorted(ROOT.glob("docs/jobs/*.md"))),
    "docs/jobs.md", "docs/history.md", "docs/client.md", "docs/worker.md", "docs/frameworks.md", "README.md",
    "docs/examples.md",
)  # fmt: skip
DEFAULT_URL: Final = "raftq://127.0.0.1:7979"
WAIT_MS: Final = 30_000
PYTHON_BLOCK: Final = re.compile(r"^```python\n(.*?)^```", re.MULTILINE | re.DOTALL)


def examples() -> Iterator[tuple[str, str]]:
    for document in DOCUMENTS:
        # The part about Django needs a project.
        text, _, _ = (ROOT / document).read_text("utf-8").partition("\n## Django\n")
        for number, code in enumerate(PYTHON_BLOCK.findall(text), 1):
            yield f"{document}-{number}", code
    # The examples of these pages extend one program.
    pages = [ROOT / "docs/workflows.md", *sorted(ROOT.glob("docs/workflows/*.md"))]
    text = "".join(page.read_text("utf-8") for page in pages)
    yield "docs/workflows.md", "".join(PYTHON_BLOCK.findall(text))
    for program in sorted((ROOT / "docs" / "examples").glob("*.py")):
        yield program.name, program.read_text("utf-8")


EXAMPLES: Final = dict(examples())


@contextmanager
def node() -> Iterator[str]:
    """A node in a thread of its own; gives its URL."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()

    async def start() -> tuple[Service, TextServer]:
        service = Service(MemoryBackend())
        await service.start()
        server = TextServer(Authenticator(service), "127.0.0.1", 0)
        await server.start()
        return service, server

    service, server = asyncio.run_coroutine_threadsafe(start(), loop).result(30)
    host, port = server.address
    try:
        yield f"raftq://{host}:{port}"
    finally:
        asyncio.run_coroutine_threadsafe(server.stop(1.0), loop).result(30)
        asyncio.run_coroutine_threadsafe(service.stop(), loop).result(30)
        loop.call_soon_threadsafe(loop.stop)
        thread.join(30)
        loop.close()


@pytest.fixture
def url(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    with node() as url:
        monkeypatch.setenv("RAFTQ_URL", url)
        yield url


@pytest.fixture
def worker_that_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let ``Worker.run`` end when its queues are empty."""
    run = raftq.Worker.run

    def run_until_empty(worker: raftq.Worker) -> None:
        def stop() -> None:
            with raftq.Client() as client:
                client.wait_empty(*worker.queues, timeout=WAIT_MS / 1_000)
            worker.stop()

        stopping = threading.Thread(target=stop)
        stopping.start()
        run(worker)
        stopping.join()

    monkeypatch.setattr(raftq.Worker, "run", run_until_empty)


def test_documentation_has_examples():
    assert len(EXAMPLES) >= 10


@pytest.mark.usefixtures("worker_that_ends")
@pytest.mark.parametrize("name", EXAMPLES)
def test_documentation_example_runs(name, url, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)  # some write files
    code = EXAMPLES[name].replace(DEFAULT_URL, url)
    module = ModuleType("example")
    if file_name := re.match(r"# (\w+)\.py\n", code):  # ``mock.patch`` imports it by that name
        monkeypatch.setitem(sys.modules, file_name[1], module)
    exec(compile(code, name, "exec"), vars(module))
    for given, test in list(vars(module).items()):
        if given.startswith("test_"):
            test()


def test_marketplace_example_prints_the_trace_of_one_order(url, capsys):
    runpy.run_path(str(ROOT / "docs/examples/marketplace.py"), run_name="__main__")
    assert sorted(capsys.readouterr().out.splitlines()) == [
        "/market/book_parcel finished",
        "/market/charge finished",
        "/market/grant_points failed order 123 has no loyalty account",
        "/market/raftq-topics/order_paid finished",
    ]


def test_ingestion_example_passes_its_own_tests():
    command = [sys.executable, "-m", "pytest", "--quiet", "-p", "no:cacheprovider"]
    subprocess.run(command, cwd=ROOT / "docs/examples/ingest", check=True)


def run_example(name: str) -> SimpleNamespace:
    names: dict[str, Any] = {"__name__": "example"}
    exec(compile(EXAMPLES[name], name, "exec"), names)
    return SimpleNamespace(**names)


def sign_up_with_fastapi(web: Any) -> int:
    return TestClient(web).post("/customers", params={"address": "ada@example.org"}).status_code


def sign_up_with_flask(web: Any) -> int:
    return web.test_client().post("/customers", data={"address": "ada@example.org"}).status_code


@pytest.mark.parametrize(
    ("number", "sign_up"), [(1, sign_up_with_fastapi), (2, sign_up_with_flask)]
)
def test_framework_example_sends_mail_or_reports_outage(number, sign_up, capsys):
    page = run_example(f"docs/frameworks.md-{number}")
    with page.jobs.inline():
        assert sign_up(page.web) == 202
    assert "mail to ada@example.org" in capsys.readouterr().out
    page.jobs.client = raftq.Client("raftq://127.0.0.1:1", timeout=0.1)
    assert sign_up(page.web) == 503


def test_workflow_examples_return_their_results():
    page = run_example("docs/workflows.md")
    with InMemoryApp(page.app) as jobs:
        expense = page.expense.enqueue(995)
        assert expense.send("approved", True)
        expected = [
            (expense, "paid 995"),
            (page.order.options(key="7").enqueue(7), "parcel 7"),
            (page.try_to_charge.enqueue(7), "receipt 7"),
            (page.purchase.enqueue(7), "parcel 7"),
            (page.bulk_order.enqueue([4, 5]), ["box 4", "box 5", "parcel 2"]),
            (page.express_order.enqueue(7), ["receipt 7", "parcel 7"]),
            (page.trusted_order.enqueue(7), ["receipt 7", "parcel 7"]),
            (page.checked_order.enqueue(7), "receipt 7"),
        ]
        subscription = page.subscription.enqueue(7)
        tracked = page.tracked_order.enqueue(7)
        jobs.advance("2h")
        assert [(handle, handle.result()) for handle, _ in expected] == expected
        assert page.app.find(expense.id).read().state == "finished"
        assert tracked.status().progress == {"stage": "shipped", "parcel": "parcel 7"}
        jobs.advance("63d")
        assert [step.kind for step in subscription.read().steps] == ["step", "timer"]


def test_update_examples_reply_reject_and_restart():
    page = run_example("docs/workflows.md")
    with InMemoryApp(page.app) as jobs:
        show = page.show.enqueue(3)
        assert show.update(page.reserve, 2) == page.buy_seats("acme", 2, "a") == 1980
        with pytest.raises(raftq.UpdateRejected):
            show.update(page.reserve, 2)
        jobs.advance("31d")
        assert [page.buy_seats("acme", 2, click) for click in "ba"] == [3960, 1980]
        assert page.account.job("acme").status().progress == {"seats": 4}


def test_concepts_page_explains_every_state():
    page = (ROOT / "docs/concepts.md").read_text("utf-8")
    assert set(re.findall(r"^\| `(\w+)` \|", page, re.MULTILINE)) == set(get_args(JobState))


def test_pytest_plugin_provides_queue_fixture(tmp_path):
    (tmp_path / "conftest.py").write_text('pytest_plugins = ["raftq.testing.pytest_plugin"]\n')
    (tmp_path / "test_mine.py").write_text(
        "def test_it(raftq_queue):\n"
        "    with raftq_queue.client() as client:\n"
        "        client.put('q', 1, delay=5)\n"
        "        assert client.claim('q') == []\n"
        "        raftq_queue.clock.jump(5_000)\n"
        "        assert client.claim('q')[0].value == 1\n"
    )
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", str(tmp_path)]
    run = subprocess.run(
        command, capture_output=True, text=True, cwd=tmp_path, timeout=600, check=False
    )
    assert "1 passed" in run.stdout, run.stdout + run.stderr
