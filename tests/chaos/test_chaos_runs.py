"""Short chaos runs for CI: correct nodes must pass, and nodes with an injected bug must fail.

Use ``scripts/chaos`` for longer runs.
"""

import asyncio
import os
import re
import signal
import subprocess
import sys
import tarfile
from contextlib import suppress
from pathlib import Path

import pytest

from tests.chaos import disks
from tests.chaos.networks import namespaces
from tests.support import requirements
from tests.support.processes.forked_process import ForkedProcess
from tests.support.processes.node import REPOSITORY, RUN_S, child_environment, run_module
from tests.support.samples import bounded

pytestmark = [pytest.mark.slow]

PASSED = "\nPASSED: "


def chaos(*flags: str) -> subprocess.CompletedProcess[str]:
    """Run the chaos test with these flags, and wait for it to exit."""
    return run_module("tests.chaos", "--report", "", *flags, cwd=REPOSITORY, timeout_s=RUN_S)


def environment() -> dict[str, str]:
    env = child_environment()
    env["PYTHONPATH"] += os.pathsep + str(REPOSITORY / "scripts/lib")
    return env


@pytest.fixture(scope="module")
def why_no_namespaces() -> str:
    return asyncio.run(namespaces.why_unavailable())


@pytest.mark.parametrize(
    ("nodes", "faults"),
    [
        ("3", "isolate_leader,pause,kill,replace,clock_jump,disk_full,one_way"),
        ("5", "split,half_open,kill_minority,bridge,transfer,restart_all,flapping"),
    ][: bounded(1, 2)],
)
def test_chaos_run_finds_no_violation(
    nodes: str, faults: str, why_no_namespaces: str, tmp_path: Path
) -> None:
    result = chaos("--nodes", nodes, "--minutes", bounded("0.15", "0.25"), "--seed", "4", "--faults", faults,
                "--out", str(tmp_path / "out"), "--report", str(tmp_path / "report.html"))  # fmt: skip
    assert PASSED in result.stdout, result.stdout + result.stderr
    assert result.returncode == 0
    network = "TCP proxies" if why_no_namespaces else "network namespaces"
    assert f"{nodes} nodes with {network}, seed 4: 1 round" in result.stdout
    assert re.search(r"^ok +No schedule stops", result.stdout, re.MULTILINE)
    assert re.search(r"^ok +Every job gets its turn", result.stdout, re.MULTILINE)
    assert re.search(r"^ok +The jobs of a strict group", result.stdout, re.MULTILINE)
    assert re.search(r"^ok +A subscriber gets each message", result.stdout, re.MULTILINE)
    assert not (tmp_path / "out").exists()  # a passing run deletes its files
    assert "<h2>Memory (MiB)</h2>" in (tmp_path / "report.html").read_text()


@pytest.mark.weekly
def test_chaos_run_works_with_proxies_instead_of_namespaces(tmp_path: Path) -> None:
    result = chaos("--proxies", "--minutes", bounded("0.1", "0.15"), "--seed", "2", "--faults",
                "isolate_leader,one_way,slow,half_open", "--out", str(tmp_path / "out"))  # fmt: skip
    assert PASSED in result.stdout, result.stdout + result.stderr
    assert "3 nodes with TCP proxies" in result.stdout


@pytest.mark.parametrize(
    ("bug", "faults", "minutes", "finding"),
    [
        ("ignore_idempotency_keys", "none", "0.05", "VIOLATION: different response"),
        # The next two runs end early, because a node exits when it detects that its state has diverged.
        ("commit_alone", "isolate_leader", "0.5", "VIOLATION: "),
        ("expire_by_the_wall_clock", "none", "0.5", " differs from that of "),
        ("expire_early", "none", "0.05", "VIOLATION: overlapping leases"),
    ][: bounded(2, 4)],
)
@pytest.mark.weekly
def test_chaos_catches_the_mutant(
    bug: str, faults: str, minutes: str, finding: str, tmp_path: Path
) -> None:
    # On a busy machine, a short run may make too few calls to trigger the bug. In that case, try a longer run.
    for length in (minutes, "0.6"):
        out = tmp_path / length
        result = chaos("--mutant", bug, "--faults", faults, "--minutes", length, "--seed", "1",
                    "--out", str(out))  # fmt: skip
        if finding in result.stdout:
            break
    assert result.returncode == 1, result.stdout + result.stderr
    assert finding in result.stdout
    command = (
        f"scripts/chaos --seed 1 --nodes 3 --minutes {length} --faults {faults} --mutant {bug}"
    )
    assert f"repeat the run: {command}\n" in result.stdout
    assert {path.name for path in out.iterdir()} >= {
        "history-1.jsonl", "n1.log", "n2.log", "n3.log", "n1-data", "n2-data", "n3-data",
    }  # fmt: skip


def test_chaos_help_needs_only_the_standard_library() -> None:
    command = [sys.executable, "-S", "-m", "tests.chaos.options", "--help"]
    result = subprocess.run(
        command, cwd=REPOSITORY, env={}, capture_output=True, text=True, check=True
    )
    assert "partitions\n    split " in result.stdout


@pytest.mark.weekly
def test_chaos_is_inconclusive_if_the_harness_fails(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    result = chaos("--out", str(tmp_path / "file" / "out"))
    assert result.returncode == 3, result.stdout + result.stderr
    assert "harness error: NotADirectoryError" in result.stdout
    assert result.stdout.splitlines()[-1].startswith("INCONCLUSIVE: ")


def test_chaos_refuses_an_output_directory_that_has_files(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    assert chaos("--out", str(tmp_path)).returncode == 2
    assert (tmp_path / "file").exists()


@pytest.mark.weekly
def test_terminated_chaos_run_leaves_no_node_network_or_disk(tmp_path: Path) -> None:
    out = tmp_path / "out"
    command = [sys.executable, "-m", "tests.chaos", "--faults", "none", "--out", str(out)]
    with ForkedProcess(
        command, env=environment(), cwd=REPOSITORY, stdout=subprocess.PIPE, text=True
    ) as run:
        assert run.stdout is not None
        while "round 1" not in (line := run.stdout.readline()):
            assert line, "the run exited before its first round"
        assert len(processes_in(out)) == 3
        run.send_signal(signal.SIGTERM)
        output = run.stdout.read()
    assert "interrupted" in output
    assert "VIOLATION" not in output
    assert not list(namespaces.NETNS_DIR.glob(f"rq{run.pid}-*"))
    assert str(out) not in Path("/proc/mounts").read_text()
    assert processes_in(out) == []


def processes_in(folder: Path) -> list[Path]:
    """Return the ``/proc`` links of the processes whose working directory is ``folder``."""
    found = []
    for link in Path("/proc").glob("[0-9]*/cwd"):
        with suppress(OSError):  # the process has exited meanwhile
            found += [link] if link.readlink() == folder else []
    return found


def test_remove_leftovers_unmounts_disks_of_killed_run(tmp_path: Path) -> None:
    require_mounts(tmp_path)
    script = (
        "import os, signal, sys; from pathlib import Path; from tests.chaos.disks import Disk;"
        " folder = Path(sys.argv[1]);"
        " Disk(folder / 'a disk', folder / 'data', is_mounted=True).open();"
        " os.kill(os.getpid(), signal.SIGKILL)"
    )
    subprocess.run([sys.executable, "-c", script, tmp_path], env=environment(), check=False)
    assert os.path.ismount(tmp_path / "a disk")
    disks.remove_leftovers()
    assert not os.path.ismount(tmp_path / "a disk")


def test_disk_has_space_again_after_ballast_is_removed(tmp_path: Path) -> None:
    require_mounts(tmp_path)
    disk = disks.Disk(tmp_path / "mount", tmp_path / "data", is_mounted=True)
    disk.open()
    try:
        disk.fill()
        with pytest.raises(OSError, match="No space left"):
            (disk.data_dir / "file").write_bytes(bytes(1 << 20))
        disk.remove_ballast()
        (disk.data_dir / "file").write_bytes(bytes(1 << 20))
        disk.save_copy()
    finally:
        disk.close()
    assert (tmp_path / "data-data" / "file").stat().st_size == 1 << 20
    assert not (tmp_path / "mount").exists()


def test_disk_is_unmounted_when_archived(tmp_path: Path) -> None:
    require_mounts(tmp_path)
    disk = disks.Disk(tmp_path / "mount", tmp_path / "data", is_mounted=True)
    disk.open()
    disk.fill(left_bytes=1 << 20)
    (disk.data_dir / "file").write_bytes(bytes(1 << 16))
    disk.archive()
    assert str(tmp_path / "mount") not in Path("/proc/mounts").read_text()
    with tarfile.open(tmp_path / "data-data.tar.gz") as kept:
        assert kept.getmember("data-data/file").size == 1 << 16
        assert len(kept.getmembers()) == 2  # the directory and the file, but not the ballast


def require_mounts(folder: Path) -> None:
    if not disks.can_mount(folder):
        requirements.missing("the privilege to mount", "sudo scripts/test --all")
