"""A scene for each action of the dashboard: the data and the page, what to press and type, and the effect.

``test_dashboard_actions.py`` checks the same rules in each, and fails if a page has an action without a scene.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from tests.support.apps.web_shop import Shop
from tests.support.client.schedules import set_schedule
from tests.support.processes.cluster import until

import raftq
import raftq_cluster
from raftq import Insert

DASHBOARD = Path(raftq_cluster.__file__).parent / "dashboard"
app = raftq.App("/acts")
repaired: set[str] = set()
ERROR = "OSError: $disk is down"  # a command must quote it


@app.workflow
async def refund(flow: raftq.AsyncFlow) -> list[bool]:
    answers = []
    for size in ("small", "large"):
        flow.progress = f"approve the {size} refund?"
        answers.append(await flow.receive("approved", bool))
    return answers


async def deliver(name: str) -> None:
    if name not in repaired:
        raise OSError("no address")


@app.workflow(attempts=1)
async def ship(flow: raftq.AsyncFlow, name: str) -> None:
    await flow.step(deliver, name)


@app.job
def notify() -> None: ...


async def reserve() -> None: ...


async def release(_reserved: None) -> None: ...


@app.workflow(attempts=1)
async def payout(flow: raftq.AsyncFlow) -> str:
    await flow.options(undo=release).step(reserve)
    await flow.child(notify)
    await flow.child(notify)
    amount = await flow.receive("amount", Decimal)
    if amount < 0:
        raise ValueError(amount)
    return f"paid {amount}"


@app.workflow
async def quote(flow: raftq.AsyncFlow) -> None:
    request = await flow.receive(raftq.Signal("double", int, reply=int))
    request.reply(2 * request.value)


@dataclass
class Scene:
    path: str
    button: str
    effect: Callable[[], Any]
    expected: Any
    # Changes what the page has shown, so that the action must be refused. None if the page shows nothing that it needs.
    outdate: Callable[[], Any] | None
    typed: dict[str, str] = field(default_factory=dict)  # by the name of the field
    tick: str = ""  # a row to select first
    shown: str = ""  # text to wait for, if the page can show a cached response at first


def url(page: str, **query: str) -> str:
    return f"{page}.html?{urlencode(query)}"


def stored(shop: Shop, name: str) -> list[tuple[str, str, Any]]:
    """Return the queue, state and value of the tasks of the app ``name``."""
    tasks = shop.client.jobs.list(f"/{name}").tasks
    return sorted((it.queue.removeprefix(f"/{name}/"), it.state, it.value) for it in tasks)


def job(shop: Shop, name: str, state: str, value: int = 1, err: str = ERROR) -> raftq.Task:
    queue = f"/{name}/f"
    (task,) = shop.client.put_many([Insert(queue, value, kind="job")])
    changes: Any = {
        "waiting": {},
        "retrying": {"delay": "1h", "attempt": 1, "err": err},
        "failed": {"queue": f"{queue}/err", "delay": 0, "attempt": 1, "err": err},
        "finished": {"queue": f"{queue}/done/gc=0", "delay": "1h"},
    }[state]
    return shop.client.modify(changes=[task.change(**changes)]).changed[0]


def of_task(
    state: str, button: str, expected: Any, shop: Shop, name: str, /, **typed: str
) -> Scene:
    task = job(shop, name, state)

    def replace() -> None:
        shop.client.delete(task)
        until(lambda: shop.client.time() > task.modified, "the time has advanced")
        (other,) = shop.client.put_many([Insert(f"/{name}/f", 9, id=task.id, kind="job")])
        for _ in range(2):
            # In a done queue, the task's time keeps it from being collected.
            change = other.change(queue=task.queue, at=task.at)
            (other,) = shop.client.modify(changes=[change]).changed

    typed = {key: text.replace("NAME", name) for key, text in typed.items()}
    effect = partial(stored, shop, name)
    return Scene(url("task", id=task.id), button, effect, expected, replace, typed)


def of_errors(page: str, button: str, expected: Any, shop: Shop, name: str) -> Scene:
    """Two tasks with the selected error. The third has another error, or another state."""
    is_retrying = page == "retrying"
    add = partial(job, shop, name, "retrying" if is_retrying else "failed")
    add(), add()
    job(shop, name, "failed", 2, ERROR if is_retrying else "KeyError: other")
    failures = shop.client.diagnostics.failures(f"/{name}")
    error = next(it.error for it in failures if "down" in it.error)
    path = {
        "error": url("error", queue=f"/{name}/f/err", error=error),
        "queue": url("queue", name=f"/{name}/f", state="failed"),
    }.get(page, "failed.html")
    scene = Scene(path, button, partial(stored, shop, name), expected, add)
    scene.typed = {"to": f"/{name}/parked"} if button == "Move" else {}
    scene.tick = f"/{name}/f/err /{name}/f {error}" if page == "failed" else ""
    if is_retrying:
        scene.button = f"[value^='/{name}/f ']"
    return scene


def of_queue(button: str, shop: Shop, name: str) -> Scene:
    queue, is_group = f"/{name}/f", button.endswith("group")
    shop.client.put_many([Insert(queue, 1, group="acme")])
    if button == "Resume":
        shop.client.configure(queue, paused=True)
    if button == "Resume group":
        shop.client.groups.pause(queue, "acme")
    path = url("queue", name=queue, group="acme" if is_group else "")
    expected = int(button.startswith("Resume"))
    return Scene(path, button, lambda: shop.client.queues(exact=queue)[0].claimable, expected, None)


def add_task(shop: Shop, name: str) -> Scene:
    typed = {"value": '{"to": "it\'s  me"}', "delay_ms": "1h"}
    expected = [("f", "scheduled", {"to": "it's  me"})]
    path = url("queue", name=f"/{name}/f")
    return Scene(path, "Add task", partial(stored, shop, name), expected, None, typed)


def edit_settings(shop: Shop, name: str) -> Scene:
    queue = f"/{name}/f"
    shop.client.configure(queue, paused=True, order="fifo", rate="1/s", history="1h", burst=3)

    def effect() -> tuple[Any, ...]:
        (row,) = [it for it in shop.client.settings() if it.pattern == queue]
        fields = (row.paused, row.burst, row.max_running, row.order, row.rate, row.history_ms)
        return tuple(it or None for it in fields)

    typed = {"order": "", "rate": "", "history_ms": "", "max_running": "5"}
    outdate = partial(shop.client.configure, queue, max_running=7)
    expected = (True, 3, 5, None, None, None)
    return Scene(url("queue", name=queue), "Settings", effect, expected, outdate, typed)


def of_schedule(page: str, button: str, expected: Any, shop: Shop, name: str) -> Scene:
    client, queue = shop.client, f"/{name}/f"
    set_schedule(client, queue, key="k")
    if button == "Resume":
        client.schedules.pause(queue, "k")

    def effect() -> tuple[Any, int]:
        return [it.paused for it in client.schedules.list(queue)], len(client.tasks(queue))

    path = url(page, path=queue) if page == "schedules" else url(page, queue=queue, key="k")
    outdate = partial(set_schedule, client, queue, "0 3 1 1 *", key="k")
    return Scene(path, button, effect, expected, outdate)


def rerun_record(shop: Shop, name: str) -> Scene:
    """The job has failed, and has then been edited and has succeeded."""
    client, queue = shop.client, f"/{name}/f"
    client.configure(queue, history="1h")
    task = client.put(queue, "first")
    client.dead_letter(*client.claim(queue), ERROR)
    client.modify(changes=[client.task(task.id).change(queue=queue, value="edited")])
    client.delete(*client.claim(queue))
    _, failed = client.history.search(id=task.id).records
    path = url("record", id=task.id, at=failed.cursor)
    outdate = partial(client.history.delete, id=task.id)
    return Scene(path, "Rerun", partial(stored, shop, name), [("f", "waiting", "first")], outdate)


def undo(page: str, shop: Shop, name: str) -> Scene:
    client, queue = shop.client, f"/{name}/f"
    client.configure(queue, history="1h")
    task = job(shop, name, "waiting")
    client.jobs.cancel(id=task.id)
    cancelled_at = client.time()

    def cancel_again() -> None:
        client.requeue(id=task.id)
        until(lambda: client.time() > cancelled_at, "the time has advanced")
        client.jobs.cancel(id=task.id)

    path = url(page, id=task.id)
    return Scene(path, "Undo", partial(stored, shop, name), [WAITING], cancel_again)


def report(shop: Shop, id_: str) -> Any:
    return shop.client.workflows.list(id=id_)[0]


def start(shop: Shop, function: Any, name: str, state: str, /, **arguments: Any) -> str:
    insert = Insert(function.queue, arguments, key=name, kind="workflow")
    id_ = shop.client.put_many([insert])[0].id
    until(lambda: report(shop, id_).state == state, f"the workflow is {state}")
    return id_


def signal(page: str, shop: Shop, name: str) -> Scene:
    id_ = start(shop, refund, name, "suspended")

    def answer() -> None:
        shop.client.workflows.signal("approved", True, id=id_, wait="1m")

    def effect() -> list[Any]:
        return [(it.value, it.by) for it in report(shop, id_).signals]

    path = url("task", id=id_) if page == "task" else url(page, key_prefix=name)
    typed = {"value": "false", "by": "grace"}
    return Scene(path, "Send approved", effect, [(False, "grace")], answer, typed)


def of_failed_workflow(button: str, expected: str, shop: Shop, name: str) -> Scene:
    id_ = start(shop, ship, name, "failed", name=name)
    repaired.add(name)

    def effect() -> str:
        workflow = report(shop, id_)
        return "forked" if workflow.successor else workflow.state

    def requeue() -> None:
        shop.client.requeue(id=id_)
        until(lambda: effect() == "finished", "the workflow has finished")

    return Scene(url("task", id=id_), button, effect, expected, requeue)


def verify(_shop: Shop, _name: str) -> Scene:
    return Scene("cluster.html", "Verify replicas", lambda: None, None, None)


def transfer(shop: Shop, _name: str) -> Scene:
    def leader() -> str:
        return shop.client.cluster.status().leader

    to = next(it.id for it in shop.client.cluster.status().members if it.role == "follower")
    shown = f"Leader{leader()}"
    return Scene("cluster.html", "Transfer leadership", leader, to, None, {"to": to}, shown=shown)


WAITING, FAILED = ("f", "waiting", 1), ("f/err", "failed", 2)
FINISHED, PARKED = ("f/done/gc=0", "finished", 1), ("parked", "waiting", 1)
SCHEDULES = {"trigger": ([False], 1), "pause": ([True], 0), "resume": ([False], 0)}
ERRORS = {
    "requeue": [WAITING, WAITING, FAILED],
    "move": [FAILED, PARKED, PARKED],
    "delete": [FAILED],
}

# By the page and the name of the action.
SCENES: dict[str, Callable[[Shop, str], Scene]] = {
    "task.requeue": partial(of_task, "failed", "Requeue", [WAITING]),
    "task.edit": partial(of_task, "failed", "Edit", [("f", "waiting", [2])], value="[ 2 ]"),
    "task.move": partial(of_task, "waiting", "Move", [PARKED], to="/NAME/parked"),
    "task.cancel": partial(of_task, "waiting", "Cancel", [("f/done/gc=0", "cancelled", 1)]),
    "task.delete": partial(of_task, "waiting", "Delete", []),
    "task.rerun": partial(of_task, "finished", "Rerun", [WAITING, FINISHED]),
    "task.signal": partial(signal, "task"),
    "task.resume": partial(of_failed_workflow, "Requeue", "finished"),
    "task.fork": partial(of_failed_workflow, "Fork", "forked"),
    "task.cancelWorkflow": partial(of_failed_workflow, "Cancel", "cancelled"),
    "workflows.signal": partial(signal, "workflows"),
    "record.rerun": rerun_record,
    "task.undo": partial(undo, "task"),
    "record.undo": partial(undo, "record"),
    "queue.requeue": partial(
        of_errors, "queue", "Requeue 3", [WAITING, WAITING, ("f", "waiting", 2)]
    ),
    "queue.pause": partial(of_queue, "Pause"),
    "queue.resume": partial(of_queue, "Resume"),
    "queue.pauseGroup": partial(of_queue, "Pause group"),
    "queue.resumeGroup": partial(of_queue, "Resume group"),
    "queue.add": add_task,
    "queue.editSettings": edit_settings,
    "failed.requeueRetrying": partial(of_errors, "retrying", "", [WAITING, WAITING, FAILED]),
    "schedule.delete": partial(of_schedule, "schedule", "Delete", ([], 0)),
    "cluster.verify": verify,
    "cluster.transfer": transfer,
    **{
        f"{page}.{verb}": partial(of_errors, page, verb.title(), expected)
        for page in ("failed", "error")
        for verb, expected in ERRORS.items()
    },
    **{
        f"{page}.{verb}": partial(of_schedule, page, verb.title(), expected)
        for page in ("schedule", "schedules")
        for verb, expected in SCHEDULES.items()
    },
}
