"""A workflow that a TypeScript program starts and approves, and whose label that program prints."""

import raftq

app = raftq.App("/shop")


@app.job(external=True, keep="1h")
def print_label(order: int) -> str:
    raise NotImplementedError  # the TypeScript program runs it


@app.workflow(keep="1d")
def ship(flow: raftq.Flow, order: int) -> str:
    if not flow.receive("approved", timeout="1d"):
        return "not approved"
    return f"shipped with {flow.child(print_label, order)}"
