"""A Django project with the manual's recipe for django-tenants, and decorated jobs.

It runs in the script's environment.
"""

import json
import subprocess
from collections.abc import Callable, Iterator
from typing import Any, Final

import pytest
from psycopg.conninfo import conninfo_to_dict

from tests.support.postgres.server import shared_server
from tests.support.processes.node import REPOSITORY, NodeProcess, child_environment

PYTHON: Final = REPOSITORY / ".venv/libraries/bin/python"
_RECIPE: Final = (REPOSITORY / "docs/examples/django-tenants/schemas.py").read_text("utf-8")
FILES: Final = {
    "settings.py": """
SHARED_APPS = ["django_tenants", "django.contrib.contenttypes", "customers"]
TENANT_APPS = ["orders"]
INSTALLED_APPS = SHARED_APPS + TENANT_APPS
TENANT_MODEL, TENANT_DOMAIN_MODEL = "customers.Customer", "customers.Domain"
DATABASE_ROUTERS = ["django_tenants.routers.TenantSyncRouter"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
TASKS = {"default": {"BACKEND": "raftq.django.RaftqBackend", "OPTIONS": {"attempts": 2, "backoff": 0}}}
""",
    "customers/models.py": """
from django_tenants.models import DomainMixin, TenantMixin
class Customer(TenantMixin): ...
class Domain(DomainMixin): ...
""",
    "orders/models.py": """
from django.db import models
class Order(models.Model):
    owner = models.TextField()
""",
    "orders/apps.py": """
from django.apps import AppConfig
class Orders(AppConfig):
    name = "orders"
    def ready(self):
        import orders.recipe
""",
    "orders/recipe.py": _RECIPE.replace("django.tasks", "django_tasks"),
    "orders/tasks.py": """
import asyncio, raftq
from django_tasks import task
from orders.models import Order

both = asyncio.Barrier(2)

@task
def owner():
    if not raftq.current_job().attempt:
        raise OSError("the retry needs the schema too")
    return Order.objects.get().owner

@task
async def owner_and_next():
    await both.wait()  # the other tenant's task has selected its schema by then
    return [(await Order.objects.aget()).owner, (await owner.aenqueue()).id]
""",
    "billing.py": """
import raftq
from dependency_injector import containers, providers
from dependency_injector.wiring import Provide, inject
from pydantic import Field, validate_call

app = raftq.App("/billing")

class Db:
    name = "injected"

class Container(containers.DeclarativeContainer):
    db = providers.Singleton(Db)

@app.job(keep="1h", attempts=1)
@inject
def bill(number: int, db: Db = Provide[Container.db]) -> str:
    return f"{number} {db.name}"

@app.job(keep="1h", attempts=1)
@inject
async def abill(number: int, db: Db = Provide[Container.db]) -> str:
    return f"{number} {db.name}"

@app.job(keep="1h", attempts=1)
@validate_call
def page(limit: int = Field(10, gt=0)) -> int:
    return limit

@app.workflow(keep="1h")
async def month(flow) -> list[str | int]:
    return [await flow.child(bill, 3), await flow.step(abill, 4), await flow.child(page)]

Container().wire(modules=[__name__])
""",
    "customers/__init__.py": "",
    "orders/__init__.py": "",
}
TENANTS: Final = """
import django, raftq
django.setup()
from django.core.management import call_command
from django.db import transaction
from django_tenants.utils import schema_context
from customers.models import Customer
from orders.tasks import Order, owner, owner_and_next

call_command("makemigrations", "customers", "orders", verbosity=0)
call_command("migrate_schemas", shared=True, verbosity=0)
tasks = {}
for name in ("acme", "beta"):
    Customer(schema_name=name).save(verbosity=0)
    with transaction.atomic(), schema_context(name):  # the commit is outside of the schema
        Order.objects.create(owner=name)
        tasks[name] = owner.enqueue().id, owner_and_next.enqueue().id
assert raftq.Client().wait_empty("/django/default/default", timeout="1m")
result = {}
for name, (first, second) in tasks.items():
    seen, third = owner_and_next.get_result(second).return_value
    result[name] = [owner.get_result(first).return_value, seen, owner.get_result(third).return_value]
"""


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[str], Any]]:
    """Start a node and a worker. Yield a function that runs a program, and returns its variable ``result``."""
    project, server = tmp_path_factory.mktemp("project"), conninfo_to_dict(shared_server().dsn)
    database = {it.upper(): server.get(it, "") for it in ("user", "password", "host", "port")}
    database |= {"ENGINE": "django_tenants.postgresql_backend", "NAME": server["dbname"]}
    for name, text in FILES.items():
        (project / name).parent.mkdir(exist_ok=True)
        (project / name).write_text(text)
    with (project / "settings.py").open("a") as file:
        file.write(f"DATABASES = {{'default': {database | {'CONN_MAX_AGE': 600}}}}\n")
    with NodeProcess(project / "node") as node:
        variables = {"RAFTQ_URL": node.text_url, "DJANGO_SETTINGS_MODULE": "settings"}
        options: dict[str, Any] = {"cwd": project, "env": child_environment(variables)}

        def run(program: str) -> Any:
            assert worker.poll() is None, "the worker has exited"
            program += "\nimport json; print(json.dumps(result))"
            output = subprocess.check_output([PYTHON, "-c", program], **options)
            return json.loads(output.splitlines()[-1])

        words = ["-m", "raftq.cli", "work", "raftq.django", "billing", "--concurrency", "3"]
        with subprocess.Popen([PYTHON, *words], **options) as worker:
            yield run
            worker.terminate()


def test_django_tasks_read_rows_of_tenant_that_enqueued_them(run) -> None:
    assert run(TENANTS) == {"acme": ["acme"] * 3, "beta": ["beta"] * 3}


@pytest.mark.parametrize(
    ("call", "expected"),
    [
        ("bill.enqueue(1)", "1 injected"),
        ("abill.enqueue(number=2)", "2 injected"),
        ("page.enqueue()", 10),
        ("page.enqueue(limit=5)", 5),
        ("month.enqueue()", ["3 injected", "4 injected", 10]),
    ],
)
def test_decorator_supplies_what_caller_left_out(run, call, expected) -> None:
    assert run(f"import billing; result = billing.{call}.result(timeout=60)") == expected


def test_validate_call_fails_job_with_invalid_argument(run) -> None:
    program = """
import billing, raftq
try:
    billing.page.enqueue(0).result(timeout=60)
except raftq.JobFailed as error:
    result = str(error)
"""
    assert "validation error for page" in run(program)
