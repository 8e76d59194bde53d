"""``raftqd`` up to the point where a node would run: help, mistakes, ``config show``."""

import io
import os

import pytest
from click.testing import CliRunner

from raftq_cluster.__main__ import main
from raftq_cluster.config.settings import OPTIONS
from raftq_cluster.node import NodeInfo
from raftq_cluster.process.cli import raftqd
from raftq_cluster.process.main import print_ready


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for option in OPTIONS.values():
        monkeypatch.delenv(option.variable, raising=False)
    monkeypatch.delenv("RAFTQ_CONFIG", raising=False)
    return lambda *arguments, **kwargs: CliRunner().invoke(raftqd, arguments, **kwargs)


def test_raftqd_ignores_prometheus_multiproc_dir(monkeypatch, capsys):
    monkeypatch.setenv("PROMETHEUS_MULTIPROC_DIR", "/does/not/exist")
    monkeypatch.setattr("sys.argv", ["raftqd", "--version"])
    with pytest.raises(SystemExit):
        main()
    assert "raftq" in capsys.readouterr().out
    assert "PROMETHEUS_MULTIPROC_DIR" not in os.environ


def test_raftqd_help_lists_every_setting(run):
    result = run("--help")
    assert result.exit_code == 0
    for option in OPTIONS.values():
        assert option.flag in result.stdout


@pytest.mark.parametrize(
    ("arguments", "sentence"),
    [
        (("--peers", "127.0.0.1:7678"), "raftqd: No such option '--peers'"),
        (("--http",), "raftqd: Option '--http' requires an argument"),
        (("--http", "x"), "raftqd: --http: 'x' is not HOST:PORT"),
        (("--text", "0.0.0.0:7979"), "raftqd: --text: 0.0.0.0:7979 can be reached"),
        (("--config", "none.toml"), "raftqd: --config: none.toml cannot be read"),
        (("serve",), "raftqd: No such command 'serve'"),
        (("config",), "raftqd: Missing command"),
        (("pg",), "raftqd: Missing command"),
        (("dev", "--nodes", "4"), "raftqd: --nodes: 4 nodes tolerate no more failures than 3"),
        (("dev", "--nodes", "9"), "raftqd: --nodes: 9 is not from 1 to 7"),
        (("dev", "--nodes", "three"), "raftqd: Invalid value for '--nodes'"),
        (("dev", "--http", "7677"), "raftqd: --http: '7677' is not HOST:PORT"),
        (("dev", "--text", "0.0.0.0:7979"), "raftqd: --text: raftqd dev only listens locally"),
        (
            ("dev", "--nodes", "3", "--peer", "127.0.0.1:65530"),
            "raftqd: --peer: 127.0.0.1:65530 le",
        ),
        (("dev", "--memory", "--data-dir", "x"), "raftqd: --memory: "),
        (("--backend", "memory", "dev"), "raftqd: dev takes its own flags"),
    ],
)
def test_raftqd_usage_error_is_one_line_and_exits_2(run, arguments, sentence):
    result = run(*arguments)
    assert result.exit_code == 2
    assert result.stdout == ""
    assert result.stderr.startswith(sentence)
    assert result.stderr.count("\n") == 1


@pytest.mark.parametrize("flag", ["--tls-ciphers", "--postgres-host"])
def test_raftqd_rejects_unknown_flags(run, flag):
    result = run(flag, "x")
    assert result.exit_code == 2
    assert f"No such option '{flag}'" in result.stderr


def test_config_show_annotates_origin_of_each_value(run, tmp_path):
    (tmp_path / "raftq.toml").write_text('node-id = "n3"\n')
    result = run(
        "config", "show", "--backend", "memory", "--insecure", env={"RAFTQ_TEXT": "127.0.0.1:9"}
    )
    assert result.exit_code == 0
    lines = {line.split(" = ")[0]: line for line in result.stdout.splitlines()}
    assert set(lines) == {option.key for option in OPTIONS.values()}
    assert lines["backend"].split() == ["backend", "=", '"memory"', "#", "--backend"]
    assert lines["insecure"].split() == ["insecure", "=", "true", "#", "--insecure"]
    assert lines["text"].endswith("# RAFTQ_TEXT")
    assert lines["node-id"].endswith("raftq.toml, node-id")
    assert lines["http"].endswith("# default")


def test_config_show_prints_the_limit_that_fits_the_memory(run, monkeypatch):
    monkeypatch.setattr("raftq_cluster.process.memory_limit.memory_bytes", lambda: 1 << 30)
    lines = run("config", "show").stdout.splitlines()
    (line,) = [line for line in lines if line.startswith("max-stored-bytes")]
    assert (
        " ".join(line.split()) == "max-stored-bytes = 268435456 # default: a quarter of the memory"
    )


def test_config_show_output_round_trips(run, tmp_path):
    flags = ("--data-dir", 'odd "dir" \\ here', "--drain", "5ms", "--insecure")
    shown = run("config", "show", *flags).stdout
    (tmp_path / "raftq.toml").write_text(shown)
    again = run("config", "show").stdout
    assert [line.split("  #")[0] for line in again.splitlines()] == [
        line.split("  #")[0] for line in shown.splitlines()
    ]


def test_config_show_honors_preceding_flags(run):
    assert 'backend = "memory"' in run("--backend", "memory", "config", "show").stdout


def test_config_show_warns_about_misspelt_variable(run):
    result = run("config", "show", env={"RAFTQ_BACKENDS": "memory"})
    assert "RAFTQ_BACKENDS is not a setting; did you mean RAFTQ_BACKEND?" in result.stderr


@pytest.mark.parametrize("is_terminal", [True, False])
def test_raftqd_prints_next_steps_only_on_terminal(monkeypatch, is_terminal):
    told = io.StringIO()
    told.isatty = lambda: is_terminal
    monkeypatch.setattr("sys.stdout", told)
    print_ready(NodeInfo("n1", "127.0.0.1:7677", "127.0.0.1:7979", "", "leader", "memory"), "https")
    ready, *hints = told.getvalue().splitlines()
    assert ready.startswith("raftq ready node=n1 http=127.0.0.1:7677 ")
    assert any("https://127.0.0.1:7677/ui/" in line for line in hints) == is_terminal
    assert bool(hints) == is_terminal


def test_pg_print_uses_configured_schema(run):
    result = run("pg", "print", env={"RAFTQ_POSTGRES_SCHEMA": "other"})
    assert "CREATE SCHEMA other;" in result.stdout


@pytest.mark.parametrize("env", [{"RAFTQ_HTTP": "0.0.0.0:7878"}, {"RAFTQ_JOIN": "wait"}])
def test_pg_print_ignores_invalid_node_settings(run, env):
    assert "CREATE SCHEMA raftq;" in run("pg", "print", env=env).stdout
