"""A pydantic model with 10 KB of JSON, as applications have them: nested, with ids, money, times and a validator."""

from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum
from typing import Final
from uuid import UUID

from pydantic import BaseModel, Field, field_validator


class Status(Enum):
    OPEN = "open"
    PAID = "paid"


class Line(BaseModel):
    id: UUID
    title: str
    quantity: int = Field(gt=0)
    price: Decimal
    added: datetime
    tags: list[str] = []
    note: str | None = None


class Order(BaseModel):
    id: UUID
    revision: int
    email: str
    status: Status
    lines: list[Line]
    labels: dict[str, str] = {}

    @field_validator("email")
    @classmethod
    def lower(cls, email: str) -> str:
        return email.lower()


ORDER: Final = Order(
    id=UUID(int=1),
    revision=0,
    email="ada@example.org",
    status=Status.OPEN,
    lines=[
        Line(
            id=UUID(int=number),
            title=f"A product with the number {number:06}",
            quantity=number % 9 + 1,
            price=Decimal(number) / 100,
            added=datetime(2026, 5, 4, 3, 2, 1, tzinfo=UTC),
            tags=["new", "on sale"],
        )
        for number in range(50)
    ],
    labels={"shop": "eu"},
)
