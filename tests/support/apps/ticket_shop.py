"""The Python half of the app in the tests of ``client/typescript``."""

import raftq

app = raftq.App("/shop")
reserve = raftq.Signal("reserve", int, reply=int)


@app.job(external=True)
def price(count: int) -> int:
    raise AssertionError("a TypeScript worker runs this job")


@app.job
def is_open() -> bool:
    raftq.current_job().emit("checking")
    return True


@app.workflow
async def order(flow: raftq.AsyncFlow, count: int) -> int:
    discount = await flow.receive("discount", int)
    return await flow.child(price, count) - discount


@app.workflow
async def show(flow: raftq.AsyncFlow, tickets: int) -> None:
    await flow.receive("open")
    while tickets:
        request = await flow.receive(reserve)
        if request.value > tickets:
            request.reject(f"{tickets} tickets are left")
        else:
            tickets -= request.value
            request.reply(tickets)
