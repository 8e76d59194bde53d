"""``raftq work`` and ``raftq check --against`` replay workflows with one hash seed, however they are started."""

import subprocess
import sys
import zipapp
from contextlib import contextmanager

import pytest
from tests.support.processes.node import NodeProcess, child_environment

import raftq

SHOP = """
import atexit, os, raftq

app = raftq.App("/shop")
with open("imports", "a") as file:
    print(os.environ.get("IMPORTED", "fresh"), file=file)
os.environ["IMPORTED"] = "changed"
atexit.register(lambda path=os.path.abspath("exits"): open(path, "a").write("ran\\n"))
os.chdir("/")

@app.job(keep="1h")
def probe() -> int:
    return hash("raftq")
"""
WORKFLOW = """
@app.workflow
async def order(flow) -> None:
    users = list({f"user{n}" for n in range(12)})
    await flow.step(len, users[:6])
    await flow.receive("begin")
    await flow.receive("end")
"""
RAFTQ = (sys.executable, "-m", "raftq")


def hash_with(seed):
    command = [sys.executable, "-c", "print(hash('raftq'))"]
    return int(subprocess.check_output(command, env={"PYTHONHASHSEED": seed}))


class Site:
    def __init__(self, folder, url):
        self.folder, self.client = folder, raftq.Client(url)
        environment = child_environment() | {"PYTHONHASHSEED": "", "RAFTQ_URL": url}
        self._options = {"cwd": folder, "env": environment}
        (folder / "shop.py").write_text(SHOP + WORKFLOW)

    def run(self, *command):
        return subprocess.run(
            command, capture_output=True, text=True, timeout=50, check=False, **self._options
        )

    @contextmanager
    def worker(self, *command, **variables):
        options = self._options | {"env": self._options["env"] | variables}
        with subprocess.Popen(command, **options) as worker:
            try:
                yield
            finally:
                worker.terminate()
        assert worker.returncode == 0

    def hash_in(self, *command, **variables):
        job = raftq.App("/shop", self.client).job(name="probe", external=True, keep="1h")(_probe)
        with self.worker(*command, **variables):
            return job.enqueue().result(timeout=50)

    def lines(self, name):
        return (self.folder / name).read_text().split()


def _probe() -> int: ...


@pytest.fixture
def site(tmp_path):
    with NodeProcess(tmp_path / "node", "--backend", "memory") as node:
        site = Site(tmp_path, node.text_url)
        with site.client:
            yield site


@pytest.mark.parametrize("options", [(), ("--processes", "1")], ids=["alone", "supervised"])
def test_work_starts_again_with_the_shared_seed_as_it_was_started(site, options):
    assert site.hash_in(*RAFTQ, "work", "shop", *options) == hash_with("1")
    assert site.lines("imports") == ["fresh", "fresh"]
    assert site.lines("exits") == ["ran", "ran"]


def test_work_keeps_the_seed_of_the_user(site):
    assert site.hash_in(*RAFTQ, "work", "shop", PYTHONHASHSEED="77") == hash_with("77")
    assert site.lines("imports") == ["fresh"]


def test_work_keeps_a_random_seed_for_an_app_without_workflows(site):
    (site.folder / "shop.py").write_text(SHOP)
    assert site.hash_in(*RAFTQ, "work", "shop") != hash_with("1")
    assert site.lines("imports") == ["fresh"]


def test_work_does_not_restart_a_program_that_passes_its_own_arguments(site):
    (site.folder / "main.py").write_text("from raftq.cli.main import root; root(['work', 'shop'])")
    site.hash_in(sys.executable, "main.py", "serve")
    assert site.lines("imports") == ["fresh"]


def test_work_has_the_shared_seed_in_an_archive(site):
    (site.folder / "app").mkdir()
    zipapp.create_archive(
        site.folder / "app", site.folder / "worker.pyz", main="raftq.cli.__main__:main"
    )
    assert site.hash_in(sys.executable, "worker.pyz", "work", "shop") == hash_with("1")


def test_work_has_the_seed_of_the_user_although_python_ignores_its_variables(site):
    """The scripts that pipx installs have ``-E``."""
    command = (sys.executable, "-E", "-m", "raftq", "work", "shop")
    assert site.hash_in(*command, PYTHONHASHSEED="77", PYTHONHOME="/missing") == hash_with("77")


# Like ``opentelemetry-instrument``, it removes itself from the environment. Like debugpy, it wraps ``os.execve``.
TRACER = """
import os
del os.environ["PYTHONPATH"]
os.execve = None
with open("tracers", "a") as file:
    print("loaded", file=file)
"""


def test_work_starts_again_below_a_tracer_or_a_debugger(site):
    (tracer := site.folder / "tracer").mkdir()
    (tracer / "sitecustomize.py").write_text(TRACER)
    assert site.hash_in(*RAFTQ, "work", "shop", PYTHONPATH=str(tracer)) == hash_with("1")
    assert site.lines("tracers") == ["loaded", "loaded"]


def test_check_against_replays_with_the_seed_of_the_workers(site):
    names = {}
    exec('import raftq; app = raftq.App("/shop")' + WORKFLOW, names)
    names["app"].client = site.client
    with site.worker(*RAFTQ, "work", "shop"):
        names["order"].enqueue().send("begin", wait=50)
    assert site.run(*RAFTQ, "check", "--against", "shop").stdout.startswith("OK")
