"""One application under each program that copies or patches its process. What was acknowledged must be stored once.

The programs run in the script's environment, with their defaults.
"""

import json
import os
import signal
import socket
import subprocess
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final
from urllib.request import urlopen

import pytest

import raftq
from free_ports import free_address
from tests.support.postgres.server import fresh_flags, shared_server
from tests.support.processes.cluster import until
from tests.support.processes.node import REPOSITORY, NodeProcess, child_environment

PROGRAMS: Final = REPOSITORY / ".venv/hosts/bin"
ORDERS: Final = 12
# Less than the time after which a server kills its workers: 30 s in gunicorn, 60 s in uWSGI.
STOP_S: Final = 25

SHOP: Final = """
import asyncio, raftq
from opentelemetry import trace
from raftq.adapters.opentelemetry import trace_jobs

app, client = raftq.App("/shop"), raftq.Client()
trace_jobs(app)

@app.job(keep="1h", attempts=1)
def charge(number: int) -> str:
    client.put("/charged", number)
    return format(trace.get_current_span().get_span_context().trace_id, "032x")

@app.job(keep="1h", attempts=1)
async def double(number: int) -> int:
    return 2 * number

def pack(number: int) -> int:
    client.put("/packed", number)
    return number

@app.workflow(keep="1h")
async def ship(flow, number: int) -> list[int]:
    async def packed():
        return await flow.step(pack, number)
    return await asyncio.gather(packed(), flow.child(double, number))

def order(number):
    '''Put a task, and run a job and a workflow. Return the id of the job's trace.'''
    client.put("/ordered", number)
    job, workflow = charge.enqueue(number), ship.enqueue(number)
    assert workflow.result(timeout=60) == [number, 2 * number]
    return job.result(timeout=60)
"""
WEB: Final = """
import contextlib, os, threading, celery, raftq.adapters.celery, shop
from unittest import mock

mails = celery.Celery(broker=os.environ["BROKER"])
if os.environ["BEFORE_FORK"] == "lookup":  # that never ends
    with mock.patch("socket.getaddrinfo", lambda *_, **__: threading.Event().wait()):
        with contextlib.suppress(raftq.ConnectionLost), raftq.Client(timeout=2) as impatient:
            impatient.time()
if os.environ["BEFORE_FORK"] == "calls":
    shop.client.time()
    shop.app.client.time()
    mails.connection().ensure_connection()

def application(environ, start_response):
    number = int(environ["QUERY_STRING"])
    shop.order(number)
    mails.send_task("mail", [number])
    start_response("200 OK", [])
    return [str(os.getpid()).encode()]
"""
GEVENT: Final = "from gevent import monkey; monkey.patch_all()\n"


class Project:
    """A directory with the application, and the processes that run it."""

    def __init__(self, folder: Path, node: NodeProcess, stack: ExitStack) -> None:
        self.folder, self.node, self._stack = folder, node, stack
        self.client = stack.enter_context(raftq.Client(node.text_url))
        self.variables = {"RAFTQ_URL": node.text_url}
        self.write("shop", SHOP)

    def write(self, module: str, text: str) -> None:
        (self.folder / f"{module}.py").write_text(text)

    def start(self, *command: str, **options: Any) -> "subprocess.Popen[str]":
        """Start a program. When the test ends, it is killed with its children."""
        path = f"{PROGRAMS}{os.pathsep}{os.environ['PATH']}"
        env = child_environment({"PATH": path, **self.variables})
        process = subprocess.Popen(
            command, cwd=self.folder, env=env, text=True, start_new_session=True, **options
        )
        self._stack.enter_context(process)
        self._stack.callback(_kill_group, process.pid)
        return process

    def run(self, program: str, wrapper: Sequence[str] = ()) -> Any:
        """Run a Python program to its end, and return its variable ``result``."""
        self.write("program", f"result = None\n{program}\nimport json; print(json.dumps(result))")
        process = self.start(*wrapper, "python", "program.py", stdout=subprocess.PIPE)
        output, _ = process.communicate(timeout=90)
        assert process.returncode == 0
        return json.loads(output.splitlines()[-1])

    def assert_stored_once(self, orders: int) -> None:
        for queue in ("/ordered", "/charged", "/packed"):
            assert sorted(task.value for task in self.client.tasks(queue)) == [*range(orders)], (
                queue
            )


def _kill_group(pid: int) -> None:
    with suppress(ProcessLookupError):
        os.killpg(pid, signal.SIGKILL)


def _is_listening(address: str) -> bool:
    host, _, port = address.partition(":")
    with socket.socket() as probe:
        return probe.connect_ex((host, int(port))) == 0


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Project]:
    with NodeProcess(tmp_path / "node") as node, ExitStack() as stack:
        yield Project(tmp_path, node, stack)


# uWSGI 2.0.31 loads the application and then forks in C, without the hooks of ``os.register_at_fork``
# (https://github.com/unbit/uwsgi/issues/1978). At exit, each worker waits for the parent's non-daemon threads, which do
# not exist there. SIGTERM would reload it.
UWSGI: Final = ("uwsgi --master --processes 2 --module web --http-socket", signal.SIGINT)
# With gevent 26.9.0, patched threads are greenlets, which survive a fork.
UWSGI_GEVENT: Final = (UWSGI[0].replace("--master", "--master --gevent 8"), signal.SIGINT)
# gunicorn 27.0.1 forks with ``os.fork``, after it has loaded the application if it has ``--preload``.
GUNICORN: Final = ("gunicorn web --preload --workers 2 --bind", signal.SIGTERM)
GUNICORN_GEVENT: Final = (GUNICORN[0].replace("web", "web --worker-class gevent"), signal.SIGTERM)


@pytest.mark.parametrize(
    ("server", "protocol", "before_fork"),
    [
        pytest.param(UWSGI, "text_url", "", id="uwsgi"),
        pytest.param(UWSGI, "text_url", "lookup", id="uwsgi during a name lookup"),
        pytest.param(UWSGI, "text_url", "calls", id="uwsgi after a call"),
        pytest.param(UWSGI, "http_url", "calls", id="uwsgi after a call over http"),
        pytest.param(UWSGI_GEVENT, "text_url", "calls", id="uwsgi with gevent after a call"),
        pytest.param(GUNICORN, "text_url", "calls", id="gunicorn after a call"),
        pytest.param(GUNICORN_GEVENT, "text_url", "calls", id="gunicorn with gevent after a call"),
    ],
)
def test_forking_server_stores_each_write_once_and_stops(
    project, server, protocol, before_fork
) -> None:
    (command, stop_signal), address = server, free_address()
    project.start("raftq", "work", "shop", "--concurrency", "8")
    project.write("web", (GEVENT if "gevent" in command else "") + WEB)
    project.variables |= {
        # A host name, because its lookup needs a thread.
        "RAFTQ_URL": getattr(project.node, protocol).replace("127.0.0.1", "localhost"),
        "BROKER": f"{project.node.text_url}/mails",
        "BEFORE_FORK": before_fork,
    }
    process = project.start(*command.split(), address)
    until(lambda: _is_listening(address), "the server listens")

    def order(number: int) -> bytes:
        with urlopen(f"http://{address}/?{number}", timeout=90) as response:
            return bytes(response.read())

    pids: list[bytes] = []
    with ThreadPoolExecutor(4) as browsers:
        while len(set(pids)) < 2:  # until both processes have served requests
            pids += browsers.map(order, range(len(pids), len(pids) + ORDERS))
    project.assert_stored_once(len(pids))
    assert len(project.client.tasks("/mails/celery")) == len(pids)
    process.send_signal(stop_signal)
    assert process.wait(STOP_S) == 0


# opentelemetry-instrumentation-asyncio 0.66b2 awaits the coroutine that ``asyncio.run_coroutine_threadsafe`` gets in
# one of its own. ddtrace 4.16.1 does so in ``BaseEventLoop.create_task``, but only while a span is active.
# ``OTEL_TRACES_EXPORTER=none`` would turn ddtrace off.
NO_EXPORTERS: Final = {f"OTEL_{it}_EXPORTER": "none" for it in ("TRACES", "METRICS", "LOGS")}
OPENTELEMETRY_SPAN: Final = """
from opentelemetry import trace
with trace.get_tracer("shop").start_as_current_span("request") as span:
    trace_id = span.get_span_context().trace_id
"""
DATADOG_SPAN: Final = """
from ddtrace.trace import tracer
assert tracer.enabled
with tracer.trace("request") as span:
    trace_id = span.trace_id
"""


@pytest.mark.parametrize(
    ("tracer", "variables", "span", "joins"),
    [
        ("opentelemetry-instrument", NO_EXPORTERS, OPENTELEMETRY_SPAN, True),
        # ddtrace 4.16.1 implements OpenTelemetry's API, which ``trace_jobs`` uses, only with this variable.
        ("ddtrace-run", {"DD_TRACE_OTEL_ENABLED": "true"}, DATADOG_SPAN, True),
        ("ddtrace-run", {}, DATADOG_SPAN, False),
    ],
    ids=["opentelemetry", "ddtrace with opentelemetry's api", "ddtrace"],
)
def test_calls_work_in_span_of_tracer_and_job_joins_its_trace(
    project, tracer, variables, span, joins
) -> None:
    project.variables |= variables
    project.start(tracer, "raftq", "work", "shop", "--processes", "2")
    program = f"import shop{span}    result = trace_id, [shop.order(n) for n in range({ORDERS})]"
    trace_id, of_jobs = project.run(program, [tracer])
    project.assert_stored_once(ORDERS)
    assert trace_id
    assert {int(it, 16) for it in of_jobs} == {trace_id if joins else 0}


def test_enqueue_joins_transaction_of_psycopg2_under_ddtrace(tmp_path: Path) -> None:
    # With ddtrace 4.16.1, ``psycopg2.connect`` returns a proxy, whose ``type()`` is not psycopg2's class.
    program = """
import os, psycopg2, shop
connection = psycopg2.connect(os.environ["DSN"])
assert type(connection) is not connection.__class__
for number, end in enumerate([connection.rollback, connection.commit]):
    shop.charge.options(connection=connection).enqueue(number)
    end()
"""
    with ExitStack() as stack:
        flags = stack.enter_context(fresh_flags(shared_server()))
        project = Project(tmp_path, stack.enter_context(NodeProcess(tmp_path / "n", *flags)), stack)
        project.variables |= {
            "DSN": flags[flags.index("--postgres-dsn") + 1],
            "RAFTQ_POSTGRES_SCHEMA": flags[flags.index("--postgres-schema") + 1],
        }
        project.run(program, ["ddtrace-run"])
        assert [task.value for task in project.client.tasks("/shop/charge")] == [{"number": 1}]


# nest_asyncio 1.6.0 binds ``asyncio.Task`` and ``asyncio.Future`` to the pure-Python classes.
NEST: Final = "\nimport nest_asyncio; nest_asyncio.apply()\n"
# freezegun 1.5.5 replaces ``time.monotonic``, which asyncio's timers read, and each module's references to it.
FREEZE: Final = "\nimport freezegun; freezegun.freeze_time('2030-01-01').start()\n"


@pytest.mark.parametrize("patch", [NEST, FREEZE], ids=["nest_asyncio", "freezegun"])
@pytest.mark.parametrize("is_before_import", [True, False], ids=["before import", "after import"])
def test_job_and_workflow_finish_in_patched_processes(project, patch, is_before_import) -> None:
    project.write("shop", patch + SHOP if is_before_import else SHOP + patch)
    project.start("python", "-c", "import shop; shop.app.worker().run()")
    project.run(f"import shop\nfor n in range({ORDERS}): shop.order(n)")
    project.assert_stored_once(ORDERS)


@pytest.mark.parametrize("is_before_import", [True, False], ids=["before import", "after import"])
def test_timeouts_end_under_freezegun(project, is_before_import) -> None:
    project.write("shop", FREEZE + SHOP if is_before_import else SHOP + FREEZE)
    program = """
import shop, raftq
result = []
for call in (
    lambda: shop.charge.enqueue(1).result(timeout=0.5),
    raftq.Client("raftq://127.0.0.1:1", timeout=0.5).time,
    raftq.Client("http://127.0.0.1:1", timeout=0.5).time,
):
    try:
        call()
    except (TimeoutError, raftq.ConnectionLost) as error:
        result.append(isinstance(error, raftq.ConnectionLost))
"""
    assert project.run(program) == [False, True, True]


def test_async_timeout_ends_under_freezegun_with_real_asyncio(project) -> None:
    program = """
import asyncio, freezegun, raftq
async def claim():
    async with raftq.AsyncClient("raftq://127.0.0.1:1", timeout=0.5) as client:
        await client.claim("/empty")
with freezegun.freeze_time("2030-01-01", real_asyncio=True):
    try:
        asyncio.run(claim())
    except raftq.ConnectionLost:
        result = "timed out"
"""
    assert project.run(program) == "timed out"


# gevent 26.9.0 makes ``queue.Queue`` a C type, which a worker cannot patch. With eventlet 0.41.4, a ``def`` job hangs.
@pytest.mark.parametrize(
    "patch", [GEVENT, "import eventlet; eventlet.monkey_patch()\n"], ids=["gevent", "eventlet"]
)
def test_work_refuses_app_that_has_patched_threads(project, patch) -> None:
    project.write("shop", patch + SHOP)
    worker = project.start("raftq", "work", "shop", stderr=subprocess.PIPE)
    _, errors = worker.communicate(timeout=60)
    assert worker.returncode != 0
    assert "a module that only your web server imports" in errors
