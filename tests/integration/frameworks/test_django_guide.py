"""The Django project of ``docs/frameworks.md``: its tests pass, and a worker runs its task and its job."""

import os
import re
import subprocess
import sys
from pathlib import Path

import django
import pytest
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
    assert len(FILES) == 6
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
