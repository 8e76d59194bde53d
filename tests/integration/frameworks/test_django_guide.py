"""The Django project of ``docs/frameworks.md``: its tests pass, and a worker runs its task and its job."""

import os
import re
import subprocess
import sys
from pathlib import Path

import django
import pytest
from psycopg.conninfo import conninfo_to_dict
from tests.support.postgres.server import shared_server
from tests.support.processes.node import REPOSITORY, NodeProcess, child_environment

import raftq

_, _, SECTION = (REPOSITORY / "docs/frameworks.md").read_text("utf-8").partition("\n## Django\n")
PAGE = SECTION if django.VERSION >= (6,) else SECTION.replace("django.tasks", "django_tasks")
FILES = re.findall(r"^```python\n# (\S+)\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)
# What each project has, whatever its jobs are.
PROJECT = {
    "shop/settings.py": """
SECRET_KEY = "x"
INSTALLED_APPS = ["orders"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.sqlite3"}}
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
ROOT_URLCONF = "shop.urls"
ALLOWED_HOSTS = ["*"]
EMAIL_BACKEND = "django.core.mail.backends.filebased.EmailBackend"
EMAIL_FILE_PATH = "mails"
""",
    "shop/urls.py": """
from django.urls import path
from orders.views import place_order
urlpatterns = [path("orders", place_order)]
""",
    "orders/models.py": """
from django.db import models
class Order(models.Model):
    email = models.EmailField()
""",
    "orders/test_transactions.py": """
import raftq
from django.test import TestCase
from orders.models import Order
from raftq.testing import InMemoryApp

app = raftq.App("/counts")
count = app.job(name="count", keep="1h", attempts=1)(lambda: Order.objects.count())

@app.job(keep="1h", attempts=1)
async def acount():
    return await Order.objects.acount()

class JobsSeeUncommittedRows(TestCase):
    def setUp(self):
        Order.objects.create()

    def test_inline(self):
        with app.inline():
            self.assertEqual(count.enqueue().result(), 1)

    async def test_async(self):
        with app.inline():
            self.assertEqual(await (await acount.aenqueue()).aresult(), 1)
        with InMemoryApp(app) as jobs:
            job = await acount.aenqueue()
            await jobs.aadvance()
            self.assertEqual(await job.aresult(), 1)
""",
    "shop/__init__.py": "",
    "orders/__init__.py": "",
}
ORDER = """
import shop.worker
from django.core.management import call_command
from django.test import Client
call_command("migrate", run_syncdb=True, verbosity=0)
assert Client().post("/orders", {"email": "ada@example.org"}).status_code == 201
from orders import jobs
jobs.confirm.enqueue(1)
"""
# Two tasks and two jobs each select a tenant on their connection, as django-tenants does, and read
# it when all four have.
TENANTS = """
import asyncio
from asgiref.sync import sync_to_async
from django.db import connection
from orders.jobs import jobs
from orders.tasks import task

everyone = asyncio.Barrier(4)
opened = []

def query(sql, *parameters):
    with connection.cursor() as cursor:
        opened.append(connection.connection)
        return cursor.execute(sql, parameters).fetchone()[0]

async def read_back(name: str) -> str:
    await sync_to_async(query)("select set_config('shop.tenant', %s, false)", name)
    await everyone.wait()
    return await sync_to_async(query)("select current_setting('shop.tenant')")

job = jobs.job(keep="1h", attempts=1)(read_back)
read_back = task(read_back)

@jobs.job(keep="1h")
def count_open() -> int:
    return sum(not it.closed for it in opened)
"""
READ_TENANTS = """
import shop.worker, raftq
from orders import tenants
tasks = [tenants.read_back.enqueue(name) for name in "ab"]
jobs = [tenants.job.enqueue(name) for name in "cd"]
assert raftq.Client().wait_empty("/django/default/default", "/site/read_back", timeout="1m")
for it in tasks:
    it.refresh()
assert [it.return_value for it in tasks] + [it.result() for it in jobs] == [*"abcd"]
assert tenants.count_open.enqueue().result() == 0
"""


@pytest.fixture
def project(tmp_path: Path) -> Path:
    for name, text in PROJECT.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    for name, text in FILES:
        with (tmp_path / name).open("a") as file:
            file.write(text)
    return tmp_path


def environment(project: Path) -> dict[str, str]:
    paths = [str(project), os.environ.get("PYTHONPATH", "")]
    return child_environment() | {
        "PYTHONPATH": os.pathsep.join(filter(None, paths)),
        "DJANGO_SETTINGS_MODULE": "shop.settings",
    }


def run(project: Path, *arguments: str, **variables: str) -> None:
    ran = subprocess.run(
        [sys.executable, *arguments], cwd=project, env=environment(project) | variables,
        capture_output=True, text=True, timeout=100, check=False,
    )  # fmt: skip
    assert ran.returncode == 0, ran.stdout + ran.stderr


def test_django_guide_tests_pass(project: Path) -> None:
    assert len(FILES) == 7
    run(project, "-m", "django", "test", "orders")


def test_django_guide_worker_sends_order_mails(project: Path) -> None:
    with NodeProcess(project / "node", "--backend", "memory") as node:
        nodes = {"RAFTQ_URL": node.text_url}
        run(project, "-c", ORDER, **nodes)
        command = [sys.executable, "-m", "raftq.cli", "work", "raftq.django", "shop.worker"]
        with subprocess.Popen(command, cwd=project, env=environment(project) | nodes) as worker:
            with raftq.Client(node.text_url) as client:
                for queue in ("/django/default/default", "/site/confirm"):
                    assert client.wait_empty(queue, timeout="1m")
            worker.terminate()
            assert worker.wait(30) == 0
    # Django can write two mails of the same second into one file.
    mails = "".join(file.read_text() for file in (project / "mails").iterdir())
    assert re.findall(r"^To: (.*)$", mails, re.MULTILINE) == ["ada@example.org"] * 2


def test_async_tasks_and_jobs_have_own_postgres_connections_and_close_them(project: Path) -> None:
    server = conninfo_to_dict(shared_server().dsn)
    database = {it.upper(): server.get(it, "") for it in ("user", "password", "host", "port")}
    database |= {"ENGINE": "django.db.backends.postgresql", "NAME": server["dbname"]}
    with (project / "shop/settings.py").open("a") as file:
        file.write(f"DATABASES = {{'default': {database | {'CONN_MAX_AGE': 600}}}}\n")
    (project / "orders/tenants.py").write_text(TENANTS)
    with NodeProcess(project / "node", "--backend", "memory") as node:
        nodes = {"RAFTQ_URL": node.text_url}
        modules = ["raftq.django", "shop.worker", "orders.tenants"]
        command = [sys.executable, "-m", "raftq.cli", "work", *modules, "--concurrency", "4"]
        with subprocess.Popen(command, cwd=project, env=environment(project) | nodes) as worker:
            try:
                run(project, "-c", READ_TENANTS, **nodes)
            finally:
                worker.kill()
