"""A hotel's app that shows everyday uses of jobs. Tests run it, and type checkers read it in strict mode.

``refused`` contains the calls that a type checker must reject. If it accepts one, it reports an unused ``type:
ignore``.
"""

from collections.abc import AsyncIterator, Iterable, Iterator
from dataclasses import dataclass
from datetime import UTC, date, datetime
from typing import Any, assert_type

import raftq
from raftq import Job

app = raftq.App("/hotel")
told: list[object] = []  # what the functions did, for the tests


@dataclass(frozen=True)
class Stay:
    """A guest's booking of a room."""

    guest: str
    room: int
    nights: int = 1


# --- mails ----------------------------------------------------------------------------------------


@app.job(keep="1d", order="priority")
def write_to(guest: str, text: str = "See you soon!") -> None:
    """Send a mail."""
    told.append((guest, text))


def book_on_the_web(guest: str) -> int:
    """Return an HTTP status, even if no node responds."""
    try:
        write_to.enqueue(guest, text="Your room is booked.")
    except (raftq.Unavailable, raftq.ConnectionLost):
        return 503
    return 201


async def book_in_an_event_loop(guest: str) -> None:
    """Enqueue a mail from async code, without blocking the event loop."""
    await write_to.aenqueue(guest)


def write_later(guest: str) -> list[bool]:
    """Enqueue three mails: one with a delay, one for a fixed date, and one that is deduplicated by its key."""
    write_to.options(delay="1h").enqueue(guest, "Breakfast is ready.")
    write_to.options(at=datetime(2100, 1, 1, tzinfo=UTC)).enqueue(guest)
    welcome = write_to.options(key=f"welcome-{guest}", priority=3)
    return [welcome.enqueue(guest, "Welcome!").is_new for _ in range(2)]


def write_to_all(guests: Iterable[str]) -> None:
    """Enqueue a mail for each guest, batched into a few requests."""
    with app.batch():
        for guest in guests:
            write_to.enqueue(guest, "We have a new sauna.")


# --- things that fail -----------------------------------------------------------------------------


@app.job(attempts=3, timeout="30s", keep="1h")
async def charge(card: str) -> str:
    """Charge a card. The first attempt asks for a retry, and a stolen card is rejected."""
    if card == "stolen":
        raise raftq.Reject("the bank does not know this card")
    if not raftq.current_job().attempt:
        raise raftq.RetryError("the bank is busy", delay="5m")
    return f"paid with {card}"


def try_failed_ones_again() -> int:
    """Requeue all dead-lettered jobs, once the cause is fixed."""
    return len([job.requeue() for job in app.jobs("failed")])


# --- schedules and delays -------------------------------------------------------------------------


@app.job(schedule="30 2 * * *", timezone="Europe/Vienna", keep="7d")
def close_the_books() -> date:
    """Run each night, and whenever it is enqueued."""
    told.append("closed")
    return date(2030, 1, 2)


def ask_for_the_books() -> date:
    """Wait for a result."""
    day = close_the_books.enqueue().result(timeout="20s")
    assert_type(day, date)
    return day


@app.job
def remind(stay: Stay) -> None:
    """Remind a guest to pay."""
    told.append(f"{stay.guest} has to pay")


def check_out(stay: Stay) -> None:
    """Remind in three days, unless ``pay`` was called."""
    remind.options(delay="3d", key=stay.guest).enqueue(stay)


def pay(stay: Stay) -> bool:
    """Cancel the guest's payment reminder."""
    return remind.job(stay.guest).cancel()


@app.job(attempts=2)
def meet(train: str) -> None:
    """Snooze until the train has arrived, which frees the worker in the meantime."""
    if train not in told:
        raise raftq.Snooze("5m")
    told.append(f"met {train}")


# --- jobs with dependencies -----------------------------------------------------------------------


@app.job(keep="1d")
def clean(room: int) -> Stay:
    """Prepare a room. The result is kept for the jobs that depend on this one."""
    return Stay("", room)


@app.job(keep="1d")
def open_floor(rooms: list[Job[Stay]], name: str = "") -> int:
    """Run when all rooms are clean."""
    for room in rooms:
        assert_type(room.result(), Stay)
    told.append((name, sum(room.result().room for room in rooms)))
    return len(rooms)


def open_floors() -> int:
    """Fan out and in, and continue with the results."""
    floor = open_floor.enqueue([clean.enqueue(room) for room in (11, 12, 13)], name="first")
    report_floors.enqueue([floor])
    return floor.result(timeout=30)


@app.job
def report_floors(floors: list[Job[int]]) -> None:
    """Sum the results of jobs that have dependencies themselves."""
    told.append(f"{sum(floor.result() for floor in floors)} rooms are open")


@app.job
def inspect(floor: int) -> None:
    """Enqueue follow-up jobs, atomically with the completion of this job."""
    job = raftq.current_job()
    job.then(open_floor, [job.then(clean, floor * 10 + room) for room in range(3)], name="found")


@app.job
def reserve(stay: Stay) -> None:
    """Run the first step of a saga that books a journey."""
    raftq.current_job().then(book_flight, stay)


@app.job
def book_flight(stay: Stay) -> None:
    """Do the second step, or undo the first one."""
    if stay.guest == "nobody":
        raftq.current_job().then(give_room_back, stay.room)
    else:
        told.append(f"{stay.guest} flies")


@app.job
def give_room_back(room: int) -> None:
    """Undo ``reserve``."""
    told.append(f"room {room} is free")


@app.job(external=True, keep="30d")
def allow_dog(guest: str) -> bool:
    """Let a person decide: no worker runs this."""
    raise AssertionError(guest)


@app.job
def answer(guest: str, is_allowed: Job[bool]) -> None:
    """Run when the person has decided."""
    told.append((guest, is_allowed.result()))


def ask_for_dog(guest: str) -> None:
    """Enqueue an external job for a person's decision, and a job that waits for it."""
    answer.enqueue(guest, allow_dog.options(key=guest).enqueue(guest))


def press_button(guest: str, is_allowed: bool) -> None:
    """Finish the external job with the person's decision."""
    allow_dog.job(guest).finish(is_allowed)


# --- long jobs ------------------------------------------------------------------------------------


@app.job(keep="1h", max_running=2)
def paint(rooms: int) -> int:
    """Report progress, and stop if cancelled. Two at a time, in all workers."""
    job = raftq.current_job()
    for room in range(job.progress or 0, rooms):
        job.progress = room + 1
        if room == 3 and not job.attempt:
            raise OSError("out of paint")
    return rooms


def show(job: Job[Any]) -> str:
    """Return a line with a job's state and progress, for a status page."""
    status = job.status()
    return f"{status.state}: {status.progress or status.reason}"


# --- resources and middleware ---------------------------------------------------------------------


class Minibar:
    """Something that is expensive to open."""

    def __init__(self) -> None:
        self.bottles = 2


@app.resource
def minibar() -> Iterator[Minibar]:
    """Open the resource once per process."""
    yield Minibar()


class Sauna:
    """Something that is opened with ``await``, as a pool of connections is."""

    async def heat(self) -> None:
        """Stand in for a method that needs the event loop in which its resource was opened."""


@app.resource
async def sauna() -> AsyncIterator[Sauna]:
    """Open the resource once, in the worker's event loop."""
    yield Sauna()


@app.middleware
def count_runs(job: raftq.CurrentJob) -> Iterator[None]:
    """Count the runs of each function."""
    yield
    runs[job.name] = runs.get(job.name, 0) + 1


runs: dict[str, int] = {}


@app.job
def drink() -> None:
    """Use the resource."""
    minibar().bottles -= 1


@app.job
async def relax() -> None:
    """Use the resource that needs an event loop."""
    opened = await sauna()
    assert_type(opened, Sauna)
    await opened.heat()


def write_with_the_booking(connection: object, guest: str) -> None:
    """Enqueue in the transaction of the app's own PostgreSQL."""
    write_to.options(connection=connection).enqueue(guest)


def refused() -> None:
    """Make the calls that type checkers must reject. This function never runs."""
    write_to.enqueue()  # type: ignore[call-arg]
    write_to.enqueue("ada", subject="Hi")  # type: ignore[call-arg]
    write_to.options(delay="1m").enqueue(7)  # type: ignore[arg-type]
    write_to.delay("ada")  # type: ignore[attr-defined]
    open_floor.enqueue([paint.enqueue(3)])  # type: ignore[list-item]
    raftq.current_job().then(give_room_back, "7")  # type: ignore[arg-type]
    sauna().heat()  # type: ignore[attr-defined]
