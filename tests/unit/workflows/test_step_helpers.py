"""Steps in an application's tests, and what the body and its operator see of a step's error."""

from types import SimpleNamespace
from unittest import mock

import pytest

import raftq
import raftq.testing


def test_testing_step_provides_current_step_and_collects_chunks():
    with raftq.testing.step(key="k", attempt=2) as chunks:
        current = raftq.current_step()
        current.emit({"words": ("a", "b")})
        with pytest.raises(TypeError):
            current.emit(object())
    assert (current.key, current.attempt, chunks) == ("k", 2, [{"words": ["a", "b"]}])
    with pytest.raises(raftq.errors.MisuseError):
        raftq.current_step()


def test_current_step_names_the_attribute_that_cannot_be_set():
    with raftq.testing.step(), pytest.raises(AttributeError, match="progress"):
        raftq.current_step().progress = 1


@pytest.mark.parametrize("kind", [mock.AsyncMock, mock.MagicMock])
def test_step_runs_a_mock(app, jobs, kind):
    charge = kind(return_value="receipt")

    @app.workflow(attempts=1)
    async def order(flow) -> str:
        return await flow.step(charge, 7)

    handle = order.enqueue()
    jobs.advance()
    assert handle.result() == "receipt"
    charge.assert_called_once_with(7)


def test_error_of_step_shows_its_traceback_without_internal_names(app, jobs):
    def charge() -> None:
        raise OSError("the bank is down")

    @app.workflow(attempts=1)
    def order(flow) -> None:
        flow.step(charge)

    handle = order.enqueue()
    jobs.advance()
    error = handle.status().error
    assert "\n\nOriginalError: OSError: the bank is down\n" in error
    assert ("in charge" in error, "stored_errors" in error) == (True, False)


class StatusError(Exception):
    """Like the errors of httpx and requests."""

    def __init__(self, content: object) -> None:
        super().__init__("refused")
        self.response = SimpleNamespace(status_code=402, _content=content, headers=object())


@pytest.mark.parametrize(
    ("content", "text"),
    [(b'{"a": 1}', '{"a": 1}'), (False, ""), (b"\xff" * 9_000, "\ufffd" * 1_000)],
)
def test_error_of_step_keeps_status_and_body_of_its_response(app, jobs, content, text):
    def notify() -> None:
        raise StatusError(content)

    @app.workflow(attempts=1)
    def order(flow) -> object:
        with pytest.raises(StatusError) as caught:
            flow.step(notify)
        response = caught.value.response
        with pytest.raises(AttributeError, match="only status_code, text and json"):
            _ = response.headers
        flow.sleep("1s")
        return response.status_code, response.text, "{" in text and response.json()

    handle = order.enqueue()
    jobs.advance("1s")
    assert handle.result() == [402, text, "{" in text and {"a": 1}]
