"""raftq works in a process that other software has copied or patched.

These tests imitate that software. ``scripts/e2e hosts`` runs the real programs, and says how each one behaves.
"""

import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final
from uuid import uuid4

import pytest
from tests.support.processes.node import NodeProcess, child_environment

import raftq

Run = Callable[..., str]

# ``in_child`` forks as uWSGI does, without the hooks of ``os.register_at_fork``. The child exits normally.
PRELUDE: Final = """
import asyncio, ctypes, gc, os, signal, sys, threading, time, raftq
QUEUE = os.environ["QUEUE"]
def in_child(function, fork=ctypes.PyDLL(None).fork):
    if not (pid := fork()):
        signal.alarm(20)
        function()
        sys.exit()
    assert os.waitpid(pid, 0)[1] == 0
"""
GEVENT: Final = "from gevent import monkey; monkey.patch_all(); import gevent\n"
# As a tracer does, await each coroutine in another one.
WRAPPING_TASK_FACTORY: Final = """
async def traced(coroutine):
    return await coroutine
class Policy(asyncio.DefaultEventLoopPolicy):
    def new_event_loop(self):
        loop = super().new_event_loop()
        loop.set_task_factory(lambda loop, work, **options: asyncio.Task(traced(work), loop=loop, **options))
        return loop
asyncio.set_event_loop_policy(Policy())
"""


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    with NodeProcess(tmp_path_factory.mktemp("hosts") / "node", "--backend", "memory") as node:
        yield node


@pytest.fixture
def queue() -> str:
    return f"/{uuid4().hex}"


@pytest.fixture
def run(node: NodeProcess, queue: str) -> Run:
    """Return a function that runs a program and returns its output. The program must print no error or warning."""

    def run(program: str, *, first: str = "", url: str = node.text_url) -> str:
        ran = subprocess.run(
            [sys.executable, "-W", "ignore::DeprecationWarning", "-c", first + PRELUDE + program],
            env=child_environment({"RAFTQ_URL": url, "QUEUE": queue, "PYTHONUNBUFFERED": "1"}),
            capture_output=True,
            text=True,
            timeout=40,
            check=False,
        )
        assert (ran.returncode, ran.stderr) == (0, ""), ran.stderr
        return ran.stdout.strip()

    return run


@pytest.fixture
def stored(node: NodeProcess, queue: str) -> Iterator[Callable[[], list[int]]]:
    with raftq.Client(node.text_url) as client:
        yield lambda: sorted(task.value for task in client.tasks(queue))


@pytest.mark.parametrize(
    "before",
    [
        pytest.param("", id="unused client"),
        pytest.param("client.time(); client.time()", id="connected client"),
        pytest.param("os.getpid = lambda pid=os.getpid(): pid", id="copies keep the pid"),
    ],
)
def test_put_is_stored_once_in_each_copy_of_process(run, stored, before) -> None:
    run(f"""
client = raftq.Client()
{before}
for _ in range(2):
    in_child(lambda: [client.put(QUEUE, n) for n in range(3)])
client.put(QUEUE, 3)
""")
    assert stored() == [0, 0, 1, 1, 2, 2, 3]


def test_client_gets_own_claimant_after_fork_without_hooks(run) -> None:
    claimants = run("""
client = raftq.Client()
print(client.claimant)
in_child(lambda: print(client.claimant))
print(client.claimant)
""").split()
    assert claimants[0] == claimants[2] != claimants[1]


def test_celery_publishes_once_after_fork_without_hooks(run, node, queue) -> None:
    run("""
import celery, raftq.adapters.celery
app = celery.Celery(broker=os.environ["RAFTQ_URL"] + QUEUE)
app.send_task("first")
for _ in range(2):
    in_child(lambda: [app.send_task("later") for _ in range(2)])
""")
    with raftq.Client(node.text_url) as client:
        assert len(client.tasks(f"{queue}/celery")) == 5


def test_async_client_raises_after_fork_without_hooks(run) -> None:
    assert "forked" in run("""
client = raftq.AsyncClient()
def call():
    try:
        asyncio.run(client.time())
    except raftq.MisuseError as error:
        print(error)
in_child(call)
""")


@pytest.mark.skipif(sys.platform != "linux", reason="reads the state of epoll in /proc")
def test_async_client_close_in_child_leaves_sockets_of_parent_watched(run) -> None:
    run("""
loop, client = asyncio.new_event_loop(), raftq.AsyncClient()
loop.run_until_complete(client.time())
def watched():
    with open(f"/proc/self/fdinfo/{loop._selector.fileno()}") as file:
        return file.read().count("tfd:")
before = watched()
in_child(lambda: (loop.run_until_complete(client.close()), os._exit(0)), os.fork)
assert watched() == before
loop.run_until_complete(client.close())
""")


@pytest.mark.parametrize("protocol", ["text_url", "http_url"])
def test_client_starts_no_thread_that_python_joins_at_exit(run, node, protocol) -> None:
    program = """
start = threading.Thread.start
def start_daemon(thread):
    assert thread.daemon, thread
    start(thread)
threading.Thread.start = start_daemon
client = raftq.Client()
client.time()
in_child(client.time)
"""
    run(program, url=getattr(node, protocol).replace("127.0.0.1", "localhost"))


def test_resource_opens_in_child_that_was_forked_while_it_opened(run) -> None:
    program = """
app, parent, opening = raftq.App(QUEUE), os.getpid(), threading.Event()
@app.resource
def database():
    if os.getpid() == parent:
        opening.set()
        threading.Event().wait()
    yield "open"
threading.Thread(target=database, daemon=True).start()
opening.wait()
in_child(lambda: print(database()), os.fork)
"""
    assert run(program) == "open"


def test_app_connects_in_child_that_was_forked_while_it_created_its_client(run, stored) -> None:
    run("""
app, creating = raftq.App(QUEUE), threading.Event()
def create_slowly(self, *args, create=raftq.Client.__init__, **options):
    if not creating.is_set():
        creating.set()
        threading.Event().wait()
    create(self, *args, **options)
raftq.Client.__init__ = create_slowly
threading.Thread(target=lambda: app.client, daemon=True).start()
creating.wait()
in_child(lambda: app.client.put(QUEUE, 1), os.fork)
""")
    assert stored() == [1]


@pytest.mark.parametrize("fork", ["os.fork", "ctypes.PyDLL(None).fork"])
def test_client_under_gevent_leaves_responses_of_parent_alone_after_fork(run, stored, fork) -> None:
    program = f"""
client, parent = raftq.Client(), os.getpid()
client.time()
def claim():
    client.claim(QUEUE + "/later", wait="30s")
    assert os.getpid() == parent
claiming = gevent.spawn(claim)
client.time()
if not (pid := {fork}()):
    signal.alarm(20)
    client.put(QUEUE + "/later")  # the parent gets the response to its claim
    for n in range(3):
        client.put(QUEUE, n)
    os._exit(claiming.ready())
assert monkey.get_original("os", "waitpid")(pid, 0)[1] == 0  # blocks the parent's loop
claiming.get(timeout=20)
"""
    run(program, first=GEVENT.replace("patch_all()", "patch_all(signal=False)"))
    assert stored() == [0, 1, 2]


def test_unclosed_client_can_be_collected_in_hub_of_gevent(run) -> None:
    program = """
clients = [raftq.Client()]
clients[0].time()
gevent.get_hub().loop.run_callback(lambda: (clients.clear(), gc.collect()))
gevent.idle()
assert not clients
"""
    run(program, first=GEVENT)


@pytest.mark.parametrize("protocol", ["text_url", "http_url"])
def test_put_works_with_task_factory_that_wraps_coroutines(run, node, stored, protocol) -> None:
    program = "client = raftq.Client(); client.put(QUEUE, 1); client.put(QUEUE, 2)"
    run(WRAPPING_TASK_FACTORY + program, url=getattr(node, protocol))
    assert stored() == [1, 2]


@pytest.mark.parametrize("method", ["call", "run"])
def test_keyboard_interrupt_before_first_step_of_loop_cancels_call(run, method) -> None:
    program = f"""
from concurrent.futures import Future
from raftq.client.sync_client import bridge_of
from raftq.transport.event_loop import enter_loop
client, interrupted, cancelled = raftq.Client(), threading.Event(), threading.Event()
async def running_loop(_):
    return asyncio.get_running_loop()
bridge_of(client).run(running_loop).call_soon_threadsafe(interrupted.wait)
async def wait(_):
    try:
        await enter_loop()
        await asyncio.Event().wait()
    except asyncio.CancelledError:
        cancelled.set()
        raise
def interrupt(_):
    raise KeyboardInterrupt
result, Future.result = Future.result, interrupt
try:
    bridge_of(client).{method}(wait)
except KeyboardInterrupt:
    Future.result = result
    interrupted.set()
assert cancelled.wait(20)
client.close()
"""
    run(WRAPPING_TASK_FACTORY + program)


def test_close_after_keyboard_interrupt_releases_what_the_claim_got(run, node, queue) -> None:
    program = """
from concurrent.futures import Future
from raftq.client.sync_client import bridge_of
client, producer, closing = raftq.Client(), raftq.Client(), threading.Event()
async def running_loop(_):
    return asyncio.get_running_loop()
loop = bridge_of(client).run(running_loop)
client.time()
def interrupt(_):
    Future.result = result
    bridge_of(client).run(lambda it: it.time())  # the loop sends the claim first
    is_blocked = threading.Event()
    loop.call_soon_threadsafe(lambda: (is_blocked.set(), closing.wait()))
    is_blocked.wait()
    producer.put(QUEUE)
    while not producer.tasks(QUEUE)[0].claims:
        pass
    raise KeyboardInterrupt
result, Future.result = Future.result, interrupt
try:
    client.claim(QUEUE, wait="30s", lease="1h")
except KeyboardInterrupt:
    join = threading.Thread.join
    threading.Thread.join = lambda *args: (closing.set(), join(*args))
    client.close()
"""
    run(program)
    with raftq.Client(node.text_url) as client:
        assert client.claim(queue)


@pytest.mark.parametrize("before", ["", "import raftq.workflows.loop"])
def test_workflow_finishes_after_asyncio_classes_are_rebound(run, before) -> None:
    program = f"""
{before}
asyncio.Task = asyncio.tasks.Task = asyncio.tasks._PyTask  # as nest_asyncio does
asyncio.Future = asyncio.futures.Future = asyncio.futures._PyFuture
from raftq.testing import InMemoryApp
app = raftq.App(QUEUE)
def double(n: int) -> int:
    return 2 * n
@app.workflow(keep="1h")
async def both(flow) -> list[int]:
    return await asyncio.gather(flow.step(double, 1), flow.step(double, 2))
with InMemoryApp(app) as tested:
    job = both.enqueue()
    tested.advance()
    print(job.result())
"""
    assert run(program) == "[2, 4]"


def test_result_times_out_while_monotonic_clock_is_frozen(run) -> None:
    program = """
app = raftq.App(QUEUE)
@app.job(keep="1h")
def never_run() -> None: ...
job = never_run.enqueue()
time.monotonic = lambda: 1e9  # as freezegun does
try:
    job.result(timeout=0.1)
except TimeoutError:
    print("timed out")
try:
    raftq.Client("raftq://127.0.0.1:1", timeout=0.1).time()
except raftq.ConnectionLost:
    print("no node")
"""
    assert run(program) == "timed out\nno node"


@pytest.mark.parametrize(
    "words", [["shop"], ["shop", "--processes", "2"], ["/q", "--handler", "shop:send"]]
)
def test_work_refuses_app_that_has_patched_threads(node, tmp_path: Path, words) -> None:
    app = "import raftq\napp = raftq.App('/shop')\n@app.job\ndef send(task=None): ...\n"
    (tmp_path / "shop.py").write_text(GEVENT + app)
    ran = subprocess.run(
        [sys.executable, "-m", "raftq.cli", "work", *words],
        cwd=tmp_path,
        env=child_environment({"RAFTQ_URL": node.text_url}),
        capture_output=True,
        text=True,
        timeout=40,
        check=False,
    )
    assert ran.returncode != 0
    assert "a module that only your web server imports" in ran.stderr
    assert "Traceback" not in ran.stderr
