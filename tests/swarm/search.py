"""Run episodes by their seeds, and shrink one that fails to a short list of steps."""

import traceback
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Any, NamedTuple

from tests.support.record_fields import field_defaults, field_values, is_record
from tests.support.state_machine.old_store import OLD_COUNTS
from tests.swarm.episode import Episode
from tests.swarm.generator import Generator
from tests.swarm.steps import Entry, OldStore, PartSize, Restore, Step, ViolationError, describe


class Failure(NamedTuple):
    """A failed episode. ``check`` names what has failed, and ``steps`` end with the step at which it did."""

    check: str
    message: str
    steps: list[Step]

    def report(self) -> str:
        return "\n".join([*[f"    {describe(step)}" for step in self.steps], f"=> {self.message}"])


def run_steps(steps: Iterable[Step], episode: Episode | None = None) -> Failure | None:
    """Run an episode, and return its failure, or None if it passes."""
    done: list[Step] = []

    def recorded() -> Iterator[Step]:
        for step in steps:
            done.append(step)
            yield step

    try:
        (episode or Episode()).run(recorded())
    except ViolationError as violation:
        return Failure(violation.check, str(violation), done)
    except Exception as error:  # noqa: BLE001 - nothing may raise
        function = traceback.extract_tb(error.__traceback__)[-1].name
        return Failure(f"{function} raises {type(error).__name__}", traceback.format_exc(-4), done)
    return None


def run_seed(seed: int, episode: Episode | None = None) -> Failure | None:
    """Generate and run the episode of a seed. With a negative seed, values are uploaded in parts, like large ones."""
    episode = episode or Episode()
    first: list[Step] = [PartSize((2, 5, 20)[seed // 3 % 3])] if seed < 0 else []
    if seed % 29 == 24:
        first.append(OldStore(OLD_COUNTS[seed // 58 % 2]))
    steps = Generator(abs(seed), episode.primary).steps()
    if seed % 7 == 2:
        steps = _restore_before_each_operation(steps)
    return run_steps(chain(first, steps), episode)


def _restore_before_each_operation(steps: Iterable[Step]) -> Iterator[Step]:
    """Give each operation an entry of its own and a newly restored replica, which knows only what snapshots store."""
    for step in steps:
        if isinstance(step, Entry):
            for position, operation in enumerate(chain(*step.segments)):
                yield Restore()
                yield Entry([[operation]], 0 if position else step.elapsed_ms)
        elif not isinstance(step, Restore):
            yield step


def shrink(failure: Failure) -> Failure:
    """Return a failure of the same check from which no step, operation, part or optional field can be removed."""
    size = 0
    while size != len(repr(failure.steps)):
        size = len(repr(failure.steps))
        position = 0
        while position < len(candidates := list(_simpler(failure.steps))):
            again = run_steps(candidates[position])
            if again is not None and again.check == failure.check:
                failure = again
            else:
                position += 1
    return failure


def _simpler(value: Any) -> Iterator[Any]:
    """Yield the value without one of its items, or with one field reset, at any depth."""
    if type(value) is list:
        for position in range(len(value)):
            yield value[:position] + value[position + 1 :]
        for position, item in enumerate(value):
            yield from (
                [*value[:position], simpler, *value[position + 1 :]] for simpler in _simpler(item)
            )
    elif is_record(value):
        defaults = field_defaults(type(value)) | (
            {"header": None} if hasattr(value, "header") else {}
        )
        for name, item in field_values(value).items():
            if name != "ms" and item != defaults.get(name, item):
                yield value._replace(**{name: defaults[name]})
            yield from (value._replace(**{name: simpler}) for simpler in _simpler(item))
