"""A search for text finds it in the contents of a task's logs, and does a bounded amount of work."""

import pytest

import raftq
from raftq.testing import InMemoryApp
from raftq_cluster.backends import task_pages


@pytest.mark.parametrize(
    ("text", "is_found"),
    [
        *[(text, True) for text in ("argument", "RESULT", 'say "hi"', "Zoë", "unread", "emitted")],
        *[(text, False) for text in ("absent", "done", "TIME")],
    ],
)
def test_jobs_list_searches_contents_of_journal_inbox_and_stream(text: str, is_found: bool) -> None:
    app = raftq.App("/shop")

    def load(_name: str) -> str:
        raftq.current_step().emit("emitted")
        return "result"

    @app.workflow
    def order(flow: raftq.Flow) -> None:
        flow.step(load, "argument")
        flow.receive("mail")
        flow.sleep("1d")

    with InMemoryApp(app) as jobs:
        handle = order.enqueue()
        handle.send("mail", 'say "hi" to Zoë')
        jobs.advance()
        handle.send("mail", "unread")
        text = text.replace("TIME", str(app.client.time())[:8])
        assert len(app.client.jobs.list("/shop", text=text).tasks) == is_found


def test_jobs_list_counts_logs_toward_the_size_of_a_page(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(task_pages, "TASKS_PER_STEP", 100)
    app = raftq.App("/shop")

    @app.workflow
    def order(flow: raftq.Flow) -> None: ...

    with InMemoryApp(app):
        client = app.client
        for word in ("bob", "bob", "ada"):
            handle = order.enqueue()
            for value in ("x" * 200_000, "x" * 200_000, word):
                handle.send("mail", value)
        pages = [client.jobs.list("/shop", text="ada")]
        while pages[-1].next:
            pages.append(client.jobs.list("/shop", pages[-1].next, text="ada"))
    assert [[task.id for task in page.tasks] for page in pages] == [[], [], [handle.id]]
