"""A TCP load balancer for several nodes. Each connection goes to the first node that accepts it.

    with SharedAddress(cluster["n1"].http, cluster["n2"].http) as address:
        page.goto(f"{address.url}/ui/")
        assert address.streams == 1      # event streams that nodes are serving

It runs in its own thread, because browser tests block the main thread.
"""

import asyncio
import threading
from contextlib import suppress
from types import TracebackType
from typing import Final, Self

_PIECE_BYTES: Final = 1 << 16
_STREAM: Final = b"Content-Type: text/event-stream"  # in the head of a response


class SharedAddress:
    """The load balancer. It listens on loopback inside a ``with`` block."""

    def __init__(self, *nodes: tuple[str, int]) -> None:
        self._nodes = nodes
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever)
        self._streams: set[asyncio.StreamReader] = set()
        self.max_streams = 0  # the peak number of concurrent event streams
        # If set, a connection that carries these bytes is closed just before them, which truncates the response.
        self.cut_at = b""
        self.url = ""

    @property
    def streams(self) -> int:
        """How many event streams are open."""
        return len(self._streams)

    def __enter__(self) -> Self:
        self._thread.start()
        begun = asyncio.start_server(self._serve, "127.0.0.1", 0)
        self._server = asyncio.run_coroutine_threadsafe(begun, self._loop).result()
        self.url = f"http://127.0.0.1:{self._server.sockets[0].getsockname()[1]}"
        return self

    def __exit__(
        self, _type: type[BaseException] | None, _e: BaseException | None, _tb: TracebackType | None
    ) -> None:
        asyncio.run_coroutine_threadsafe(self._end(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    async def _end(self) -> None:
        self._server.close()
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _serve(self, browser: asyncio.StreamReader, answer: asyncio.StreamWriter) -> None:
        for host, port in self._nodes:
            with suppress(OSError):
                node, request = await asyncio.open_connection(host, port)
                break
        else:
            answer.transport.abort()
            return
        await asyncio.gather(self._copy(browser, request), self._copy(node, answer))

    async def _copy(self, source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
        try:
            while piece := await source.read(_PIECE_BYTES):
                if _STREAM in piece:
                    self._streams.add(source)
                    self.max_streams = max(self.max_streams, len(self._streams))
                if self.cut_at and self.cut_at in piece:
                    target.write(piece.partition(self.cut_at)[0])
                    break
                target.write(piece)
                await target.drain()
        except ConnectionError:
            pass
        finally:
            self._streams.discard(source)
            target.close()
