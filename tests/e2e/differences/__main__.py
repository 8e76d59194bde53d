"""Compare this checkout with a commit. The exit code is 1 if they differ.

Both builds get each request in turn. After a write, their states are compared too. If these have diverged, the episode
ends, and the next begins under a new prefix. So one difference does not cause many others.
"""

import argparse
import json
import re
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from itertools import islice, product
from operator import methodcaller
from pathlib import Path
from random import Random
from typing import Any, Final

from raftq.wire.verbs import SPECS
from tests.e2e.differences.builds import START_MS, Build
from tests.e2e.differences.episodes import LINES, Episode
from tests.e2e.upgrades.versions import NoHistoryError, environment_of
from tests.support.processes.node import child_environment
from tests.workloads.generator import Document

_EPISODE_REQUESTS: Final = 40
_ABSENT: Final = "(absent)"
# Only the presence of these is compared, because they depend on the log index or on the real time.
_VOLATILE: Final = ("body.index", "error.index", ".cursor", ".next", "-Index", ".Date", "-Length")
# The old build's refusal of a feature that it lacks. Each is a kind of its own, so that it hides no other difference.
_UNKNOWN: Final = re.compile(
    r"(unknown field|unknown value|Invalid enum value|no query parameter|no verb|nothing at) [^;]+"
)


def differences(old: Any, new: Any, path: str = "") -> Iterator[tuple[str, Any, Any]]:
    """Yield the path and both values of each place in which two JSON documents differ."""
    if isinstance(old, dict) and isinstance(new, dict):
        if old.get("ok") != new.get("ok"):
            yield f"{path}.ok", *(side["body"].get("detail", side["status"]) for side in (old, new))
            return
        for name in old | new:
            yield from differences(old.get(name, _ABSENT), new.get(name, _ABSENT), f"{path}.{name}")
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        for old_item, new_item in zip(old, new, strict=True):
            yield from differences(old_item, new_item, f"{path}[]")
    elif repr(old) != repr(new) and (_ABSENT in (old, new) or not path.endswith(_VOLATILE)):
        yield path, old, new


class Comparison:
    """Sends requests to ``builds``, the old and the new one, and collects examples of each kind of difference."""

    def __init__(self) -> None:
        self.builds: list[Build] = []
        self.found: dict[str, list[str]] = defaultdict(list)
        self._byte_changes: dict[str, set[int]] = defaultdict(set)
        self.sent = Counter[str]()
        self.succeeded = Counter[str]()
        self._now_ms = START_MS
        self._prefix = ""

    def run(self, role: str, seed: int, episodes: int) -> None:
        """Compare new nodes over both protocols. The waits come first, while no timer can disturb them."""
        self._now_ms = START_MS
        for number, protocol in product(range(episodes + 1), ("http", "text")):
            self._prefix = f"/{role}-{protocol}-{number}/"
            for build in self.builds:
                build.protocol = protocol
            if number:
                self._run_episode(Random(f"{seed}{self._prefix}"))
            else:
                self._run_waits()

    def _run_episode(self, rng: Random) -> None:
        """Compare generated requests, until the states diverge."""
        episode = Episode(self._prefix, rng, self._now_ms)
        for verb, request in islice(episode.requests(), _EPISODE_REQUESTS):
            is_read = verb in SPECS and SPECS[verb].method == "GET"
            self._now_ms += 0 if is_read else rng.choice((0, 0, 1, 20, 500))
            old, new = self._compare(verb, request, methodcaller("call", verb, request))
            if is_read or not (old["ok"] or new["ok"]):
                continue
            if new["ok"]:
                episode.observe(request, new["body"])
            if old["ok"] != new["ok"] or self._has_diverged(episode, verb, request):
                return

    def _run_waits(self) -> None:
        """Compare narrow and wide waiting claims, with and without a key, for each way in which they end."""
        ends = ("times out", "is served", "is woken")
        for width, is_keyed, end in product((1, 20, 500), (False, True), ends):
            name = f"{self._prefix}{self.sent.total()}"
            queues = [f"{name}/function_{number}" for number in range(width)]
            claim: Document = {"idempotency_key": name} if is_keyed else {}
            claim |= {"claimant": "worker", "lease_ms": 600_000, "queues": queues}
            insert = ("modify", {"inserts": [{"queue": queues[-1], "id": f"t{self.sent.total()}"}]})
            pause = {"pattern": queues[-1], "paused": True, "only": ["paused"]}
            endings = {"is served": insert, "is woken": ("configure", pause | {"paused": False})}
            if end == "is woken":  # the waiter then submits its own claim, and gets no handoff
                for request in (("configure", pause), insert):
                    self._responses(methodcaller("call", *request))
            wait = methodcaller("wait", claim, endings.get(end))
            self._compare(f"claim of {width} queues that {end}", claim, wait)

    def _compare(
        self, kind: str, request: Document, send: Callable[[Build], Document]
    ) -> list[Document]:
        self.sent[kind] += 1
        for build in self.builds:
            build.set_step(self.sent.total(), self._now_ms)
        old, new = self._responses(send)
        self.succeeded[kind] += new["ok"]
        before, after = (build.take_logged() for build in self.builds)
        detail = old["body"].get("detail", "")
        if (unknown := _UNKNOWN.search(detail)) and unknown[0] not in new["body"].get("detail", ""):
            outcome = new["body"].get("code", "ok")
            title = f"{kind}: the old build says {unknown[0]}, the new one {outcome}"
            self._note(title, request, detail, new["body"])
            return [old, new]
        for path, *values in differences(old, new):
            self._note(f"{kind}: response{path}", request, *values)
        if before != after and old["ok"] == new["ok"]:
            key = " with a key" if "idempotency_key" in str(request) else ""
            title = f"{kind}{key}: logs {'more' if after[1] > before[1] else 'no more'} bytes"
            self._note(title, request, before, after)
            self._byte_changes[title].add(after[1] - before[1])
        return [old, new]

    def _responses(self, send: Callable[[Build], Document]) -> list[Document]:
        responses = [send(build) for build in self.builds]
        for body in (response["body"] for response in responses):
            if "settings" in body:  # this list has the rows of other episodes too
                body["settings"] = [
                    row for row in body["settings"] if self._prefix in row["pattern"]
                ]
        return responses

    def _has_diverged(self, episode: Episode, verb: str, request: Document) -> bool:
        """Compare the states after a write. A field that only one build shows is noted, but is no divergence."""
        for read in episode.state_reads():
            old, new = self._responses(methodcaller("call", *read))
            assert new["ok"], new
            for path, *values in differences(old["body"], new["body"], ".body"):
                self._note(f"{verb}: leaves other {read[0]}{path}", request, *values)
                if _ABSENT not in values or read[0] == "settings":  # settings omit what is not set
                    return True
        return False

    def _note(self, title: str, request: Document, old: object, new: object) -> None:
        lines = {f"in {self._prefix}": request, "old": old, "new": new}
        example = "".join(
            f"    {name}: {json.dumps(value):.500}\n" for name, value in lines.items()
        )
        self.found[title].append(example)

    def report(self) -> str:
        """Return the shortest example of each kind of difference, and the coverage."""
        verbs = {*SPECS, *LINES, "auth", "help"}
        return "".join(
            f"{title} (x{len(examples)}) {sorted(self._byte_changes[title]) or ''}\n{min(examples, key=len)}"
            for title, examples in sorted(self.found.items())
        ) + (
            f"{self.sent.total()} requests, of which {self.succeeded.total()} succeeded\n"
            f"{len(verbs & set(self.sent))} verbs; not covered: {', '.join(sorted(verbs - set(self.sent)))}\n"
            f"always refused: {', '.join(sorted(set(self.sent) - set(+self.succeeded))) or 'none'}\n"
            f"{len(self.found)} kinds of differences\n"
        )


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/e2e differences")
    parser.add_argument("commit")
    parser.add_argument("--seed", type=int, default=time.time_ns() % 2**32)
    parser.add_argument("--episodes", type=int, default=20, help="per protocol and role")
    options = parser.parse_args()
    comparison = Comparison()
    with tempfile.TemporaryDirectory(prefix="raftq-differences-") as directory:
        folder = Path(directory)
        try:
            old = environment_of(options.commit, folder / "old")
        except NoHistoryError as error:
            parser.error(str(error))
        sys.stderr.write(f"old: {options.commit}, new: this checkout, seed {options.seed}\n")
        envs = {"old": old, "new": child_environment()}
        for role, nodes in {"standalone": 1, "follower": 2}.items():
            with ExitStack() as stack:
                comparison.builds = [
                    Build(stack, folder / f"{age}-{role}", nodes, envs[age]) for age in envs
                ]
                comparison.run(role, options.seed, options.episodes)
    sys.stdout.write(comparison.report())
    return 1 if comparison.found else 0


sys.exit(main())
