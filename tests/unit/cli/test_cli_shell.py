"""The command as a whole: help, speed of help, wrong words, errors and exit codes."""

import os
import socket
import subprocess
import sys

import pytest
from tests.support.client.raftq_command import invoke, task
from tests.support.client.recording_client import RecordingClient
from tests.support.processes.node import child_environment

from raftq import errors
from raftq.cli.commands import SUBCOMMANDS
from raftq.cli.invocation import open_client
from raftq.cli.subcommands import task as task_commands
from raftq.errors import ConnectionLost
from raftq.wire.documents import FailedPart

ALL_SUBCOMMANDS = [name for section in SUBCOMMANDS.values() for name in section]
ALL_SUBCOMMANDS += [f"task {name}" for name in task_commands.command.entries]
# Each costs more to import than all of --help may take, or drags in what does.
HEAVY = ("asyncio", "aiohttp", "msgspec", "rich", "ssl", "http.client", "importlib.metadata")
# Shows the help of all verbs, and after each of them says which modules there are.
ALL_HELP = """
import sys
from raftq.cli.__main__ import main
for words in [[], *(verb.split() for verb in sys.argv[1:])]:
    sys.argv[1:] = [*words, "--help"]
    try:
        main()
    except SystemExit:
        print("-".join(words) or "raftq", *sys.modules, file=sys.stderr)
"""


@pytest.mark.slow
def test_help_imports_no_heavy_modules():
    run = subprocess.run(
        [sys.executable, "-c", ALL_HELP, *ALL_SUBCOMMANDS],
        env=child_environment(), capture_output=True, text=True, check=True, timeout=60,
    )  # fmt: skip
    lines = [line.split() for line in run.stderr.splitlines()]
    assert [verb for verb, *_ in lines] == [
        "raftq",
        *(it.replace(" ", "-") for it in ALL_SUBCOMMANDS),
    ]
    assert [(verb, name) for verb, *modules in lines for name in HEAVY if name in modules] == []


@pytest.mark.parametrize("module", ["raftq", "raftq.cli", "raftq_cluster"])
def test_cli_exits_quietly_on_ctrl_c_during_import(module, tmp_path):
    (tmp_path / "click.py").write_text("raise KeyboardInterrupt")
    env = child_environment()
    env["PYTHONPATH"] = f"{tmp_path}{os.pathsep}{env['PYTHONPATH']}"
    command = [sys.executable, "-m", module]
    ran = subprocess.run(command, env=env, capture_output=True, timeout=60, check=False)
    assert (ran.returncode, ran.stdout, ran.stderr) == (130, b"", b"")


def test_cli_escapes_characters_terminal_cannot_encode():
    ran = subprocess.run(
        [sys.executable, "-m", "raftq.cli", "task", "put", "--help"],
        env=child_environment({"PYTHONIOENCODING": "latin-1"}), capture_output=True, timeout=60, check=False,
    )  # fmt: skip
    assert (ran.returncode, ran.stderr) == (0, b"")
    assert b"\\u2026" in ran.stdout


@pytest.mark.parametrize("verb", ALL_SUBCOMMANDS)
def test_help_of_every_command_starts_with_examples(verb):
    ran = invoke(RecordingClient(), *verb.split(), "--help")
    assert ran.code == 0
    assert ran.out.startswith(f"Examples:\n  raftq {verb}") or "| raftq" in ran.out.splitlines()[1]


def test_cert_dev_help_keeps_table_layout():
    lines = invoke(RecordingClient(), "cert", "dev", "--help").out.splitlines()
    assert [line.split()[0] for line in lines if line.startswith("  DIR/")] == [
        "DIR/ca.pem", "DIR/NODE.pem,", "DIR/NAME.pem,", "DIR/ca.key",
    ]  # fmt: skip


def test_cancel_help_explains_when_sync_function_stops():
    text = " ".join(invoke(RecordingClient(), "cancel", "--help").out.split())
    assert "A synchronous function can only be stopped while it runs Python code" in text


def test_help_lists_every_command_with_summary():
    out = invoke(RecordingClient(), "--help").out
    for section in SUBCOMMANDS.values():
        for name, entry in section.items():
            assert entry.is_hidden != any(
                line.split()[:1] == [name] and entry.summary[:20] in line
                for line in out.splitlines()
            )


def test_cli_without_command_shows_help():
    ran = invoke(RecordingClient())
    assert ran.code == 0
    assert "Exit codes" in ran.out


def test_unknown_command_suggests_nearest():
    ran = invoke(RecordingClient(), "task", "claims")
    assert ran.code == 2
    assert "There is no command claims. Did you mean claim?" in ran.err
    assert ran.out == ""


@pytest.mark.parametrize(
    ("words", "verb"),
    [
        (("delete",), "rm"),
        (("enqueue",), "task put"),
        (("task", "ack"), "done"),
        (("status",), "cluster"),
        (("schedules", "delete"), "rm"),
        (("worker", "shop"), "work"),
        (("cluster", "stats"), "status"),
    ],
)
def test_unknown_command_suggests_equivalent_of_other_tools(words, verb):
    assert f"Did you mean {verb}?" in invoke(RecordingClient(), *words).err


def test_unknown_command_without_near_match_suggests_nothing():
    assert "meant" not in invoke(RecordingClient(), "xyzzy").err


@pytest.mark.parametrize(
    "arguments",
    [
        ("task", "put"),
        ("task", "put", "q", "1", "--nope"),
        ("task", "claim", "q", "--lease", "10x"),
        ("task", "list", "-o", "xml"),
    ],
)
def test_usage_error_is_one_line_with_help_hint(arguments):
    ran = invoke(RecordingClient(), *arguments)
    assert ran.code == 2
    assert ran.out == ""
    first, second = ran.err.splitlines()
    assert first.startswith(f"raftq task {arguments[1]}: ")
    assert second == f"  next: raftq task {arguments[1]} --help"


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (errors.InternalError("broken"), 1),
        (errors.Overloaded("busy"), 1),
        (errors.ProtocolError("what is this"), 1),
        (errors.InvalidRequest("no such order"), 2),
        (errors.TooLarge("too much"), 2),
        (errors.DependencyError("no"), 3),
        (errors.InvalidRequest("reused", code="idempotency_key_reused"), 3),
        (errors.NotFound("no such task"), 4),
        (errors.Unavailable("no leader"), 5),
        (errors.ConnectionLost("refused"), 5),
        (errors.PermissionDenied("no"), 6),
        (errors.OutcomeUnknown("who knows"), 7),
    ],
    ids=lambda value: getattr(value, "code", value),
)
def test_cli_error_prints_message_and_code_and_sets_exit_code(error, code):
    ran = invoke(RecordingClient(tasks=error), "task", "list", "q")
    assert ran.code == code
    assert ran.out == ""
    lines = ran.err.splitlines()
    assert lines[0].startswith("raftq: ")
    assert lines[-1] == f"  code: {error.code} (exit {code})"


def test_outcome_unknown_prints_key_for_retry():
    error = errors.OutcomeUnknown("who knows", idempotency_key="k.7")
    ran = invoke(RecordingClient(modify=error), "task", "put", "q", "1")
    assert ran.code == 7
    assert "--idempotency-key k.7" in ran.err


def test_conflict_lists_every_failed_part():
    failed = [
        FailedPart(part="delete", index=0, id="a", reason="version", version=4),
        FailedPart(part="delete", index=1, id="b", reason="missing"),
        FailedPart(part="delete", index=2, id="c", reason="claimed", claimant="bob", until=9),
    ]
    error = errors.DependencyError("a part does not hold", failed=failed)
    ran = invoke(RecordingClient(modify=error), "task", "done", "a@1", "b@1", "c@1")
    assert ran.code == 3
    assert ran.err.startswith("raftq: nothing was changed\n")
    assert "delete a: it has changed and has version 4 now" in ran.err
    assert "delete b: it does not exist" in ran.err
    assert "delete c: bob has claimed it" in ran.err


def test_internal_error_is_one_line_without_traceback():
    ran = invoke(RecordingClient(tasks=KeyError("x")), "task", "list", "q")
    assert ran.code == 1
    assert "Traceback" not in ran.err
    assert "RAFTQ_DEBUG=1" in ran.err


def test_cli_exits_130_on_ctrl_c():
    ran = invoke(RecordingClient(tasks=_interrupt), "task", "list", "q")
    assert ran.code == 130


def _interrupt(*_args, **_kwargs):
    raise KeyboardInterrupt


def test_cli_closes_client_on_error():
    client = RecordingClient(tasks=errors.Unavailable())
    invoke(client, "task", "list", "q")
    assert client.closed == 1


def test_url_prefers_flag_then_environment_then_default():
    client = RecordingClient()
    invoke(client, "task", "list", "q")
    invoke(client, "task", "list", "q", env={"RAFTQ_URL": "http://a:1"})
    invoke(client, "task", "list", "q", "--url", "http://b:1", env={"RAFTQ_URL": "http://a:1"})
    invoke(client, "--url", "http://c:1", "task", "list", "q", env={"RAFTQ_URL": "http://a:1"})
    urls = [url for url, _options in client.opened]
    assert urls == ["raftq://127.0.0.1:7979", "http://a:1", "http://b:1", "http://c:1"]


def test_claimant_is_stable_per_user():
    client = RecordingClient(claim=[task()])
    invoke(client, "task", "claim", "q")
    invoke(client, "task", "done", "t1@1")
    invoke(client, "task", "done", "t1@1", "--claimant", "bob")
    first, second, third = (options["claimant"] for _url, options in client.opened)
    assert first == second
    assert first.startswith("ada@")
    assert third == "bob"


def test_claimant_sanitizes_user_name():
    client = RecordingClient()
    invoke(client, "task", "list", "q", env={"USER": "ada of lovelace\n" + "x" * 80})
    claimant = client.opened[0][1]["claimant"]
    assert claimant.startswith("ada_of_lovelace_x")
    assert len(claimant) == 64


def test_timeout_option_is_passed_to_client():
    client = RecordingClient()
    invoke(client, "task", "list", "q", "--timeout", "1m")
    assert client.opened[0][1]["timeout"] == 60
    assert "unreachable_s" not in client.opened[0][1]  # who says how long is taken at the word


def test_cli_fails_fast_when_unreachable_except_long_running_commands():
    client = RecordingClient()
    invoke(client, "task", "list", "q")
    assert client.opened[0][1]["unreachable_s"] == 2.0
    invoke(client, "tail", "--count", "1")
    assert all("unreachable_s" not in options for _, options in client.opened[1:])


def test_cli_client_reports_refused_connection_before_its_timeout():
    with socket.socket() as nobody:
        nobody.bind(("127.0.0.1", 0))
        url = f"raftq://127.0.0.1:{nobody.getsockname()[1]}"
        with (
            open_client(url, unreachable_s=0.2, timeout=86_400) as client,
            pytest.raises(ConnectionLost, match=f"{url}: Connection refused"),
        ):
            client.time()


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_completion_prints_shell_script(shell):
    ran = invoke(RecordingClient(), "completion", shell)
    assert ran.code == 0
    assert "_RAFTQ_COMPLETE" in ran.out


def test_cli_does_not_mistake_foreign_error_code_for_cluster_error():
    class ForeignError(Exception):
        code = 404

    client = RecordingClient(cluster=ForeignError("gone"))
    assert invoke(client, "check")[:2] == (3, "UNKNOWN: gone\n")
    assert invoke(client, "cluster").err.startswith("raftq: ForeignError: gone\n")


def test_conflict_names_doc_id_or_set_key():
    failed = [
        FailedPart(part="doc_insert", index=0, id="d", reason="exists", namespace="/ns"),
        FailedPart(part="doc_claim", index=0, id="", reason="claimed", claimant="bob", key="ada"),
    ]
    error = errors.DependencyError("a part does not hold", failed=failed)
    ran = invoke(RecordingClient(modify=error), "doc", "put", "/ns", "ada", "1")
    assert "doc_insert d: this id is in use" in ran.err
    assert "doc_claim ada: bob has claimed it" in ran.err


def test_help_begins_with_the_queue_and_the_cluster():
    out = invoke(RecordingClient(), "--help").out
    assert out.index("raftq task claim") < out.index("raftq cluster") < out.index("raftq work")
    assert out.index("\n  task ") < out.index("\n  cluster ") < out.index("\n  jobs ")
