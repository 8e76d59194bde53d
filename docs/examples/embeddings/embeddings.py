"""The jobs, for ``raftq work embeddings --pool gpu``. Importing this module loads no model."""

import raftq

app = raftq.App("/search")


@app.resource(pool="gpu")
def model():
    from model import Model  # noqa: PLC0415 - only the workers need its packages

    yield Model()


@app.batch_job(size=32, wait="20ms", pool="gpu", timeout="1m", keep="1h")
def embed(texts: list[str]) -> list[list[float]]:
    return model().embed(texts)
