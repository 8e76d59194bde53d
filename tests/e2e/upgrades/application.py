"""Run the clients and workers of ``shop`` and ``newsletter`` with each version in turn, and check what has run."""

import asyncio
import json
import subprocess
import sys
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import cache, partial
from pathlib import Path
from random import Random
from typing import Final, NamedTuple

import psutil

from tests.chaos.networks.api import HTTP, TEXT
from tests.e2e.upgrades.cluster import until_solved
from tests.e2e.upgrades.versions import Version
from tests.support.processes.node import REPOSITORY, RUN_S, child_environment

_HERE: Final = Path(__file__).parent
_LANGUAGES: Final = ("python", "typescript")
# What an order does in the turn in which it is placed, and in the next one.
_FIRST_HALF: Final = ("reserve", "charge", "confirm", "first label", "pack 0", "pack 1", "load")
_SECOND_HALF: Final = ("pack 2", "pack 3", "pack 4", "pack 5", "unload", "second label", "refund")
_LEGS: Final = tuple(f"leg {number}" for number in range(20))
_SUBSCRIBERS: Final = ("mail", "archive")
_MESSAGES: Final = 3  # of each turn
_WORK: Final = (sys.executable, "-m", "raftq.cli", "work")


class Run(NamedTuple):
    """One execution of a step or job. ``package`` is the file from which its worker has imported raftq."""

    order: str
    action: str
    turn: int
    package: str


@cache
def node_js() -> str:
    """Return the path of a Node.js that runs TypeScript, and install it if necessary."""
    folder = subprocess.check_output([REPOSITORY / "scripts/lib/install-typescript"], text=True)
    return f"{folder.strip()}/node"


class Application:
    """Alternates between ``versions``. ``addresses`` returns the nodes' addresses for a listener."""

    def __init__(
        self,
        folder: Path,
        versions: Sequence[Version],
        addresses: Callable[[str], list[str]],
        rng: Random,
    ) -> None:
        self.turn = 0  # the one that is running
        self.is_stopping = False
        self._folder = folder
        self._versions = versions
        self._addresses = addresses
        self._rng = rng
        self._node_js = node_js()
        self._runs_file = folder / "runs.jsonl"
        self._runs_file.touch()
        self._has_advanced = asyncio.Event()

    async def run(self) -> None:
        """Take turns until ``is_stopping`` is set, and then one more, which finishes all work."""
        releases: list[asyncio.subprocess.Process] = []  # the running workers of ``newsletter``
        async with AsyncExitStack() as stack:
            while not self.is_stopping:
                command = (*_WORK, "newsletter", "--claimant", f"release-{self.turn}")
                release = self._running("subscribers", self._python_environment(), *command)
                releases.append(await stack.enter_async_context(release))
                await self._take_turn()
                if len(releases) > 2:  # so a deploy is in progress whenever a node changes
                    releases.pop(0).terminate()
                self.turn += 1
                self._has_advanced.set()
            await self._take_turn("--last")
            for worker in releases:
                worker.terminate()

    async def wait_for_turn(self, version: Version, after: int) -> None:
        """Wait until ``version`` has had a whole turn after the turn ``after``."""
        while version not in map(self._version, range(after + 1, self.turn)):
            self._has_advanced.clear()
            await self._has_advanced.wait()

    def check(self) -> dict[str, int]:
        """Check each execution, after ``run`` has returned. Return the numbers of workflows and messages."""
        runs = self._runs()
        for run in runs:
            root = self._version(run.turn).root
            assert Path(run.package).is_relative_to(root / "client"), f"not from {root}: {run}"
        # The legs of a relay can run in either turn, and a subscriber in any release.
        actual = Counter(
            (run.order, run.action, None if run.action in _LEGS + _SUBSCRIBERS else run.turn)
            for run in runs
        )
        expected = Counter(self._expected_runs())
        assert actual == expected, f"extra: {actual - expected}, missing: {expected - actual}"
        messages = {run.order for run in runs if run.action in _SUBSCRIBERS}
        return {"workflows": len({run.order for run in runs} - messages), "messages": len(messages)}

    def _expected_runs(self) -> Iterator[tuple[str, str, int | None]]:
        for turn in range(self.turn):
            yield from ((f"relay-{turn}", leg, None) for leg in _LEGS)
            for message in (f"message-{turn}-{number}" for number in range(_MESSAGES)):
                yield from ((message, subscriber, None) for subscriber in _SUBSCRIBERS)
            for order in (f"{language}-{turn}" for language in _LANGUAGES):
                yield from ((order, action, turn) for action in _FIRST_HALF)
                yield from ((order, action, turn + 1) for action in _SECOND_HALF)

    def _runs(self) -> list[Run]:
        return [Run(*json.loads(line)) for line in self._runs_file.read_text().split("\n")[:-1]]

    def _version(self, turn: int) -> Version:
        return self._versions[turn % len(self._versions)]

    async def _take_turn(self, *options: str) -> None:
        python, typescript = self._python_environment(), self._environment(HTTP)
        shop = (self._node_js, str(_HERE / "shop.mts"))
        every_call = (str(_HERE / "every_call.py"), python["RAFTQ_URL"], f"calls-{self.turn}")
        async with (
            self._running("python-worker", python, *_WORK, "shop") as python_worker,
            self._running("typescript-worker", typescript, *shop, "work") as typescript_worker,
            self._running("every-call", python, sys.executable, *every_call),
            self._running("publisher", python, sys.executable, str(_HERE / "newsletter.py"), *options),
            self._running("typescript", typescript, *shop, *options) as typescript_customer,
            self._running("python", python, sys.executable, str(_HERE / "shop.py"), *options) as customer,
        ):  # fmt: skip
            await asyncio.wait_for(
                asyncio.gather(customer.wait(), typescript_customer.wait()), RUN_S
            )
            if not (options or customer.returncode or typescript_customer.returncode):
                await until_solved(partial(self._unfinished_first_halves, self.turn))
            python_worker.terminate()
            typescript_worker.terminate()

    async def _unfinished_first_halves(self, turn: int) -> str:
        wanted = {(f"{it}-{turn}", action) for it in _LANGUAGES for action in _FIRST_HALF}
        missing = wanted - {(run.order, run.action) for run in self._runs()}
        return f"these have not run: {sorted(missing)}" if missing else ""

    def _python_environment(self) -> dict[str, str]:
        return self._environment(self._rng.choice((TEXT, HTTP)))

    def _environment(self, listener: str) -> dict[str, str]:
        version = self._version(self.turn)
        addresses = self._addresses(listener)
        self._rng.shuffle(addresses)
        scheme = "http" if listener == HTTP else "raftq"
        return version.env | {
            "RAFTQ_URL": ",".join(f"{scheme}://{address}" for address in addresses),
            "SHOP_PACKAGE": str(version.root / "client/typescript/src/index.ts"),
            "SHOP_RUNS": str(self._runs_file),
            "SHOP_TURN": str(self.turn),
        }

    @asynccontextmanager
    async def _running(
        self, name: str, env: Mapping[str, str], *command: str
    ) -> AsyncIterator[asyncio.subprocess.Process]:
        """Start a program. After the block, wait for it to exit, and check that it has succeeded."""
        log = self._folder / f"turn-{self.turn}-{name}.log"
        with log.open("wb") as output:
            process = await asyncio.create_subprocess_exec(
                *command, stdin=subprocess.DEVNULL, stdout=output, stderr=output,
                cwd=_HERE, env=child_environment(env),
            )  # fmt: skip
        try:
            yield process
            code = await asyncio.wait_for(process.wait(), RUN_S)
            assert code == 0, f"{log.name}: exit code {code}: {log.read_text()[-2_000:]}"
        finally:
            if process.returncode is None:
                with suppress(psutil.NoSuchProcess):
                    for child in psutil.Process(process.pid).children(recursive=True):
                        child.kill()
                    process.kill()
                await process.wait()
