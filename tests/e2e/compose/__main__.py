"""``scripts/e2e compose``: follows docs/deploying.md. The arguments are the services to start; by default, all."""

import secrets
import signal
import subprocess
import sys
import tempfile
import tomllib
from collections import Counter
from pathlib import Path
from threading import Event, Thread
from typing import Final

import raftq
from free_ports import free_ports
from tests.support.processes.cluster import until
from tests.support.processes.node import REPOSITORY

NODES: Final = ("n1", "n2", "n3")
COMMAND_S: Final = 900  # the first start pulls and builds images
MOVES: Final = 50  # tasks that must pass through the cluster in each phase


def docker(*words: str, stdin: bytes = b"") -> bytes:
    """Return the output of a ``docker`` command, which must succeed."""
    done = subprocess.run(
        ["docker", *words], input=stdin, capture_output=True, timeout=COMMAND_S, check=False
    )
    assert not done.returncode, f"docker {words}: {(done.stdout + done.stderr).decode()}"
    return done.stdout


class Project:
    """The shipped Compose file, with a project name, image tag and ports that nothing else uses."""

    def __init__(self, folder: Path, services: list[str]) -> None:
        self.name = f"raftq-e2e-{secrets.token_hex(4)}"
        self._folder = folder
        self._services = services
        self._ports = dict(zip(NODES, free_ports(len(NODES)), strict=True))
        lines = ["services:"]
        for node, port in self._ports.items():
            ports = f'!override ["127.0.0.1:{port}:7979"]'
            lines.append(f"  {node}: {{image: {self.name}, ports: {ports}}}")
        lines += [f"  {name}: {{image: {self.name}}}" for name in ("secrets", "secret", "raftq")]
        lines += [f"  {name}: {{ports: !override []}}" for name in ("prometheus", "grafana")]
        (folder / "override.yml").write_text("\n".join(lines))

    def compose(self, *words: str, stdin: bytes = b"") -> bytes:
        shipped, override = REPOSITORY / "docker-compose.cluster.yml", self._folder / "override.yml"
        files = (f"--file={shipped}", f"--file={override}")
        return docker("compose", f"--project-name={self.name}", *files, *words, stdin=stdin)

    def cli(self, *words: str, stdin: bytes = b"") -> bytes:
        return self.compose("run", "--rm", "-T", "raftq", *words, stdin=stdin)

    def up(self, *options: str) -> None:
        self.compose("up", "--detach", *options, *self._services)

    def down(self) -> None:
        self.compose("--profile=tools", "down", "--volumes")

    def remove(self) -> None:
        """Remove the project's containers, network, volumes and image. Images that were pulled stay."""
        self.down()
        if docker("image", "ls", "--quiet", self.name):
            docker("image", "rm", self.name)

    def connect(self) -> raftq.Client:
        """Return a client that connects from the host, through the published ports."""
        ca = self._folder / "ca.pem"
        ca.write_bytes(self.compose("run", "--rm", "secret", "ca.pem"))
        token = self.compose("run", "--rm", "secret", "admin.token").decode().strip()
        addresses = ",".join(f"127.0.0.1:{port}" for port in self._ports.values())
        credentials = raftq.Credentials(token=token, ca=str(ca))
        return raftq.Client(f"raftqs://{addresses}", credentials=credentials, timeout=30)


class Load:
    """Inserts numbers, moves them to another queue, and records which of these writes were acknowledged.

    The cluster chooses the tasks' ids, so a write that is applied twice leaves two tasks with one number.
    """

    def __init__(self) -> None:
        self.inserted: set[int] = set()
        self.moved: set[int] = set()
        self.failures: list[str] = []
        self.is_over = Event()

    def run(self, client: raftq.Client) -> None:
        number = 0
        while not self.is_over.wait(0.02):
            number += 1
            try:
                client.put("/in", number)
                self.inserted.add(number)
                for task in client.claim("/in"):
                    client.modify(deletes=[task], inserts=[raftq.Insert("/done", task.value)])
                    self.moved.add(task.value)
            except raftq.RaftqError as error:  # the write may or may not have been applied
                self.failures.append(repr(error))

    def wait_for_progress(self) -> None:
        wanted = len(self.moved) + MOVES
        until(lambda: len(self.moved) >= wanted, f"{MOVES} more tasks have moved")

    def check(self, client: raftq.Client) -> None:
        waiting, done = ([task.value for task in client.tasks(queue)] for queue in ("/in", "/done"))
        stored = Counter(waiting + done)
        assert not (lost := self.inserted - set(stored)), f"lost inserts: {lost}"
        assert not (lost := self.moved - set(done)), f"lost moves: {lost}"
        assert max(stored.values()) == 1, f"duplicates: {stored.most_common(10)}"
        say(f"{len(self.inserted)} inserts and {len(self.moved)} moves are stored exactly once")


def say(what: str) -> None:
    print(f"ok: {what}", flush=True)


def check_memory_limit(project: Project) -> None:
    settings = project.compose("exec", "-T", "n1", "raftqd", "config", "show").decode()
    assert tomllib.loads(settings)["max-stored-bytes"] == 512 << 20, settings
    say("tasks may use a quarter of the container's memory")


def kill_leader(project: Project, client: raftq.Client, load: Load) -> None:
    leader = client.cluster.status().leader
    project.compose("kill", leader)
    load.wait_for_progress()
    project.compose("start", leader)
    project.cli("cluster", "wait")
    say(f"the cluster works while the leader {leader} is killed, and that node catches up")


def disconnect_leader(project: Project, client: raftq.Client, load: Load) -> None:
    leader = client.cluster.status().leader
    network, container = f"{project.name}_default", f"{project.name}-{leader}-1"
    docker("network", "disconnect", network, container)
    load.wait_for_progress()
    docker("network", "connect", "--alias", leader, network, container)
    project.cli("cluster", "wait")
    say(f"the cluster works while the leader {leader} is disconnected, and that node catches up")


def replace_lost_volume(project: Project, client: raftq.Client, load: Load) -> None:
    project.compose("rm", "--stop", "--force", "n3")
    docker("volume", "rm", f"{project.name}_data-n3")
    project.up()
    until(lambda: b"its data was lost" in project.compose("logs", "n3"), "the empty n3 is refused")
    project.cli("cluster", "remove", "n3", "--yes")
    until(lambda: sum(m.is_voter for m in client.cluster.status().members) == 3, "n3 votes again")
    load.wait_for_progress()
    project.cli("cluster", "verify")
    say("a node that has lost its volume rejoins, and has the same state as the others")


def take_backup(project: Project) -> bytes:
    for path in ("raftq.export", "/var/lib/raftq/raftq.export"):
        script = f"! raftq export {path} 2>&1"
        refusal = project.compose("run", "--rm", "--entrypoint=sh", "raftq", "-c", script)
        assert b"Read-only file system" in refusal, refusal
    say("an export into a file that would vanish with its container fails")
    return project.cli("export", "-")


def run(project: Project) -> None:
    project.up("--build", "--wait")
    check_memory_limit(project)
    load = Load()
    with project.connect() as client:
        thread = Thread(target=load.run, args=[client])
        thread.start()
        try:
            for fault in (kill_leader, disconnect_leader, replace_lost_volume):
                load.wait_for_progress()
                fault(project, client, load)
        finally:
            load.is_over.set()
            thread.join()
            print(f"{len(load.failures)} requests failed", *load.failures[:10], sep="\n")
        load.check(client)
    backup = take_backup(project)
    project.down()
    project.up("--wait")
    project.cli("import", "-", stdin=backup)
    say("a new cluster imports the backup")
    with project.connect() as client:
        load.check(client)


def main() -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the project is removed
    with tempfile.TemporaryDirectory(prefix="raftq-compose-") as folder:
        project = Project(Path(folder), sys.argv[1:])
        try:
            run(project)
        except Exception:
            print(project.compose("logs", "--tail=30").decode())
            raise
        finally:
            project.remove()


main()
