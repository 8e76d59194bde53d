"""Task history works on every backend."""

import pytest
from tests.support.in_process.http_node import serving

pytestmark = pytest.mark.asyncio


async def test_history_and_series_report_task_events_and_work() -> None:
    async with serving() as node, node.peer() as peer:
        task = {"queue": "/a", "id": "t"}
        await peer.ask("POST", "/v1/modify", document={"claimant": "w", "inserts": [task]})
        told = await peer.ask("GET", "/v1/events?after=0&prefix=/a&wait_ms=15000")
        history = await peer.ask("GET", "/v1/tasks/t/events")
        node.pass_time(1_000)  # the second that is counted is over
        series = await peer.ask("GET", "/v1/series?queue=/a")
    (event,) = told.document()["events"]
    assert (event["kind"], event["id"], event["by"]) == ("inserted", "t", "w")
    assert history.document()["events"] == [event]
    assert sum(series.document()["inserted"]) == 1
