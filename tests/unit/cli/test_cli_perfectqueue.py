"""``raftq perfectqueue list`` and its like do with jobs of raftq what ``perfectqueue`` does.

Over the double of a cluster.
"""

from pathlib import Path

import pytest
from click.shell_completion import ShellComplete
from tests.support.client.raftq_command import Opened, Ran, invoke
from tests.support.client.schedules import set_schedule

from raftq import App
from raftq.cli.main import root
from raftq.cli.subcommands.perfectqueue import worker_args
from raftq.cli.subcommands.work import command as work
from raftq.testing import ManualClock, MemoryQueue

CONFIG = """
development:
  type: rdb_compat
  url: mysql2://root:@localhost:3306/perfectqueue
  table: jobs
  retention_time: 60
  processors: 4
"""


@pytest.fixture
def queue(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> MemoryQueue[ManualClock]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("RAILS_ENV", raising=False)
    Path("config").mkdir()
    Path("config/perfectqueue.yml").write_text(CONFIG)
    return MemoryQueue(clock=ManualClock())


def run(queue: MemoryQueue[ManualClock], *words: str) -> Ran:
    return invoke(Opened(queue), "perfectqueue", *words)


def test_jobs_submit_list_and_force_finish_work_together(queue):
    assert run(queue, "init").code == 0
    assert run(queue, "submit", "k1", "mail", '{"to": "ada"}', "-u", "u1").code == 0
    assert run(queue, "submit", "k2", "mail", "{}", "-t", "1700003600").code == 0
    taken = run(queue, "submit", "k1", "mail", "{}")
    assert (taken.code, "k1" in taken.err) == (3, True)
    assert run(queue, "cancel-request", "k2").code == run(queue, "force_finish", "k1").code == 0
    assert run(queue, "force-finish", "k1").code == run(queue, "force-finish", "k3").code == 4
    with queue.client() as client:
        set_schedule(client, "/jobs/mail")  # is no job
    heads, *rows, count = run(queue, "-e", "development", "list").out.splitlines()
    assert heads == (
        "                           key            type               user             status"
        "                   created_at                      timeout   data"
    )
    assert [row.split()[0] for row in rows] == ["k1", "k2"]
    assert [rows[0][start:end].strip() for start, end in ((31, 46), (47, 65), (66, 84), (85, 113))] == [
        "mail", "u1", "finished", "",
    ]  # fmt: skip
    assert rows[0].endswith('   {"to": "ada"}')
    assert count == "2 entries."


def test_jobs_submit_without_config_takes_type_as_path(queue):
    Path("config/perfectqueue.yml").unlink()
    assert run(queue, "submit", "k1", "/shop/mail", '{"to": "ada"}').code == 0
    with queue.client() as client:
        client.put("/shop/mail", b"no job", id="k2")
    assert [row.split()[:2] for row in run(queue, "list").out.splitlines()[1:-1]] == [
        ["k1", "/shop/mail"],
        ["k2", "/shop/mail"],
    ]
    told = run(queue, "submit", "k1", "mail", "{}")
    assert (told.code, "/APP/mail" in told.err) == (2, True)


def test_submitted_job_runs_and_keeps_key_for_retention_time(queue):
    app, done = App("/jobs", queue.client()), []

    @app.job
    async def mail(to: str) -> None:
        done.append(to)
        worker.stop()

    assert run(queue, "submit", "k1", "mail", '{"to": "ada"}').code == 0
    worker = app.worker()
    worker.run()
    assert done == ["ada"]
    assert run(queue, "submit", "k1", "mail", "{}").code == 3
    with queue.client() as client:  # the cluster deletes it when it is ready
        assert client.task("k1").at == queue.clock.time_ms() + 60_000


@pytest.mark.parametrize(
    ("settings", "warning"),
    [
        ("  alive_time: 60\n  processor_type: thread\n  max_request_per_child: 9\n", ""),
        (
            "  retry_wait: 300\n  log: x.log\n",
            "warning: these settings have no effect in raftq: retry_wait, log\n",
        ),
    ],
)
def test_run_warns_about_ignored_settings(queue, monkeypatch, settings, warning):
    started = []
    monkeypatch.setattr("os.execv", lambda _, command: started.append(command))
    monkeypatch.setattr("os.environ", {})  # the command exports its options to the worker
    Path("config/perfectqueue.yml").write_text(CONFIG + settings)
    assert run(queue, "run", "shop").err == warning
    assert len(started) == 1


def test_worker_args_maps_config_to_work_options():
    words = worker_args({"processors": 4, "alive_time": 60, "max_request_per_child": 9}, "shop")
    assert words == ["work", "shop", "--processes", "4", "--lease", "60s", "--max-jobs", "9"]
    assert work.make_context("work", words[1:]).params["lease"] == 60


@pytest.mark.parametrize(
    ("words", "told"),
    [
        (["list", "-e", "production"], "KeyError: 'production'"),
        (["list", "-c", "none.yml"], "none.yml: FileNotFoundError"),
        (["--config=none.yml", "list"], "none.yml: FileNotFoundError"),
        (["submit", "k1"], "raftq perfectqueue submit: Missing argument 'TYPE'"),
        (["sumbit"], "Did you mean submit?"),
        ([], "Missing command"),
        (["submit", "k1", "mail", "7"], "DATA is not a JSON object"),
    ],
)
def test_perfectqueue_commands_name_missing_input(queue, words, told):
    ran = run(queue, *words)
    assert (ran.code, told in ran.err) == (2, True)


def test_perfectqueue_lists_its_commands_in_help_and_completion(queue):
    assert "force-finish" in run(queue, "--help").out
    complete = ShellComplete(root, {}, "raftq", "_RAFTQ_COMPLETE")
    assert [item.value for item in complete.get_completions(["perfectqueue"], "s")] == ["submit"]
    assert "--user" in [
        item.value for item in complete.get_completions(["perfectqueue", "submit"], "--u")
    ]


def test_finished_job_or_unknown_schedule_does_not_suggest_upgrade(queue):
    run(queue, "submit", "k1", "mail", "{}")
    run(queue, "force-finish", "k1")
    for ran in (
        run(queue, "cancel-request", "k1"),
        invoke(Opened(queue), "schedules", "pause", "x"),
    ):
        assert (ran.code, "upgrade" in ran.err) == (4, False)


def test_jobs_list_rejects_empty_config_section(queue):
    Path("config/perfectqueue.yml").write_text("development:\n")
    ran = run(queue, "list")
    assert (ran.code, "development has no settings" in ran.err) == (2, True)
