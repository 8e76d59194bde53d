"""The functions of an application that used RQ and uses raftq now."""

import raftq

app = raftq.App("/hotel")


@app.job
def clean(room: int, *, towels: bool = False) -> None: ...
