"""An app with functions for each kind of value, to compare ``raftq schema`` with the JSON that Python writes."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import Path
from typing import Annotated, Any, Final, Literal, NamedTuple
from uuid import UUID

import msgspec
from pydantic import AliasChoices, BaseModel, Field, HttpUrl, Json, PlainSerializer, computed_field

import raftq
from raftq.testing import InMemoryApp

app = raftq.App("/written")


class Up(BaseModel):
    type: Literal["up"] = "up"
    downtime: timedelta


class Down(BaseModel):
    type: Literal["down"] = "down"
    probe: HttpUrl


class OutputAlias(BaseModel):
    out_name: str = Field(default="o", serialization_alias="outName")


class Aliases(BaseModel):
    both: int = Field(alias="Both")
    read: int = Field(validation_alias="Read")
    either: int = Field(validation_alias=AliasChoices("old", "new"), serialization_alias="new")


class Invoice(BaseModel, extra="forbid"):
    net: Decimal
    number: int = Field(json_schema_extra={"readOnly": True})
    note: str = None  # type: ignore[assignment] # a mistyped default is common in applications
    cache: int = Field(default=0, exclude=True)

    @computed_field
    def total(self) -> Decimal:
        return self.net * 2


class Upload(BaseModel, extra="allow"):
    body: bytes
    settings: Json[dict[str, int]]


class Visit(BaseModel):
    count: Annotated[int, PlainSerializer(str, return_type=str)]


class Colour(Enum):
    RED = "red"


class Point(NamedTuple):
    x: int
    y: int = 0


class Tagged(msgspec.Struct, tag=True, rename="camel", omit_defaults=True):
    file_name: Path
    version: Literal[1] = 1


@dataclass
class Parcel:
    id: UUID
    sizes: dict[int, set[float]]
    days: tuple[date, datetime]
    corner: Point
    colour: Colour = Colour.RED
    label: bytes = b"\xfb\xff"
    area: int = field(default=0, init=False)


_ALIASES: Final = Aliases.model_validate({"Both": 1, "Read": 2, "old": 3})
_NOW: Final = datetime(2030, 1, 1, tzinfo=UTC)
_PARCEL: Final = Parcel(UUID(int=1), {1: {0.5}}, (_NOW.date(), _NOW), Point(1))
CASES: Final[dict[str, tuple[Any, Any]]] = {
    "event": (Annotated[Up | Down, Field(discriminator="type")], Up(downtime=timedelta(1))),
    "events": (list[Up | Down], [Down(probe=HttpUrl("https://example.org"))]),
    "output_alias": (OutputAlias, OutputAlias()),
    "aliases": (Aliases, _ALIASES),
    "beside_output_alias": (tuple[Aliases, OutputAlias], (_ALIASES, OutputAlias())),
    "invoice": (dict[str, Invoice], {"a": Invoice(net=Decimal("1E+3"), number=1)}),
    "upload": (Upload, Upload.model_validate({"body": b"hi", "settings": '{"a":1}', "more": 1})),
    "bare_bytes": (bytes, b"\xfb\xff"),
    "bytes_in_union": (bytes | Up, b"\xfb\xff"),
    "struct": (Tagged, Tagged(Path("a.txt"))),
    "parcel": (Parcel, _PARCEL),
    "parcel_in_union": (Parcel | Up, _PARCEL),
    "serializer": (Visit, Visit(count=1)),
}


def _define(name: str, hint: Any, value: Any) -> None:
    async def echo(given: hint) -> hint:
        return given

    async def answer(flow: raftq.AsyncFlow) -> None:
        (await flow.receive(raftq.Signal("ask", hint, reply=hint))).reply(value)

    app.job(name=name, keep="1h")(echo)
    app.job(name=f"{name}_external", external=True)(echo)
    app.workflow(name=f"{name}_update")(answer)


for _name, _case in CASES.items():
    _define(_name, *_case)


class Written(NamedTuple):
    """The JSON of one value as an argument, result, signal and reply, and the schema reported for the signal."""

    args: Any
    external_args: Any
    result: Any
    signal: Any
    reply: Any
    signal_schema: Any


def written() -> Iterator[tuple[str, Written]]:
    """Send each value, and yield what the cluster has stored."""
    with InMemoryApp(app) as jobs:
        for name, (hint, value) in CASES.items():
            job, external, workflow = (
                app.functions[f"/written/{name}{suffix}"] for suffix in ("", "_external", "_update")
            )
            ids = [job.enqueue(value).id, external.enqueue(value).id]
            args, external_args = (app.client.task(id_).value for id_ in ids)
            handle: Any = workflow.enqueue()
            jobs.advance()
            schema = handle.read().waits.types["ask"].schema
            handle.update(raftq.Signal("ask", hint, reply=hint), value, timeout="10s")
            (signal,) = handle.read().signals
            result = app.client.task(ids[0]).result["value"]
            yield name, Written(args, external_args, result, signal.value, signal.reply, schema)
