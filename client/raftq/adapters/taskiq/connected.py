"""A mixin that manages the raftq client of a Taskiq broker, result backend or schedule source."""

from raftq.client.async_client import AsyncClient
from raftq.errors import MisuseError


class Connected:
    """Creates a client in ``startup`` and closes it in ``shutdown``. List it before the Taskiq base class."""

    def __init__(self, url: str | None) -> None:
        super().__init__()
        self._url = url
        self._client: AsyncClient | None = None

    async def startup(self) -> None:
        """Create the client, which connects on first use."""
        self._client = self._open_client()
        await super().startup()  # type: ignore[misc] # defined by the Taskiq base class

    async def shutdown(self) -> None:
        """Close the connections."""
        await super().shutdown()  # type: ignore[misc] # defined by the Taskiq base class
        if self._client is not None:
            await self._client.close()
            self._client = None

    def _open_client(self) -> AsyncClient:
        return AsyncClient(self._url)

    def _require_client(self) -> AsyncClient:
        if self._client is None:
            raise MisuseError(f"{type(self).__name__} is not started: await its startup() first")
        return self._client
