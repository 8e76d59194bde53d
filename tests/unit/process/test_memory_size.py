"""What a node may use is what its container or its systemd unit may."""

from pathlib import Path

import pytest

from raftq_cluster.config.loader import load
from raftq_cluster.process import main
from raftq_cluster.process.memory_limit import memory_bytes


@pytest.mark.parametrize("group", ["", "system.slice/raftqd.service"])
def test_memory_bytes_honors_cgroup_limit(tmp_path: Path, group: str) -> None:
    folder = tmp_path / "sys/fs/cgroup" / group
    folder.mkdir(parents=True)
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/self/cgroup").write_text(f"4:memory:/old\n0::/{group}\n")
    (folder / "memory.max").write_text("5000000\n")
    assert memory_bytes(tmp_path) == 5_000_000
    (folder / "memory.max").write_text("max\n")
    assert memory_bytes(tmp_path) == memory_bytes(tmp_path / "nothing") > 5_000_000


def test_memory_bytes_uses_lowest_limit_of_parent_cgroups(tmp_path: Path) -> None:
    slice_ = tmp_path / "sys/fs/cgroup/queues.slice"
    unit = slice_ / "raftqd.service"
    unit.mkdir(parents=True)
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/self/cgroup").write_text("0::/queues.slice/raftqd.service\n")
    (unit / "memory.max").write_text("max\n")
    (slice_ / "memory.max").write_text("5000000\n")
    assert memory_bytes(tmp_path) == 5_000_000
    (unit / "memory.max").write_text("4000000\n")
    assert memory_bytes(tmp_path) == 4_000_000


@pytest.mark.parametrize(
    ("group", "limited"),
    [
        ("docker/0123", ""),  # a container has its own group mounted in place of the root
        ("queues.slice/raftqd.service", "queues.slice/raftqd.service"),
        ("queues.slice/raftqd.service", "queues.slice"),
    ],
)
def test_memory_bytes_honors_cgroup_v1_limit(tmp_path: Path, group: str, limited: str) -> None:
    folder = tmp_path / "sys/fs/cgroup/memory" / limited
    folder.mkdir(parents=True)
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/self/cgroup").write_text(f"5:pids:/\n4:memory:/{group}\n0::/\n")
    (folder / "memory.limit_in_bytes").write_text("5000000\n")
    assert memory_bytes(tmp_path) == 5_000_000
    (folder / "memory.limit_in_bytes").write_text("9223372036854771712\n")  # no limit
    assert memory_bytes(tmp_path) == memory_bytes(tmp_path / "nothing")


@pytest.mark.parametrize(
    ("flags", "max_held"),
    [
        ({}, 250_000),
        ({"max_stored_bytes": "1GiB"}, 1 << 30),
        ({"backend": "postgres", "postgres_dsn": "postgresql://h/d"}, 250_000),
    ],
)
def test_fit_to_machine_defaults_to_quarter_of_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, flags: dict[str, str], max_held: int
) -> None:
    monkeypatch.setattr("raftq_cluster.process.memory_limit.memory_bytes", lambda: 1_000_000)
    loaded = load(flags, {}, directory=tmp_path)
    assert main.fit_to_machine(loaded).max_stored_bytes == max_held
