"""Error messages for users who write another library's names."""

import inspect
from collections.abc import Iterable
from typing import Any

import pytest

from raftq import App, Job, current_job
from raftq.testing import MemoryQueue

app: Any = App("/shop", MemoryQueue().client())


@app.job
def send_mail(to: str, retries: int = 0) -> None:
    with pytest.raises(AttributeError, match="the current job has no retries: in raftq it is att"):
        current_job().retries  # type: ignore[attr-defined] # noqa: B018


@app.job
def publish(pictures: list[Job[str]]) -> None: ...


@pytest.mark.parametrize(
    ("write", "told"),
    [
        (lambda: send_mail.delay("ada"), r"job function has no delay: in raftq it is enqueue\("),
        (lambda: send_mail.apply_async(["ada"]), r"options\(delay= or at=, key=…\)\.enqueue"),
        (lambda: send_mail.job("x").get(), r"a job has no get: in raftq it is result\("),
        (lambda: app.task, "an App has no task: in raftq it is job"),
        (lambda: app.tusk, "an App has no tusk$"),
    ],
)
def test_attribute_error_suggests_equivalent_of_other_library_name(write: Any, told: str) -> None:
    with pytest.raises(AttributeError, match=told):
        write()


@pytest.mark.parametrize(
    ("write", "told"),
    [
        (lambda: app.job(retries=3)(print), "@app.job has no option retries: in raftq it is att"),
        (
            lambda: app.job(colour=3)(print),
            "has no option colour: expected one of: name, attempts, ",
        ),
        (lambda: app.job("mail"), r"keyword options: @app\.job\(name='mail'\)"),
        (lambda: send_mail.options(countdown=3), "has no option countdown: in raftq it is delay="),
        (lambda: send_mail.enqueue("ada", countdown=3), "'countdown'; .* this one is delay="),
        (lambda: send_mail.enqueue("ada", colour=3), "'colour'; expected one of: to, retries"),
    ],
)
def test_type_error_suggests_equivalent_of_other_library_option(write: Any, told: str) -> None:
    with pytest.raises(TypeError, match=told):
        write()


@pytest.mark.parametrize("option", inspect.signature(send_mail.options).parameters)
def test_enqueue_points_misplaced_option_to_options(option: str) -> None:
    with pytest.raises(TypeError, match=f"options go before the call.* {option}=$"):
        send_mail.enqueue("ada", **{option: 1})


@pytest.mark.parametrize(
    ("write", "told"),
    [
        (lambda: send_mail.enqueue(7), "to: Expected `str`, got `int`"),
        (lambda: send_mail.enqueue("ada", retries="two"), "retries: Expected `int`, got `str`"),
        (lambda: publish.enqueue(["a.png"]), "pictures: it takes a job, as enqueue returns it"),
    ],
)
def test_enqueue_rejects_undecodable_argument(write: Any, told: str) -> None:
    with pytest.raises(TypeError, match=told):
        write()


def test_enqueue_accepts_json_values_for_loose_type_hints() -> None:
    taken: list[object] = []

    @app.job
    def take(some: Iterable[int], thing: object) -> None:
        taken.extend([some, thing])

    with app.inline():
        take.enqueue((1, 2), {"a": [None]})
        with pytest.raises(TypeError, match="some: Expected `int`, got `str`"):
            take.enqueue(["a"], 1)
    assert taken == [[1, 2], {"a": [None]}]


def test_enqueue_accepts_argument_named_like_foreign_option() -> None:
    with app.inline():
        send_mail.options(delay=1).enqueue("ada", retries=2)


def test_enqueue_points_misplaced_decorator_option_to_decorator() -> None:
    with pytest.raises(TypeError, match=r"'timeout'.*; in raftq it is @app\.job\(timeout="):
        send_mail.enqueue("ada", timeout=3)  # type: ignore[call-arg]
