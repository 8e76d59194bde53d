"""A FastAPI server that starts a job in one endpoint, and returns its progress or result in another.

Run a worker and the server:

    raftq work reports
    uvicorn reports:web
"""

from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse
from fastapi.testclient import TestClient

import raftq
from raftq.testing import InMemoryApp

jobs = raftq.App("/web")
web = FastAPI()


@jobs.job(keep="1h")  # keeps the result for an hour
def report(month: int) -> dict[str, int]:
    if month > 12:
        raise raftq.Reject(f"there is no month {month}")
    raftq.current_job().progress = "counting orders"
    return {"month": month, "orders": 7}


@web.post("/reports/{month}", status_code=202)
async def start(month: int) -> None:
    await report.options(key=str(month)).aenqueue(month)


@web.get("/reports/{month}")
async def show(month: int) -> dict[str, object]:
    job = report.job(str(month))
    try:
        return {"report": await job.aresult(timeout="100ms")}
    except TimeoutError:
        return {"report": None, "progress": (await job.astatus()).progress}
    except raftq.JobFailed:  # raftq jobs /web --state failed shows the error
        return {"report": None, "error": "The report failed."}


@web.exception_handler(raftq.JobNotFound)  # no job has this key
async def no_such_report(request: Request, error: raftq.JobNotFound) -> JSONResponse:
    return JSONResponse({"detail": "there is no such report"}, 404)


def test_report_is_returned() -> None:
    with InMemoryApp(jobs) as tested, TestClient(web) as browser:
        browser.post("/reports/12")
        assert browser.get("/reports/12").json()["report"] is None
        tested.advance()  # runs all jobs that are due
        assert browser.get("/reports/12").json() == {"report": {"month": 12, "orders": 7}}
        assert browser.get("/reports/1").status_code == 404
        browser.post("/reports/13")
        tested.advance()
        assert "error" in browser.get("/reports/13").json()
