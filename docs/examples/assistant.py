"""Stream the answers of an LLM to many tenants, within its provider's token limit.

The provider allows 30,000 tokens a minute. Each tenant gets 3,000 of them, unless its plan says otherwise. A call is
charged an estimate when it starts, and its real cost when it ends.

    raftq work assistant
    python assistant.py
"""

import raftq
from raftq.testing import InMemoryApp

MAX_OUTPUT = 800

app = raftq.App("/assistant")
tokens = app.budget("tokens", unit="tokens", rate="30000/m")
plan = app.budget("plan", unit="tokens", rate_per_group="3000/m")
llm = app.limit("llm", rate="120/m", budgets=[tokens, plan])


def complete(prompt: str) -> list[str]:
    """Replace this with a request to the provider."""
    return ["Please", "restart", "it."]


@app.job(uses=llm, cost=lambda prompt: {"tokens": len(prompt) // 4 + MAX_OUTPUT})
def ask(prompt: str) -> str:
    job, words = raftq.current_job(), complete(prompt)
    for word in words:
        job.emit(word)
    job.charge(tokens=len(prompt) // 4 + len(words))  # use the provider's own count here
    return " ".join(words)


@app.workflow
async def chat(flow: raftq.AsyncFlow, question: str) -> str:
    return await flow.options(stream=True).child(ask, question)


def upgrade(tenant: str) -> None:
    """Call this from your billing code, once a worker has stored the budget."""
    app.client.groups.configure(plan.path, tenant, rate="12000/m")


def test_tenant_with_larger_plan_gets_more_answers():
    with InMemoryApp(app) as jobs:
        jobs.advance()
        upgrade("acme")
        chats = {
            tenant: [chat.options(group=tenant).enqueue("why " * 2_000) for _ in range(4)]
            for tenant in ("acme", "zeta")
        }
        jobs.advance("10s")
        done = {
            tenant: [handle for handle in handles if handle.status().state == "finished"]
            for tenant, handles in chats.items()
        }
        assert (len(done["acme"]), len(done["zeta"])) == (4, 1)
        words = [event.value for event in done["zeta"][0].stream() if event.type == "chunk"]
        assert words == ["Please", "restart", "it."]


if __name__ == "__main__":
    for event in chat.options(group="acme").enqueue("Why is my printer offline?").stream():
        if event.type == "chunk":
            print(event.value)
