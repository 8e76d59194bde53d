"""``raftq work``: commands and functions as handlers."""

import asyncio
import json
import os
import select
import signal
import subprocess
import sys
import textwrap

import click
import pytest
from tests.support.client.raftq_command import invoke, task
from tests.support.client.recording_client import RecordingClient
from tests.support.processes.process_end import pidfd_open

import raftq
from raftq.cli.exec_handler import ERR_BYTES_MAX, Executor, stdin_of
from raftq.cli.invocation import open_client
from raftq.cli.sample_mail_handler import send
from raftq.cli.user_code import load_apps, load_function
from raftq.cli.verbs.work import _collect_garbage_less_often
from raftq.supervisor import orphan_guard
from raftq.testing import MemoryQueue
from raftq.worker import Reject, RetryError

PATH = {"PATH": "/usr/bin:/bin"}


def execute(command, given=None, environ=PATH):
    return asyncio.run(Executor(command, environ)(given or task(value={"to": "ada"})))


# --- --exec --------------------------------------------------------------------------------------


def test_exit_code_0_is_done():
    execute("exit 0")


def test_exit_code_75_is_tried_again_with_the_end_of_stderr():
    with pytest.raises(RetryError, match=r"^exit code 75: server busy$"):
        execute("echo server busy >&2; exit 75")
    with pytest.raises(RetryError, match=r"^exit code 75: busy\nTraceback\nbusy$"):
        execute("echo Traceback >&2; echo busy >&2; exit 75")


@pytest.mark.parametrize("code", [1, 74, 76, 127])
def test_any_other_exit_code_moves_the_task(code):
    with pytest.raises(Reject, match=f"^exit code {code}$"):
        execute(f"exit {code}")


def test_a_command_that_a_signal_ended_moves_the_task():
    with pytest.raises(Reject, match=r"^ended by SIGKILL$"):
        execute("kill -9 $$")


def test_the_value_is_a_line_on_stdin_as_it_was_written(tmp_path):
    big = task(value={"n": 9007199254740993, "to": "ada"})
    out = tmp_path / "out"
    execute(f"cat > {out}", big)
    assert out.read_bytes() == b'{"n":9007199254740993,"to":"ada"}\n'


def test_bytes_are_on_stdin_as_they_are():
    assert stdin_of(task(value=b"\x00\xff")) == b"\x00\xff"


def test_a_command_need_not_read_a_large_value():
    execute("exit 0", task(value="x" * 1_000_000))


def test_the_facts_of_the_task_are_variables(tmp_path):
    out = tmp_path / "out"
    given = task("t9", 7, attempt=2, claims=3, err="a\0b", queue="emails")
    execute(f"env | grep ^RAFTQ_ | sort > {out}", given, PATH | {"RAFTQ_URL": "raftq://h:1"})
    assert out.read_text().splitlines() == [
        f"RAFTQ_TASK_AT={given.at}", "RAFTQ_TASK_ATTEMPT=2", "RAFTQ_TASK_CLAIMS=3",
        "RAFTQ_TASK_ERR=ab", "RAFTQ_TASK_ID=t9", "RAFTQ_TASK_QUEUE=emails",
        "RAFTQ_TASK_VERSION=7", "RAFTQ_URL=raftq://h:1",
    ]  # fmt: skip


def test_only_the_end_of_a_long_stderr_is_kept(capfdbinary):
    with pytest.raises(Reject) as caught:
        execute("yes x | head -c 100000 >&2; echo the end >&2; exit 1")
    assert str(caught.value).endswith("the end")
    assert len(str(caught.value)) <= ERR_BYTES_MAX + len("exit code 1: the end\n")
    assert len(capfdbinary.readouterr().err) == 100_008  # all of it was passed on


def test_a_command_whose_task_is_lost_is_ended_with_its_children(tmp_path):
    pids = tmp_path / "pids"

    async def lose() -> None:
        handler = Executor(f"sleep 600 & echo $$ $! > {pids}.new; mv {pids}.new {pids}; wait", PATH)
        running = asyncio.create_task(handler(task()))
        while not pids.exists():
            await asyncio.sleep(0)
        running.cancel()
        with pytest.raises(asyncio.CancelledError):
            await running

    asyncio.run(lose())
    shell, child = map(int, pids.read_text().split())
    assert ends_soon(shell)
    assert ends_soon(child)


def test_what_a_command_leaves_running_is_ended_and_not_waited_for(tmp_path):
    pid = tmp_path / "pid"
    execute(f"sleep 600 & echo $! > {pid}")
    assert ends_soon(int(pid.read_text()))


@pytest.mark.slow
def test_a_killed_worker_takes_its_command_along_from_the_moment_of_its_start(tmp_path):
    program = """
        import asyncio, os, signal, subprocess, sys
        from raftq import Task
        from raftq.cli import exec_handler

        class Popen(subprocess.Popen):
            def __init__(self, command, **options):
                super().__init__(command, **options)
                if command == sys.argv[1]:
                    signal.pause()  # the worker gets no further

        subprocess.Popen = Popen
        task = Task(id="t", version=1, queue="q", at=0)
        asyncio.run(exec_handler.Executor(sys.argv[1], os.environ)(task))
    """
    pids = tmp_path / "pids"
    os.mkfifo(pids)
    command = [sys.executable, "-c", textwrap.dedent(program)]
    command += [f"sleep 600 & echo $$ $! > {pids}; wait"]
    with subprocess.Popen(command) as worker:
        shell, child = map(int, pids.read_text().split())
        worker.kill()
        assert ends_soon(shell)
        assert ends_soon(child)


def test_commands_run_although_their_guard_was_killed():
    execute("exit 0")
    guard = orphan_guard.open_guard(os.getpid())
    os.kill(guard.pid, signal.SIGKILL)
    assert ends_soon(guard.pid)
    execute("exit 0")
    assert orphan_guard.open_guard(os.getpid()).pid != guard.pid


def test_a_command_ends_when_it_writes_to_a_closed_pipe():
    with pytest.raises(Reject, match=r"^ended by SIGPIPE$"):
        execute("kill -PIPE $$")


def ends_soon(pid: int) -> bool:
    try:
        process = pidfd_open(pid)
    except ProcessLookupError:
        return True
    try:
        return bool(select.select([process], [], [], 10)[0])  # readable once it has ended
    finally:
        os.close(process)


# --- the verb --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "arguments", [(), ("--exec", "x", "--handler", "a:b"), ("--exec", ""), ("--exec", " ")]
)
def test_work_wants_one_thing_to_run(arguments):
    assert invoke(RecordingClient(), "work", "q", *arguments).code == 2


def test_worker_processes_need_linux(monkeypatch):
    monkeypatch.delattr(signal, "sigtimedwait")
    ran = invoke(RecordingClient(), "work", "q", "--exec", "true", "--processes", "2")
    assert (ran.code, "need Linux" in ran.err) == (2, True)


@pytest.mark.parametrize(("before", "after"), [(700, [(5_000,)]), (9_000, [(9_000,)]), (0, [])])
def test_many_running_jobs_only_ever_make_the_garbage_collector_run_less(
    before, after, monkeypatch
):
    thresholds = []
    monkeypatch.setattr("gc.get_threshold", lambda: (before, 10, 10))
    monkeypatch.setattr("gc.set_threshold", lambda *numbers: thresholds.append(numbers))
    _collect_garbage_less_often(concurrency=100)
    assert thresholds == after


def test_a_command_does_not_run_on_uvloop():
    ran = invoke(RecordingClient(), "work", "q", "--exec", "true", "--uvloop")
    assert (ran.code, "--uvloop cannot start a command" in ran.err) == (2, True)


@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("app", "is not MODULE:FUNCTION"), (":f", "is not MODULE:FUNCTION"),
        ("no_such_module_here:f", "ModuleNotFoundError"), ("json:nope", "AttributeError"),
        ("sys:path", "is not a function"), ("broken_app:f", "ZeroDivisionError"),
    ],
)  # fmt: skip
def test_a_handler_that_is_none_is_refused(name, words, tmp_path, monkeypatch):
    (tmp_path / "broken_app.py").write_text("1 / 0")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    ran = invoke(RecordingClient(), "work", "q", "--handler", name)
    assert ran.code == 2
    assert words in ran.err


def test_a_module_that_breaks_is_told_with_the_line_of_its_own_that_did_it(tmp_path, monkeypatch):
    (tmp_path / "broken_shop.py").write_text("import json\n\nprices = json.loads('{')\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    ran = invoke(RecordingClient(), "work", "broken_shop")
    assert ran.code == 2
    assert f"at {tmp_path}/broken_shop.py, line 3: prices = json.loads('{{')" in ran.err
    assert "Traceback" not in ran.err
    assert ran.err.endswith("next: change the module, then start the worker again\n")
    (tmp_path / "needy_shop.py").write_text("import no_such_package")
    assert "next: install no_such_package," in invoke(RecordingClient(), "work", "needy_shop").err
    ran = invoke(RecordingClient(), "work", "broken_shop", env={"RAFTQ_DEBUG": "1"})
    assert "Traceback" in ran.err
    assert "raw_decode" in ran.err


def test_a_file_is_refused_with_the_name_of_its_module(tmp_path, monkeypatch):
    (tmp_path / "shop.py").touch()
    (tmp_path / "elsewhere").mkdir()
    monkeypatch.chdir(tmp_path)
    for path in ("./shop.py", f"{tmp_path}/shop.py"):
        assert "module: write shop\n" in invoke(RecordingClient(), "work", path).err
    monkeypatch.chdir(tmp_path / "elsewhere")
    ran = invoke(RecordingClient(), "work", "../shop.py")
    assert f"change to the folder {tmp_path}, and write shop\n" in ran.err


def test_a_function_is_found_in_the_working_directory(tmp_path, monkeypatch):
    (tmp_path / "my_handlers.py").write_text("class C:\n    @staticmethod\n    def f(task): ...\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    assert load_function("my_handlers:C.f").__name__ == "f"


@pytest.mark.parametrize("words", [["shop:app"], ["-A", "shop"], ["-A", "shop:app", "worker"]])
def test_words_of_celery_are_told_ours(words):
    ran = invoke(RecordingClient(), "work", *words)
    assert ran.code == 2
    assert "raftq work shop\n" in ran.err


def test_who_names_queues_for_a_worker_hears_how_to_divide_jobs_among_workers():
    ran = invoke(RecordingClient(), "work", "shop", "-c", "4", "-Q", "slow")
    assert "in another module, with an App of their own" in ran.err


def test_a_module_that_enqueues_a_job_when_it_is_loaded_is_refused(tmp_path, monkeypatch):
    code = "import raftq\n@raftq.App('/hasty').job\ndef send(): ...\nsend.enqueue()\n"
    (tmp_path / "hasty_shop.py").write_text(code)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    with pytest.raises(click.UsageError, match=r"each worker .*\n  at .*line 4: send.enqueue"):
        load_apps(("hasty_shop",))


def test_a_package_is_loaded_whole_but_for_programs_and_tests(tmp_path, monkeypatch):
    package = tmp_path / "whole_shop"
    for name, code in {
        "__init__": "import raftq\napp = raftq.App('/shop')",
        "__main__": "raise SystemExit",
        "mail/__init__": "",
        "mail/jobs": "from whole_shop import app\n@app.job\ndef send(): ...",
        "tests/test_mail": "import no_such_module",
        "tests/__init__": "import no_such_module",
    }.items():
        path = package / f"{name}.py"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(code)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    (app,) = load_apps(("whole_shop",))
    assert list(app.functions) == ["/shop/send"]
    (package / "mail" / "more.py").write_text("import no_such_module")
    with pytest.raises(click.UsageError, match=r"whole_shop\.mail\.more: ModuleNotFoundError"):
        load_apps(("whole_shop",))


def test_looking_for_apps_does_not_load_settings_that_a_module_has_imported(tmp_path, monkeypatch):
    code = "import raftq\nclass Lazy:\n    __class__ = property(lambda self: 1 / 0)\n"
    (tmp_path / "lazy_shop.py").write_text(f"{code}settings, app = Lazy(), raftq.App('/lazy')\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    (app,) = load_apps(("lazy_shop",))
    assert app.path == "/lazy"


class Nowhere:
    """Writes down where a command wants to go, and ends it."""

    def __init__(self) -> None:
        self.asked: list[str] = []

    def connect(self, url, **_options):
        self.asked.append(url)
        raise raftq.InvalidRequest("there is no such place")


def test_a_worker_goes_where_its_app_enqueues_unless_the_command_names_other_nodes(
    tmp_path, monkeypatch
):
    (tmp_path / "far_shop.py").write_text(
        "import raftq\napp = raftq.App('/far', ['raftq://n1:1', 'raftq://n2:1'])\n@app.job\ndef send(): ..."
    )
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    nowhere = Nowhere()
    work, url = ("work", "far_shop"), ("--url", "raftq://n3:1")
    for words in (work, (*work, *url), (*url, *work)):
        invoke(nowhere, *words, env={"RAFTQ_URL": "raftq://n4:1"})
    assert nowhere.asked == ["raftq://n1:1,raftq://n2:1", "raftq://n3:1", "raftq://n3:1"]


def test_a_worker_of_apps_with_different_nodes_is_refused_unless_the_command_names_the_nodes(
    tmp_path, monkeypatch
):
    (tmp_path / "two_shops.py").write_text(
        "import raftq\nbank = raftq.App('/bank', 'raftq://n9:1')\n@bank.job(external=True)\ndef pay(): ...\n"
        "near = raftq.App('/near')\nfar = raftq.App('/far', 'raftq://n1:1')\n"
        "@near.job\ndef pack(): ...\n@far.job\ndef send(): ..."
    )
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    nowhere = Nowhere()
    refused = invoke(nowhere, "work", "two_shops", env={"RAFTQ_URL": "raftq://n2:1"})
    assert "The apps /near and /far enqueue at different nodes" in refused.err
    invoke(nowhere, "work", "two_shops", env={"RAFTQ_URL": "raftq://n1:1"})
    invoke(nowhere, "work", "two_shops", "--url", "raftq://n3:1")
    assert nowhere.asked == ["raftq://n1:1", "raftq://n3:1"]


def test_clients_that_the_code_of_jobs_opens_use_the_nodes_that_the_command_names(
    tmp_path, monkeypatch
):
    (tmp_path / "open_shop.py").write_text(
        "import raftq\nnodes = raftq.Client().destination\napp = raftq.App('/open')\n@app.job\ndef send(): ..."
    )
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    invoke(Nowhere(), "work", "open_shop", "--url", "raftq://n3:1")
    assert sys.modules["open_shop"].nodes == raftq.Client("raftq://n3:1").destination


class Connecting:
    """Opens clients of a queue in memory."""

    def __init__(self, queue: MemoryQueue) -> None:
        self.queue = queue
        self.options: list[dict] = []

    def connect(self, _url, **options):
        self.options.append(options)
        return self.queue.client()


@pytest.fixture
def handlers(tmp_path, monkeypatch):
    """A module of handlers that end the worker when the last task has come."""
    code = """
        import raftq

        seen = []

        def work(task):
            seen.append(task.value)
            if task.value == "bad":
                raise raftq.Reject("cannot")
            if task.value == "last":
                raise raftq.StopWorker

        def fatal(task):
            raise raftq.FatalWorkerError("all is lost")
    """
    (tmp_path / "work_handlers.py").write_text(textwrap.dedent(code))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    yield
    sys.modules.pop("work_handlers", None)


@pytest.mark.usefixtures("handlers")
def test_work_runs_a_function_on_every_task_and_says_how_it_went():
    queue = MemoryQueue()
    with queue.client() as client:
        client.configure("q", order="fifo")
        for value in ("good", "bad", "last"):
            client.put("q", value)
        connecting = Connecting(queue)
        ran = invoke(connecting, "work", "q", "--handler", "work_handlers:work")
        assert ran.code == 0, ran.err
        assert sys.modules["work_handlers"].seen == ["good", "bad", "last"]
        assert "1 done, 0 retried, 1 moved, 1 released, 0 lost" in ran.err
        assert [found.value for found in client.tasks("q/err")] == ["bad"]
    assert connecting.options[0]["claimant"] is None  # so the library makes one up


@pytest.mark.usefixtures("handlers")
def test_a_fatal_handler_exits_with_1():
    queue = MemoryQueue()
    with queue.client() as client:
        client.put("q", 1)
        ran = invoke(Connecting(queue), "work", "q", "--handler", "work_handlers:fatal")
    assert ran.code == 1
    assert "the handler stopped the worker: all is lost" in ran.err


def test_a_queue_that_cannot_be_exits_with_2():
    ran = invoke(Connecting(MemoryQueue()), "work", "a b", "--exec", "true")
    assert ran.code == 2
    assert "code: invalid (exit 2)" in ran.err


# --- the sample and the bench --------------------------------------------------------------------


def test_the_sample_handler_fails_on_what_is_no_address(capsys):
    send(task(value={"to": "ada@example.org"}))
    with pytest.raises(Reject, match="'nowhere' is no address"):
        send(task(value={"to": "nowhere"}))
    with pytest.raises(Reject):
        send(task(value=None))
    assert "sent to 'ada@example.org'" in capsys.readouterr().out


def test_bench_counts_cycles_and_leaves_nothing_behind():
    queue = MemoryQueue()
    ran = invoke(Connecting(queue), "bench", "--for", "0s", "--in-flight", "3", "--size", "10")
    assert ran.code == 0, ran.err
    result = json.loads(ran.out)
    assert (result["cycles"], result["in_flight"], result["value_bytes"]) == (3, 3, 10)
    assert result["durability"] == "memory"
    with queue.client() as client:
        assert client.queues() == []


def test_bench_keeps_off_a_queue_that_holds_tasks():
    queue = MemoryQueue()
    with queue.client() as client:
        client.put("emails", 1)
        assert invoke(Connecting(queue), "bench", "--queue", "emails").code == 2
        assert len(client.tasks("emails")) == 1


def test_bench_tells_people_in_three_lines():
    ran = invoke(Connecting(MemoryQueue()), "bench", "--for", "0s", "-o", "table")
    assert "cycles/s with 64 in flight" in ran.out
    assert len(ran.out.splitlines()) == 3


def test_a_worker_and_its_jobs_share_no_connection_because_each_has_an_event_loop() -> None:
    client = open_client("raftq://127.0.0.1:1")
    first, second = client.open_async(), client.open_async()
    assert first._calls._transport is not second._calls._transport


@pytest.mark.slow
def test_a_child_that_ignores_sigterm_is_killed_when_the_task_is_lost(tmp_path, monkeypatch):
    monkeypatch.setattr("raftq.cli.exec_handler._GRACE_S", 0.01)
    pid = tmp_path / "pid"
    command = f"trap '' TERM; sleep 60 & trap - TERM; echo $! > {pid}.new; mv {pid}.new {pid}; wait"

    async def lose() -> None:
        running = asyncio.create_task(Executor(command, PATH)(task()))
        while not pid.exists():
            await asyncio.sleep(0)
        running.cancel()
        await asyncio.wait({running})

    asyncio.run(lose())
    assert ends_soon(int(pid.read_text()))


@pytest.mark.skipif(sys.platform != "linux", reason="needs real-time signals")
def test_a_signal_without_a_name_is_reported_by_its_number():
    with pytest.raises(Reject, match=r"^ended by signal 40$"):
        execute("kill -40 $$")


@pytest.mark.parametrize("option", [("--attempts", "3"), ("--work-timeout", "10s")])
def test_a_worker_of_jobs_refuses_the_options_that_it_would_ignore(option):
    ran = invoke(RecordingClient(), "work", "shop", *option)
    assert (ran.code, "need --exec or --handler" in ran.err) == (2, True)
