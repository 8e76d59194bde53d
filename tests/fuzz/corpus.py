"""The corpus: a text file for each target, a line for each input, ``NAME BASE64``.

``seed-…`` come from the target's ``seeds()``, ``found-…`` added coverage in a search, and ``crash-…`` are regression
inputs for fixed bugs.
"""

import base64
import importlib
from hashlib import blake2b
from pathlib import Path
from types import ModuleType
from typing import Final

from tests.fuzz import targets

CORPUS: Final = Path(__file__).with_name("corpus")
MAX_FOUND_BYTES: Final = 512  # longer inputs add little coverage, and are not saved
MAX_FOUND: Final = 60  # the maximum number of discovered inputs that are saved for a target
NAMES: Final = tuple(
    sorted(
        path.stem for path in Path(targets.__file__).parent.glob("*.py") if path.stem != "__init__"
    )
)


def target(name: str) -> ModuleType:
    """Import and return a target's module."""
    return importlib.import_module(f"tests.fuzz.targets.{name}")


def load_corpus(name: str) -> dict[str, bytes]:
    """Return a target's saved inputs, by name."""
    path = CORPUS / f"{name}.txt"
    lines = path.read_text("ascii").splitlines() if path.exists() else []
    labels = (line.split(" ") for line in lines)
    return {label: base64.b64decode(text) for label, text in labels}


def save_corpus(name: str, inputs: dict[str, bytes]) -> None:
    """Write the inputs of a target."""
    lines = [
        f"{label} {base64.b64encode(data).decode()}\n" for label, data in sorted(inputs.items())
    ]
    CORPUS.mkdir(exist_ok=True)
    (CORPUS / f"{name}.txt").write_text("".join(lines), "ascii")


def with_fresh_seeds(name: str) -> dict[str, bytes]:
    """The inputs of a target with its seeds regenerated."""
    rest = {
        label: data for label, data in load_corpus(name).items() if not label.startswith("seed-")
    }
    seeds = dict.fromkeys(target(name).seeds())
    return {f"seed-{number:03d}": data for number, data in enumerate(seeds)} | rest


def input_name(data: bytes) -> str:
    """The name of an input that added coverage."""
    return f"found-{blake2b(data, digest_size=6).hexdigest()}"
