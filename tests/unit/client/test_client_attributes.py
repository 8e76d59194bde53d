"""The attributes of the client, such as ``client.jobs``, share its state."""

import pytest

from raftq import AsyncClient, DocSet, NotFound
from raftq.transport.api import Transport

CALLS_WITH_CLAIMANT = {
    "docs.claim": lambda client: client.docs.claim(DocSet(namespace="/ns", key="k", version=0)),
    "groups.configure": lambda client: client.groups.configure("/q", "acme"),
    "groups.pause": lambda client: client.groups.pause("/q", "acme"),
    "groups.resume": lambda client: client.groups.resume("/q", "acme"),
    "jobs.cancel": lambda client: client.jobs.cancel(id="a"),
    "jobs.rerun": lambda client: client.jobs.rerun("a"),
    "workflows.signal": lambda client: client.workflows.signal("paid", id="a"),
    "schedules.pause": lambda client: client.schedules.pause("/q"),
}


class RefusingTransport(Transport):
    """Refuses each call with an error that names its claimant."""

    async def call(self, _verb, document, *_args, **_options):
        raise NotFound(f"sent by {document.claimant}")

    async def close(self) -> None:
        """There is nothing to close."""


@pytest.mark.asyncio
@pytest.mark.parametrize("name", CALLS_WITH_CLAIMANT)
async def test_client_attribute_sends_claimant_that_was_assigned_later(name):
    async with AsyncClient(transport=RefusingTransport(), claimant="first") as client:
        client.claimant = "second"
        with pytest.raises(NotFound, match="sent by second"):
            await CALLS_WITH_CLAIMANT[name](client)
