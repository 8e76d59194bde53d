"""Nodes with restricted tokens or a policy agent, and the requests that the permission tests send."""

from collections.abc import Callable
from typing import Any, Final

import pytest
from tests.support.in_process.services import ask, other_shard, postgres, raft, token

from raftq_cluster.auth.policy_agent import PolicyAgent
from raftq_cluster.auth.tokens import Principal, parse_grants
from raftq_cluster.core.permissions import allows
from raftq_cluster.service.access.authorization import AuthorizedWaits
from raftq_cluster.service.access.opa import PolicyService
from raftq_cluster.service.refusals import Refusal

Tokens = Callable[..., Any]


class GrantingAgent(PolicyAgent):
    grants: Any = ()

    async def allows(self, principal: Principal, claimant: str, requirements: Any) -> bool:
        return all(allows(self.grants, it.permission, it.pattern) for it in requirements)


def by_policy(service: Any, name: str, *grants: str) -> Any:
    agent = GrantingAgent("")
    agent.grants = parse_grants(grants)
    return PolicyService(
        service, Principal(name, ()), agent, digest="", waits=AuthorizedWaits(service)
    )


SUBJECTS: Final = {
    "raft": (raft, token),
    "postgres": (postgres, token),
    "other_shard": (lambda: other_shard("shop, blog, order"), token),
    "policy_agent": (raft, by_policy),
}


def entry(id_: str) -> dict[str, Any]:
    return {"id": id_, "claims": 0, "position": 0, "value": {"t": 1}}


def change(id_: str, version: int = 0, **fields: Any) -> dict[str, Any]:
    return {"changes": [{"id": id_, "version": version, **fields}]}


async def insert(client: Any, queue: str, id_: str, **fields: Any) -> None:
    await ask(client, "modify", inserts=[{"queue": queue, "id": id_, "value": {}, **fields}])


async def assert_forbidden(client: Any, request: dict[str, Any], needs: str) -> None:
    with pytest.raises(Refusal, match=f"needs the permission {needs}"):
        await ask(client, "modify", **request)
