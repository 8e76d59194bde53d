"""A field that is renamed as the manual advises keeps its value in a deploy and in a rollback."""

import msgspec
import pydantic
import pytest

import raftq


def models():
    """Return the class of each release, by the name that its field has there."""
    old = pydantic.create_model("Refund", amount=(int | None, None))

    class Refund(pydantic.BaseModel, populate_by_name=True):
        cents: int | None = pydantic.Field(None, alias="amount")

    return {"amount": old, "cents": Refund}


def structs():
    old = msgspec.defstruct("Refund", [("amount", int | None, None)])

    class Refund(msgspec.Struct):
        cents: int | None = msgspec.field(default=None, name="amount")

    return {"amount": old, "cents": Refund}


@pytest.mark.parametrize("releases", [models, structs])
@pytest.mark.parametrize(("first", "second"), [("amount", "cents"), ("cents", "amount")])
def test_alias_keeps_argument_result_and_signal(app, jobs, releases, first, second):
    classes = releases()

    def deploy(field):
        refund_type = classes[field]
        app.functions.clear()

        def decide() -> refund_type:
            return refund_type(**{field: 5})

        @app.workflow
        async def settle(flow, argument: refund_type) -> list[int | None]:
            result = await flow.step(decide)
            signal = await flow.receive(raftq.Signal("refund", refund_type))
            return [getattr(refund, field) for refund in (argument, result, signal)]

        return settle

    settle = deploy(first)
    refund = classes[first](**{first: 5})
    started = settle.enqueue(refund)
    jobs.advance()
    queued = settle.enqueue(refund)
    for handle in (started, queued):
        handle.send(raftq.Signal("refund", classes[first]), refund)
    deploy(second)
    jobs.advance()
    assert started.result() == queued.result() == [5, 5, 5]
