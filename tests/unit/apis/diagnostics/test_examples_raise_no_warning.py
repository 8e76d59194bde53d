"""Each app in ``docs/examples`` serves light traffic for a virtual hour, and the checks report no problem."""

import sys
from contextlib import closing
from datetime import UTC, datetime
from importlib import import_module
from pathlib import Path
from unittest.mock import AsyncMock, Mock, mock_open, patch

import pytest

from raftq.testing import InMemoryApp

pytestmark = pytest.mark.slow
EXAMPLES = Path(__file__).parents[4] / "docs/examples"
# These are parts of a program, except for the word count, which is not a service and dead-letters a task on purpose.
NO_SERVICES = {"django-tenants", "offboard", "reports", "word_count"}
NAMES = sorted(
    {it.stem for it in EXAMPLES.glob("[a-z]*") if it.suffix in ("", ".py")} - NO_SERVICES
)
START = datetime(2030, 1, 1, 2, 45, tzinfo=UTC)  # the nightly schedules run at 03:00
MINUTES_BETWEEN_REQUESTS = 15  # longer than any check waits before it warns


def use_assistant(example, number):
    example.chat.options(group=f"tenant-{number % 2}").enqueue("why " * 2_000)


def use_bank(example, number):
    if number == 0:
        example.open_account("ada", 5_000)
        example.open_account("bob", 0)
    example.transfer.enqueue("ada", "bob", 100)


def use_embeddings(example, _number):
    example.embed.enqueue("a lamp")


def use_ingest(example, number):
    document = example.Document("acme", str(number), "word " * 2_000)
    example.ingest.options(group="acme").enqueue(document)


def use_marketplace(example, number):
    example.place(number)


def use_orders(example, number):
    example.send = Mock(side_effect=[60] + [0] * 30)  # the first response is HTTP 429
    example.push_all(f"customer-{number}", range(30))


def use_prices(example, number):
    if number == 0:
        example.load_all.enqueue()


def use_saga(example, number):
    example.place(example.Order(number, 60_000 * number, "Ada"))  # the later ones wait for approval


def use_subscription(example, number):
    example.subscription_of(f"customer-{number % 2}").update(example.add_seats, 1)


def use_thumbnails(example, number):
    picture = Path(f"{number}.png")
    example.Image.new("RGB", (640, 480)).save(picture)
    example.thumbnail.enqueue(picture)


def use_webhooks(example, number):
    """One of the endpoints is dead, which is normal for a sender of webhooks."""
    example.post = AsyncMock(side_effect=lambda url, *_: (500 if url == "dead" else 200, ""))
    with closing(example.connect()) as db, db:
        if number == 0:
            db.executemany("INSERT INTO endpoints (url) VALUES (?)", [["dead"], *[["ok"]] * 19])
        example.publish(db, str(number))
    # Run the relay only when it has work, because its 3,600 scheduled runs would make the test slow.
    example.app.client.configure("/webhooks/raftq-schedules", paused=True)
    example.relay.enqueue()


@pytest.fixture(params=NAMES)
def example(request, monkeypatch, tmp_path):
    """The example's main module, with stand-ins for the embedding model and the partner's API."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(EXAMPLES)
    monkeypatch.syspath_prepend(EXAMPLES / request.param)
    model = Mock(embed=lambda texts: [[0.0] for _ in texts])
    monkeypatch.setitem(sys.modules, "model", Mock(Model=lambda: model))
    own_modules = (request.param, "database")  # other tests may have modules with these names
    for name in own_modules:
        monkeypatch.delitem(sys.modules, name, raising=False)
    with patch("urllib.request.urlopen", mock_open(read_data=b"public")):
        yield import_module(request.param)
    for name in own_modules:
        sys.modules.pop(name, None)


def test_problems_have_no_warning_while_example_serves_light_traffic(example):
    send_request = globals()[f"use_{example.__name__}"]
    with InMemoryApp(example.app, now=START) as jobs:
        for number in range(60 // MINUTES_BETWEEN_REQUESTS):
            send_request(example, number)
            for _ in range(MINUTES_BETWEEN_REQUESTS):
                jobs.advance("1m")
                problems = example.app.client.diagnostics.problems()
                assert [problem for problem in problems if problem.severity != "note"] == []
