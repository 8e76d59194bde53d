"""The settings, and the receivers of signals, which every process needs."""

from typing import Any

from django.tasks import signals
from harness import IS_RAFTQ, URL, note

INSTALLED_APPS = ["shop", "django_tasks_db"]
SQLITE = {"init_command": "PRAGMA journal_mode=WAL", "transaction_mode": "IMMEDIATE", "timeout": 60}
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db", "OPTIONS": SQLITE}}
RAFTQ = {"BACKEND": "raftq.django.RaftqBackend", "OPTIONS": {"url": URL}}
TASKS = {"default": RAFTQ if IS_RAFTQ else {"BACKEND": "django_tasks_db.DatabaseBackend"}}


def hear(task_result: Any, **_: Any) -> None:
    """Note the status in a signal, and the one that is stored."""
    stored = task_result.task.get_result(task_result.id)
    note(task_result.args[0], f"{task_result.status}/{stored.status}")


for each in (signals.task_enqueued, signals.task_started, signals.task_finished):
    each.connect(hear)
