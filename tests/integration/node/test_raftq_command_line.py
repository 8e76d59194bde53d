"""The ``raftq`` command against a real node: every verb, as processes and pipes, with its exit code."""

import json
import os
import pty
import shlex
import signal
import socket
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from tests.support.processes.cluster import until
from tests.support.processes.node import NodeProcess, child_environment, run_raftq

import raftq


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with NodeProcess(tmp_path_factory.mktemp("cli") / "data") as running:
        yield running


@pytest.fixture(params=["text", "http"])
def command(request, node, tmp_path):
    """Run a verb over either protocol; give what it printed, its rows, and check its exit code."""
    url = node.text_url if request.param == "text" else node.http_url

    def run(*arguments: str, code: int = 0, stdin: str = "") -> str:
        ran = run_raftq(*arguments, cwd=tmp_path, stdin=stdin, env={"RAFTQ_URL": url})
        assert ran.returncode == code, ran.stderr
        assert "Traceback" not in ran.stderr
        return ran.stdout

    return run


@pytest.fixture
def queue(request) -> str:
    """A queue of the test's own."""
    return "/" + request.node.name.replace("[", "/").strip("]")


def rows(out: str) -> list[dict]:
    return [json.loads(line) for line in out.splitlines()]


def test_put_claim_renew_and_done_complete_task(command, queue):
    (put,) = rows(command("task", "put", queue, '{"to": "ada"}'))
    (claimed,) = rows(command("task", "claim", queue, "--lease", "10m"))
    assert (claimed["id"], claimed["value"], claimed["claims"]) == (put["id"], {"to": "ada"}, 1)
    (renewed,) = rows(command("task", "renew", f"{put['id']}@{claimed['version']}"))
    assert renewed["version"] > claimed["version"]
    command("task", "done", f"{put['id']}@{claimed['version']}", code=3)
    command("task", "done", put["id"])
    command("get", put["id"], code=4)
    command("task", "claim", queue, code=4)


def test_done_reads_claim_output_from_pipe(command, queue):
    command("task", "put", queue, "--lines", stdin="a\nb\nc\n")
    claimed = command("task", "claim", queue, "--limit", "10")
    assert {row["value"] for row in rows(claimed)} == {"a", "b", "c"}
    command("task", "done", "-", stdin=claimed)
    assert command("task", "list", queue) == ""


def test_fail_retries_then_dead_letters_task(command, queue):
    id_ = command("task", "put", queue, "1", "-o", "id").strip()
    command("task", "claim", queue)
    (retried,) = rows(command("task", "fail", id_, "--err", "busy", "--retry-in", "0s"))
    assert (retried["queue"], retried["attempt"], retried["err"]) == (queue, 1, "busy")
    command("task", "claim", queue)
    command("task", "release", id_)
    (failed,) = rows(command("task", "fail", id_, "--err", "no mailbox"))
    assert (failed["queue"], failed["err"]) == (f"{queue}/err", "no mailbox")
    assert rows(command("task", "list", "--values", f"{queue}/err"))[0]["value"] == 1
    command("rm", id_)


def test_put_and_get_round_trip_bytes(command, queue, tmp_path):
    (tmp_path / "raw").write_bytes(bytes(range(256)))
    id_ = command("task", "put", queue, "--bytes", "--file", "raw", "-o", "id").strip()
    assert rows(command("get", id_))[0]["value_b64"].startswith("AAECAw")
    command("rm", id_)


def test_modify_is_atomic(command, queue):
    (task,) = rows(command("task", "put", queue, "1"))
    document = {
        "inserts": [{"queue": f"{queue}/next", "value": 2}],
        "deletes": [{"id": task["id"], "version": task["version"]}],
    }
    command("task", "modify", "-", "--dry-run", stdin=json.dumps(document))
    assert len(rows(command("task", "list", queue))) == 1
    command("task", "modify", "-", stdin=json.dumps(document))
    command("task", "modify", "-", stdin=json.dumps(document), code=3)
    assert command("task", "list", queue) == ""
    assert len(rows(command("task", "list", f"{queue}/next"))) == 1
    command("rm", "--queue", f"{queue}/next", "--yes")


def test_put_with_same_key_inserts_once(command, queue):
    first = command("task", "put", queue, "1", "--idempotency-key", f"key-of-{queue[-4:]}")
    again = command("task", "put", queue, "1", "--idempotency-key", f"key-of-{queue[-4:]}")
    assert first == again
    assert len(rows(command("task", "list", queue))) == 1
    command("task", "put", queue, "2", "--idempotency-key", f"key-of-{queue[-4:]}", code=3)
    command("rm", "--queue", queue, "--yes")


def test_put_with_taken_id_is_conflict(command, queue):
    id_ = f"id-{queue[-4:]}"
    command("task", "put", queue, "1", "--id", id_)
    command("task", "put", queue, "1", "--id", id_, code=3)
    command("rm", id_)


def test_queues_pause_blocks_claims_until_resume(command, queue):
    command("task", "put", queue, "1")
    command("queues", "set", queue, "--order", "fifo", "--lease", "5m")
    command("queues", "pause", queue)
    command("task", "claim", queue, code=4)
    (settings,) = [row for row in rows(command("queues", "settings")) if row["pattern"] == queue]
    assert settings == {"pattern": queue, "order": "fifo", "paused": True, "lease_ms": 300_000}
    command("queues", "resume", queue)
    command("task", "claim", queue)
    command("queues", "set", queue, "--clear")
    assert queue not in command("queues", "settings")
    command("rm", "--queue", queue, "--yes", code=4)  # the one task is claimed
    command("task", "release", *command("task", "list", queue, "-o", "id").split())
    command("rm", "--queue", queue, "--yes")


def test_queues_cluster_and_top_show_state(command, queue):
    command("task", "put", queue, "1", "--delay", "1h")
    (shown,) = rows(command("queues", "--exact", queue))
    assert (shown["tasks"], shown["delayed"], shown["ready"]) == (1, 1, 0)
    assert "DELAYED" in command("queues", "-o", "table")
    assert json.loads(command("cluster"))["role"] == "leader"
    assert json.loads(command("cluster", "time"))["now_ms"] > 1_700_000_000_000
    assert len(json.loads(command("version"))) == 2
    assert f'"{queue}"' in command("tail", "--since", "0", "--prefix", queue, "--count", "1")
    assert queue[:20] in command("top", "--count", "1", "--prefix", queue)
    command("rm", "--queue", queue, "--yes")


def test_check_passes_on_healthy_node(tmp_path):
    # A node of its own, because the failed tasks of other tests and a slow disk are reasons for a warning.
    with NodeProcess(tmp_path / "data", "--backend", "memory") as node:
        with raftq.Client(node.text_url) as client:
            client.put("later", 1, delay="1h")
        for url in (node.text_url, node.http_url):
            for limits in ((), ("--queue", "later", "--max-ready", "0")):
                ran = run_raftq("check", "--url", url, "--timeout", "1m", *limits, cwd=tmp_path)
                assert (ran.returncode, ran.stdout[:4]) == (0, "OK: "), ran.stdout


@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        (("task", "put", "a b", "1"), 2),
        (("task", "put", "q" * 300, "1"), 2),
        (("task", "put", "q", "x" * 17_000_000), 2),
        (("get", "ghost"), 4),
        (("task", "done", "ghost@1"), 3),
        (("task", "claim", "nothing/here"), 4),
        (("nonsense",), 2),
    ],
)
def test_cli_exit_code_matches_error_kind(node, tmp_path, arguments, code):
    # One argument of a command line may have 128 KiB, so the large value goes through stdin.
    stdin = arguments[-1] if len(arguments[-1]) > 100_000 else ""
    given = arguments[:-1] if stdin else arguments
    ran = run_raftq(*given, cwd=tmp_path, stdin=stdin, env={"RAFTQ_URL": node.text_url})
    assert ran.returncode == code, ran.stderr
    assert ran.stdout == ""
    assert "Traceback" not in ran.stderr


def test_cli_exits_5_within_timeout_when_unreachable(tmp_path):
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        url = f"raftq://127.0.0.1:{unused.getsockname()[1]}"
        ran = run_raftq("queues", "--url", url, "--timeout", "300ms", cwd=tmp_path)
        monitor = run_raftq("check", "--url", url, "--timeout", "300ms", cwd=tmp_path)
    assert ran.returncode == 5
    assert "next: " in ran.stderr
    assert monitor.returncode == 2
    assert monitor.stdout.startswith("CRITICAL: ")


def on_a_terminal(node: NodeProcess, keys: bytes, *arguments: str) -> tuple[int, str]:
    """Run a verb on a terminal, type some keys once it has said something, give code and screen."""
    pid, screen = pty.fork()
    if pid == 0:
        env = child_environment({"RAFTQ_URL": node.text_url, "TERM": "xterm"})
        os.execve(sys.executable, [sys.executable, "-m", "raftq.cli", *arguments], env)
    shown = b""
    while True:
        try:
            piece = os.read(screen, 65_536)
        except OSError:  # how Linux tells that the other end of a terminal is closed
            break
        if not shown and keys:
            os.write(screen, keys)
        shown += piece
    os.close(screen)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), shown.decode()


def test_put_without_value_on_terminal_inserts_nothing(node):
    code, screen = on_a_terminal(node, b"", "task", "put", "valueless")
    assert code == 2
    assert "A value is missing" in screen
    with raftq.Client(node.text_url) as client:
        assert client.tasks("valueless") == []


def test_rm_queue_asks_for_confirmation_on_terminal(node):
    with raftq.Client(node.text_url) as client:
        client.put("precious", 1)
        code, screen = on_a_terminal(node, b"n\n", "rm", "--queue", "precious")
        assert (code, len(client.tasks("precious"))) == (1, 1)
        assert "Delete 1 task of precious? [y/N]" in screen
        assert "nothing was changed" in screen
        code, screen = on_a_terminal(node, b"y\n", "rm", "--queue", "precious")
        assert (code, client.tasks("precious")) == (0, [])


def test_terminal_gets_table_and_q_quits_top(node):
    with raftq.Client(node.text_url) as client:
        task = client.put("seen", {"x": 1})
        code, screen = on_a_terminal(node, b"", "task", "list", "--values", "seen")
        assert code == 0
        assert "VALUE" in screen
        assert task.id in screen
        assert "1 task" in screen
        code, screen = on_a_terminal(node, b"q", "top", "--interval", "1m")
        assert code == 0
        assert "seen" in screen


class Mute(BaseHTTPRequestHandler):
    """Takes a request, and hangs up without an answer."""

    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.close_connection = True

    def log_message(self, *_args):
        pass


def test_cli_exits_7_and_prints_key_on_unknown_outcome(tmp_path):
    with HTTPServer(("127.0.0.1", 0), Mute) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        ran = run_raftq("task", "put", "q", "1", "--url", url, "--timeout", "3s", cwd=tmp_path)
        server.shutdown()
    assert ran.returncode == 7, ran.stderr
    assert "--idempotency-key " in ran.stderr


def run_without_reader(node, folder, *arguments, stdin=""):
    """Run a verb whose stdout nobody reads any more."""
    reader, writer = os.pipe()
    os.close(reader)
    ran = subprocess.run(
        [sys.executable, "-m", "raftq.cli", *arguments],
        env=child_environment({"RAFTQ_URL": node.text_url, "PYTHONUNBUFFERED": ""}), cwd=folder, input=stdin,
        stdout=writer, stderr=subprocess.PIPE, text=True, timeout=60, check=False,
    )  # fmt: skip
    os.close(writer)
    return ran.returncode, ran.stderr


@pytest.mark.parametrize("arguments", [("queues",), ("queues", "-o", "table"), ("top",)])
def test_cli_exits_quietly_on_closed_pipe(node, tmp_path, arguments):
    with raftq.Client(node.text_url) as client:
        client.put("many", 1)
    assert run_without_reader(node, tmp_path, *arguments, "--quiet") == (141, "")


@pytest.mark.parametrize("output", ["jsonl", "table", "csv"])
def test_put_lines_inserts_all_despite_closed_stdout(node, tmp_path, queue, output):
    arguments = ("task", "put", queue, "--lines", "-o", output)
    ran = run_without_reader(node, tmp_path, *arguments, stdin="1\n" * 501)
    assert ran == (0, "500 tasks put\n1 task put\n")
    with raftq.Client(node.text_url) as client:
        assert client.queues(exact=queue)[0].tasks == 501


@pytest.mark.parametrize("output", ["jsonl", "table", "csv"])
def test_put_succeeds_despite_closed_stdout_if_output_fits_buffer(node, tmp_path, queue, output):
    ran = run_without_reader(node, tmp_path, "task", "put", queue, "1", "-o", output)
    assert ran == (0, "1 task put\n")


@pytest.mark.parametrize(
    ("streams", "code", "said"),
    [
        ("<&- >&-", 0, "1 task put\n"),
        (">/dev/full", 1, "raftq: the output could not be written: No space left on device\n"),
    ],
    ids=["closed", "full"],
)
def test_cli_reports_unwritable_stdout(node, tmp_path, streams, code, said):
    env = child_environment({"RAFTQ_URL": node.text_url, "PYTHONUNBUFFERED": ""})
    ran = subprocess.run(
        ["bash", "-c", f"{shlex.quote(sys.executable)} -m raftq.cli task put nowhere 1 {streams}"],
        env=env, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip
    assert (ran.returncode, ran.stderr.replace("1 task put\n", "", code)) == (code, said)


def test_work_exec_runs_every_task_and_drains(node, tmp_path):
    with raftq.Client(node.text_url) as client:
        client.put_many([raftq.Insert("jobs", value) for value in ("good", "again", "bad")])
        # A task that was tried before succeeds, so one retry is enough.
        script = 'read value; case "$value/$RAFTQ_TASK_ATTEMPT" in'
        script += " *again*/0) exit 75;; *bad*) echo no such luck >&2; exit 3;; esac"
        worker = subprocess.Popen(
            [sys.executable, "-m", "raftq.cli", "work", "jobs", "--exec", script],
            env=child_environment({"RAFTQ_URL": node.text_url}),
            cwd=tmp_path, stderr=subprocess.PIPE, text=True,
        )  # fmt: skip
        try:
            assert client.wait_empty("jobs", timeout=30)
            worker.send_signal(signal.SIGTERM)
            _, err = worker.communicate(timeout=30)
        finally:
            worker.kill()
        assert worker.returncode == 0
        assert "2 done, 1 retried, 1 moved" in err
        (failed,) = client.tasks("jobs/err")
        assert failed.err == "exit code 3: no such luck"


def test_work_killed_loses_lease_but_no_task(node, tmp_path):
    with raftq.Client(node.text_url) as client:
        client.put("crash", 1)
        started = tmp_path / "started"
        command = [sys.executable, "-m", "raftq.cli", "work", "crash", "--lease", "1s", "--exec"]
        endless = f"touch {started}; sleep 600"
        env = child_environment({"RAFTQ_URL": node.text_url})
        first = subprocess.Popen([*command, endless], env=env, cwd=tmp_path)
        try:
            until(started.exists, "the command runs")
        finally:
            first.kill()
            first.wait()
        assert len(client.tasks("crash")) == 1
        second = subprocess.Popen([*command, "true"], env=env, cwd=tmp_path)
        try:
            assert client.wait_empty("crash", timeout=30)
        finally:
            second.send_signal(signal.SIGTERM)
            assert second.wait(30) == 0
        assert client.tasks("crash/err") == []


def test_bench_measures_node(node, tmp_path):
    ran = run_raftq(
        "bench", "--for", "300ms", "--in-flight", "8", "--url", node.text_url, cwd=tmp_path
    )
    result = json.loads(ran.stdout)
    assert result["cycles"] >= 8
    assert 0 < result["p50_ms"] <= result["p99_ms"]
