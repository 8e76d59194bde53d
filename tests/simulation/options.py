"""The parameters of one simulation, which suffice to reproduce it exactly."""

from typing import NamedTuple


class Options(NamedTuple):
    """The parameters of a run. If ``faults`` or ``clients`` is None, all of the seed's faults or clients are used."""

    seed: int
    nodes: int = 3
    # How long faults are injected, in virtual time. Healing and checking take extra time.
    seconds: float = 60.0
    faults: tuple[int, ...] | None = None  # the numbers of the faults to inject
    clients: tuple[int, ...] | None = None  # the numbers of the clients to run
    mutant: str = ""  # the name of a bug to inject into all nodes
    scenario: str = ""  # "clearing" runs that scenario in place of the usual faults and clients

    def command(self) -> str:
        """Return the shell command that reproduces this run."""
        parts = [f"scripts/simulate --seed {self.seed} --nodes {self.nodes}",
                 f"--minutes {self.seconds / 60:.6g}"]  # fmt: skip
        for name, numbers in (("faults", self.faults), ("clients", self.clients)):
            if numbers is not None:
                parts.append(f"--{name} {','.join(map(str, numbers)) or 'none'}")
        if self.mutant:
            parts.append(f"--mutant {self.mutant}")
        if self.scenario:
            parts.append(f"--scenario {self.scenario}")
        return " ".join(parts)
