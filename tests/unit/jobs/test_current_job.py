"""A run creates its ``CurrentJob`` lazily, with no visible effect."""

from collections.abc import Iterator

from raftq import App, CurrentJob, current_job


def test_current_job_is_shared_by_middleware_and_function():
    app, seen = App("/shop"), list[object]()

    @app.middleware
    def notes(job: CurrentJob) -> Iterator[None]:
        seen.append(job)
        yield

    @app.job
    def pay() -> None:
        seen.append(current_job())

    with app.inline():
        pay.enqueue()
    assert seen == [seen[0], seen[0]]
