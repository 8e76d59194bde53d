"""Read the commands of ``raftqd dev --faults`` from stdin.

Programs depend on stdout: it has the line ``ready URL``, and then exactly one line for each line of input, once that
command is in effect. Everything else goes to stderr.
"""

import asyncio
import io
import threading
from concurrent.futures import Future
from contextlib import suppress
from typing import Final

import click

from raftq_cluster.commands.dev.faults import FaultError, Faults

_COMMANDS: Final = "isolate NODE, isolate NODE clients, cut FROM TO, heal, kill NODE or start NODE"
_NO_INPUT: Final = (
    "raftqd: stdin ended before the first command, so the nodes stop; docker run needs -i"
)


async def serve_commands(faults: Faults, url: str) -> None:
    """Print the URL of the nodes, and execute commands until stdin ends."""
    click.echo(f"ready {url}")
    if not (line := await _read_line()):
        click.echo(_NO_INPUT, err=True)
    while line:
        try:
            click.echo(await execute(faults, line))
        except FaultError as error:
            click.echo(f"error: {error}")
        line = await _read_line()


async def execute(faults: Faults, line: str) -> str:
    """Execute one command, and return its reply.

    Raises:
        FaultError: the command is unknown, or was not carried out.
    """
    match line.split():
        case ["isolate", node, *rest] if rest in ([], ["clients"]):
            return f"isolated {await faults.isolate(node, clients=bool(rest))}"
        case ["cut", source, target]:
            return "cut " + " ".join(await faults.cut(source, target))
        case ["heal"]:
            await faults.heal()
            return "healed"
        case ["kill", node]:
            return f"killed {await faults.kill(node)}"
        case ["start", node]:
            return f"started {await faults.start(node)}"
    raise FaultError(f"expected {_COMMANDS}")


async def _read_line() -> str:
    """Return the next line of stdin; "" at its end. A daemon thread reads it, so that Ctrl-C need not wait."""
    result: Future[str] = Future()
    result.set_running_or_notify_cancel()

    def read() -> None:
        line = b""
        # Unbuffered, because the interpreter aborts at exit if a thread holds the lock of a buffer.
        with suppress(OSError), io.FileIO(0, closefd=False) as stdin:
            line = stdin.readline()
        result.set_result(line.decode(errors="replace"))

    threading.Thread(target=read, daemon=True).start()
    return await asyncio.wrap_future(result)
