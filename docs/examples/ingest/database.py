"""Stands in for a vector database. Each function is idempotent, because a step can run twice."""

import json
import os
import sqlite3
from contextlib import closing
from dataclasses import dataclass

PAGE_SIZE = 20
SCHEMA = """CREATE TABLE IF NOT EXISTS document (
    number INTEGER PRIMARY KEY, tenant, id, label, vectors, text, UNIQUE (tenant, id))"""


@dataclass
class Row:
    number: int
    tenant: str
    id: str


def query(statement: str, *parameters: object) -> list[tuple]:
    path = os.environ.get("INGEST_DATABASE", "ingest.db")
    with closing(sqlite3.connect(path, timeout=30, isolation_level=None)) as connection:
        connection.execute(SCHEMA)
        return connection.execute(statement, parameters).fetchall()


def save(tenant: str, id_: str, text: str, label: str, vectors: list[list[float]]) -> None:
    statement = """INSERT INTO document (tenant, id, label, vectors, text) VALUES (?, ?, ?, ?, ?)
        ON CONFLICT DO UPDATE SET label = excluded.label, vectors = excluded.vectors"""
    query(statement, tenant, id_, label, json.dumps(vectors), text)


def text_of(tenant: str, id_: str) -> str:
    return query("SELECT text FROM document WHERE tenant = ? AND id = ?", tenant, id_)[0][0]


def page_after(number: int) -> list[Row]:
    statement = "SELECT number, tenant, id FROM document WHERE number > ? ORDER BY number LIMIT ?"
    return [Row(*row) for row in query(statement, number, PAGE_SIZE)]
