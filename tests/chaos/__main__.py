"""``scripts/chaos``: run the rounds on a real cluster, print the report, and exit with the verdict's code."""

import asyncio
import shutil
import signal
import sys
import tempfile
import time
import traceback
from pathlib import Path
from random import Random
from typing import Final

from tests.chaos import disks, html_report, report, starvation
from tests.chaos.balancer import load_balancer
from tests.chaos.cluster import ChaosCluster
from tests.chaos.faults.schedule import NEEDS_DISKS, plan
from tests.chaos.guarantees import Verdict
from tests.chaos.long_pause import long_pause
from tests.chaos.mutants import MUTANTS
from tests.chaos.networks.choice import choose_network
from tests.chaos.networks.namespaces import Namespaces
from tests.chaos.options import LONG_PAUSE, Options, arguments
from tests.chaos.postgres import PostgresRun
from tests.chaos.report import say
from tests.chaos.rounds import Result, Round
from tests.chaos.timeline import Timeline
from tests.checkers.history import HARNESS_ERROR

SPARE_HOSTS: Final = 2  # hosts for nodes that join the cluster later
USAGE_ERROR: Final = 2
INTERRUPTED: Final = 130


class Run:
    """One chaos run, with its network, its cluster and its rounds of faults."""

    def __init__(self, options: Options, folder: Path) -> None:
        self._options = options
        self._folder = folder
        # Collects the faults, violations and harness errors that occur outside of any round.
        self._setup = Result(0)
        self._round: Round | None = None
        self.results = [self._setup]
        self.network_name = "no network"
        self.timeline = Timeline()

    async def run(self) -> None:
        """Run the rounds, and stop after the first violation or error. An exception counts as a harness error."""
        task = asyncio.current_task()
        loop = asyncio.get_running_loop()
        assert task is not None
        for number in (signal.SIGTERM, signal.SIGHUP):  # clean up, as after Ctrl-C
            loop.add_signal_handler(number, task.cancel)
        measuring = asyncio.create_task(starvation.measure())
        try:
            await self._run()
        except Exception as error:  # noqa: BLE001 - an uncaught error exits with 1, which means a violation
            say(traceback.format_exc())
            self._setup.findings.append(f"{HARNESS_ERROR}{error!r}")
        finally:
            measuring.cancel()

    async def _run(self) -> None:
        options = self._options
        self._folder.mkdir(parents=True, exist_ok=True)
        if options.backend == "postgres":
            self.network_name = "PostgreSQL"
            await PostgresRun(options, self._folder, self.results, say, self.timeline).run()
            return
        hosts = [f"n{n + 1}" for n in range(options.nodes)] + [
            f"s{n + 1}" for n in range(SPARE_HOSTS)
        ]
        network = await choose_network(hosts, say, proxies=options.proxies)
        self.network_name = network.name
        disks.remove_leftovers()
        has_disks = disks.can_mount(self._folder)
        names = options.fault_names()
        if not has_disks and (skipped := NEEDS_DISKS.intersection(names)):
            say(f"skipping {', '.join(sorted(skipped))}: mounting a tmpfs needs root")
            names = [name for name in names if name not in skipped]
            if not names:
                self._report(f"{HARNESS_ERROR}none of the selected faults is available")
                return
        cluster = None
        is_complete = False
        try:
            await network.open()
            if isinstance(network, Namespaces):
                network.enter()
            cluster = ChaosCluster(
                self._folder, network, hosts, options.nodes, self._report,
                has_disks=has_disks, mutant=options.mutant,
            )  # fmt: skip
            await cluster.start_all()
            watch = asyncio.create_task(cluster.watch())
            sampling = asyncio.create_task(self.timeline.sample(cluster.processes))
            async with load_balancer(
                self._folder, network, hosts if options.balancer else ()
            ) as urls:
                await self._rounds(cluster, names, urls)
            await self._pause_for_long(cluster)
            sampling.cancel()
            watch.cancel()
            await asyncio.gather(*(cluster.stop(id_) for id_ in cluster.nodes))
            is_complete = True
        finally:
            if cluster is not None:
                self._setup.counts["node starts"] = cluster.starts() if self._round else 0
                cluster.close(keep=options.keep or not is_complete or self._has_findings())
            await network.close()
        if names and not self._has_findings() and not any(result.faults for result in self.results):
            self._report(f"{HARNESS_ERROR}no fault was injected; increase --minutes")

    def _has_findings(self) -> bool:
        return any(result.findings for result in self.results)

    def _report(self, finding: str) -> None:
        if self._round is not None:
            self._round.report(finding)
        else:
            # No fault has been injected yet, so count this as a harness error. The likely cause is the environment,
            # such as a port that is in use.
            self._setup.findings.append(HARNESS_ERROR + finding.removeprefix(HARNESS_ERROR))

    async def _rounds(self, cluster: ChaosCluster, names: list[str], urls: list[str]) -> None:
        options = self._options
        round_s = options.minutes * 60 / max(1, options.rounds)
        planned = plan(options.seed, options.nodes, names, options.rounds, round_s)
        for number, faults in enumerate(planned, 1):
            if options.only in {0, number} and not self._has_findings():
                say(f"round {number} of {options.rounds}")
                self._round = Round(
                    number, options.seed, cluster, self._folder, say, self.timeline, urls
                )
                self.results.append(self._round.result)
                await self._round.run(faults, round_s, alone=options.alone or number % 2 == 0)

    async def _pause_for_long(self, cluster: ChaosCluster) -> None:
        def address(node: str, listener: str) -> tuple[str, int]:
            return cluster.network.client_address(cluster.host_of(node), listener)

        if LONG_PAUSE in self._options.faults and not self._has_findings():
            nodes = {id_: node.process for id_, node in cluster.nodes.items()}
            await long_pause(nodes, address, Random(self._options.seed), say, self._setup)


def _usage_error(options: Options) -> str:
    """Validate the options that the parser cannot check. Return an error message, or "" if they are valid."""
    if options.mutant and options.mutant not in MUTANTS:
        return f"--mutant must be one of {', '.join(sorted(MUTANTS))}"
    # A passing run deletes the directory, so it must not contain other files.
    if options.out and any(Path(options.out).glob("*")):
        return f"--out: {options.out} is not empty"
    return ""


def main() -> int:
    """Run the test, and return the exit code."""
    options = arguments()
    if error := _usage_error(options):
        sys.stderr.write(f"scripts/chaos: error: {error}\n")
        return USAGE_ERROR
    folder = Path(options.out or tempfile.mkdtemp(prefix="raftq-chaos-")).resolve()
    say(f"seed {options.seed}; files in {folder}")
    run = Run(options, folder)
    began_s = time.monotonic()
    try:
        asyncio.run(run.run())
    except (KeyboardInterrupt, asyncio.CancelledError):
        say(f"interrupted; logs and data directories are in {folder}")
        return INTERRUPTED
    seconds = time.monotonic() - began_s
    statistics = list(report.statistics(options, run.network_name, run.results, seconds))
    say("\n".join(statistics))
    conclusion = report.conclusion(run.results)
    if conclusion.verdict is Verdict.PASSED and not options.keep:
        shutil.rmtree(folder, ignore_errors=True)
    else:
        say(f"\nlogs, histories and data directories are in {folder}")
        say(f"repeat the run: {options.command()}")
        if run.results[-1].findings and run.results[-1].number and options.backend == "raft":
            say(f"repeat only the last round: {options.command(run.results[-1].number)}")
    return html_report.publish(
        options.report, "raftq chaos test", conclusion, statistics, run.timeline
    )


if __name__ == "__main__":
    sys.exit(main())
