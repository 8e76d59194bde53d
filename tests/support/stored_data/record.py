"""Record the files that one commit writes, and what it reads from them. ``scripts/generate stored`` runs this."""

import json
import lzma
import os
import shutil
import socket
import subprocess
import sys
import tarfile
import tempfile
import tomllib
from pathlib import Path
from typing import Final

import psycopg

from tests.e2e.upgrades.versions import environment_of
from tests.support.postgres.server import find_binaries
from tests.support.processes.cluster import until
from tests.support.processes.node import REPOSITORY, run_module
from tests.support.stored_data import recordings
from tests.support.stored_data.contents import INBOX_ID, TOKEN, call, read_contents
from tests.support.stored_data.recordings import BEGIN_MS, OPEN_MS, clock_at, database, node_in

_MIN_PRIVATE_CHARS: Final = 6  # a shorter host name can occur in random bytes


class Recorder:
    """Runs the node, the client and the worker of one commit, in a temporary folder."""

    def __init__(self, commit: str, folder: Path) -> None:
        project = subprocess.check_output(
            ["git", "show", f"{commit}:pyproject.toml"], cwd=REPOSITORY, text=True
        )
        self.version: str = tomllib.loads(project)["project"]["version"]
        self.recording = folder / "recording"
        self.recording.mkdir()
        self._folder = folder
        sources = environment_of(commit, folder / "sources")["PYTHONPATH"]
        # Without this, the commit would report the version that is installed.
        metadata = folder / "installed" / f"raftq-{self.version}.dist-info"
        metadata.mkdir(parents=True)
        (metadata / "METADATA").write_text(f"Name: raftq\nVersion: {self.version}\n")
        paths = (sources, str(metadata.parent), os.environ["PYTHONPATH"])
        self._env = {"PYTHONPATH": ":".join(paths), "RAFTQ_TOKEN": TOKEN}

    def _new_folder(self) -> Path:
        return Path(tempfile.mkdtemp(dir=self._folder))

    def _run(self, module: str, *arguments: str) -> str:
        result = run_module(module, *arguments, cwd=self._folder, env=self._env, timeout_s=300)
        assert result.returncode == 0, result.stderr
        return result.stdout

    def _fill(self, folder: Path, dsn: str = "") -> list[str]:
        """Store everything in a new node, and stop it. Return the calls that have succeeded."""
        self._env |= clock_at(BEGIN_MS)
        fill = "tests.support.stored_data.fill"
        with node_in(folder, self._env, dsn) as node:
            runs: list[str] = json.loads(self._run(fill, "snapshot", node.http_url, dsn))
            until(lambda: "purged erased" in node.logs(), "the node has written a snapshot")
            runs += json.loads(self._run(fill, "log", node.http_url, dsn))
            if not dsn:
                self._run("raftq.cli", "--url", node.http_url, "export", "export")
            assert call(node.http_url, "/v1/time")["now"] < OPEN_MS, "the machine is too busy"
            assert node.stop() == 0
        return sorted(runs)

    def _read_back(self, name: str, runs: list[str], folder: Path, dsn: str = "") -> None:
        with node_in(folder, self._env | clock_at(OPEN_MS), dsn) as node:
            contents = read_contents(node.http_url)
        recordings.write_expected(self.recording / name, {"runs": runs, **contents})

    def _compress(self, name: str, data: bytes) -> None:
        private = (str(self._folder), str(REPOSITORY), sys.prefix, socket.gethostname())
        for text in private:
            is_found = len(text) >= _MIN_PRIVATE_CHARS and text.encode() in data
            assert not is_found, f"{name} contains {text!r}"
        (self.recording / name).write_bytes(lzma.compress(data))

    def record_raft(self) -> None:
        folder, copy = self._new_folder(), self._new_folder()
        runs = self._fill(folder)
        with tarfile.open(folder / "tar", "w") as archive:
            archive.add(folder / "data", "data", filter=_anonymous)
        self._compress(recordings.DIRECTORY, (folder / "tar").read_bytes())
        self._compress(recordings.EXPORT, (self._folder / "export").read_bytes())
        recordings.unpack_directory(self.recording, copy)
        self._read_back("raft.json", runs, copy)

    def record_postgres(self) -> None:
        with database() as dsn:
            self._run("raftq_cluster", "pg", "init", "--postgres-dsn", dsn)
            runs = self._fill(self._new_folder(), dsn)
            with psycopg.connect(
                dsn
            ) as connection:  # no node runs, so this task stays in the inbox
                connection.execute(
                    "SELECT raftq.insert('/plain/c', '1', id => %s, at => %s)", [INBOX_ID, BEGIN_MS]
                )
            options = ("--schema=raftq", "--no-owner", "--inserts")
            dump = subprocess.check_output([find_binaries() / "pg_dump", *options, dsn])
        self._compress(recordings.DUMP, dump)
        with database(dump.decode()) as dsn:
            self._read_back("postgres.json", runs, self._new_folder(), dsn)


def _anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid = member.gid = 0
    member.uname = member.gname = ""
    member.mtime = BEGIN_MS // 1_000
    return member


def main(commit: str) -> None:
    with tempfile.TemporaryDirectory() as folder:
        recorder = Recorder(commit, Path(folder))
        target = recordings.STORED / recorder.version
        changelog = (REPOSITORY / "CHANGELOG.md").read_text()
        if target.exists() and f"## {recorder.version} (unreleased)" not in changelog:
            sys.exit(
                f"Version {recorder.version} is released, so its files are never recorded again."
            )
        recorder.record_raft()
        recorder.record_postgres()
        shutil.copytree(recorder.recording, target, dirs_exist_ok=True)
    sys.stdout.write(f"Recorded {target.relative_to(REPOSITORY)}\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
