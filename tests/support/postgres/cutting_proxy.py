"""A PostgreSQL proxy that can drop the connection at the worst moment: after a commit, before its response.

async with CuttingProxy(port) as proxy:
    proxy.cut_after(b"COMMIT\0")      # the server commits, but the client gets no response
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType
from typing import Self

PIECE_BYTES = 1 << 16


@dataclass
class Hold:
    """A message that the proxy delays, and whose response it leaves in the server's socket."""

    word: bytes
    has_arrived: asyncio.Event = field(default_factory=asyncio.Event)
    may_pass: asyncio.Event = field(default_factory=asyncio.Event)
    is_over: asyncio.Event = field(default_factory=asyncio.Event)


class CuttingProxy:
    """Listens on loopback; every connection goes to the server."""

    def __init__(self, server_port: int) -> None:
        self.server_port = server_port
        # If set, the proxy uses the server's Unix socket in this folder. Its buffers are much smaller than TCP's.
        self.socket_folder: Path | None = None
        self._hold: Hold | None = None
        self._held: dict[asyncio.StreamWriter, Hold] = {}  # by the connection to the server
        self._word = b""
        self._is_permanent = False
        self._writers: set[asyncio.StreamWriter] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self.cuts = 0
        self.refuses = False
        self.ignores = False  # whether new connections get no response
        self._is_over = asyncio.Event()
        self._silent: set[asyncio.StreamWriter] = set()

    async def __aenter__(self) -> Self:
        self._listener = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        return self

    async def __aexit__(
        self, _type: type[BaseException] | None, _e: BaseException | None, _tb: TracebackType | None
    ) -> None:
        self._listener.close()
        self._is_over.set()
        self.hang_up()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    @property
    def port(self) -> int:
        port: int = self._listener.sockets[0].getsockname()[1]
        return port

    def cut_after(self, word: bytes, *, permanently: bool = False) -> None:
        """Disconnect once, at the response to a message with these bytes. ``permanently`` refuses reconnects."""
        self._word = word
        self._is_permanent = permanently

    @contextmanager
    def holding(self, word: bytes) -> Iterator[Hold]:
        """Delay the next message with these bytes until ``may_pass`` is set.

        Until the block ends, the server then sees a client that neither reads nor closes that connection.
        """
        hold = self._hold = Hold(word)
        try:
            yield hold
        finally:
            self._hold = None
            self._held.clear()
            hold.may_pass.set()
            hold.is_over.set()

    def fall_silent(self) -> None:
        """Blackhole the existing connections, like a firewall that has dropped their state."""
        self._silent |= self._writers

    def hang_up(self) -> None:
        """Close every connection."""
        for writer in self._writers:
            writer.transport.abort()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        self._writers.add(writer)
        if self.ignores:
            return
        if self.refuses:
            writer.transport.abort()
            return
        try:
            server_reader, server_writer = await self._connect()
        except OSError:
            writer.transport.abort()
            return
        self._writers.add(server_writer)
        is_armed = asyncio.Event()
        try:
            await asyncio.gather(
                self._to_server(reader, server_writer, is_armed),
                self._to_client(server_reader, writer, is_armed, server_writer),
            )
        except OSError:
            pass
        finally:
            writer.transport.abort()
            server_writer.transport.abort()

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        if self.socket_folder is None:
            return await asyncio.open_connection("127.0.0.1", self.server_port)
        return await asyncio.open_unix_connection(
            self.socket_folder / f".s.PGSQL.{self.server_port}"
        )

    async def _wait_while_held(self, server_writer: asyncio.StreamWriter) -> None:
        if hold := self._held.get(server_writer):
            await hold.is_over.wait()

    async def _to_server(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, is_armed: asyncio.Event
    ) -> None:
        while piece := await reader.read(PIECE_BYTES):
            if self._word and self._word in piece:
                self._word = b""
                is_armed.set()
            if (hold := self._hold) and hold.word in piece:
                self._hold, self._held[writer] = None, hold
                hold.has_arrived.set()
                await hold.may_pass.wait()
            await self._pass(writer, piece)
        await self._wait_while_held(writer)
        writer.transport.abort()

    async def _pass(self, writer: asyncio.StreamWriter, piece: bytes) -> None:
        if writer in self._silent:
            await self._is_over.wait()
        writer.write(piece)

    async def _to_client(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        is_armed: asyncio.Event,
        server_writer: asyncio.StreamWriter,
    ) -> None:
        while piece := await reader.read(PIECE_BYTES):
            await self._wait_while_held(server_writer)
            if is_armed.is_set():
                self.cuts += 1
                self.refuses = self._is_permanent
                raise ConnectionResetError
            await self._pass(writer, piece)
        await self._pass(writer, b"")  # a blackholed connection must not forward the close either
        writer.transport.abort()
