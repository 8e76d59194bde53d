"""Replay the corpus, with a small deterministic search around it. ``scripts/fuzz`` searches for longer."""

import logging

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.fuzz.corpus import NAMES, load_corpus, target, with_fresh_seeds

# The number of examples for the slow targets, which start a node or a server for each input.
SLOW = {
    "http_requests": 25,
    "client_http": 25,
    "job_values": 25,
    "peer_messages": 25,
    "snapshot_install": 40,
    "client_text": 40,
}
EXAMPLES = 100


@pytest.fixture(autouse=True)
def _quiet(caplog: pytest.LogCaptureFixture) -> None:
    """Log only errors: malformed input makes nodes log a lot."""
    caplog.set_level(logging.ERROR)


@st.composite
def mutated(draw: st.DrawFn, inputs: list[bytes]) -> bytes:
    """A corpus input, with a few bytes of it changed, removed or added."""
    data = bytearray(draw(st.sampled_from(inputs)))
    for _ in range(draw(st.integers(0, 4))):
        at = draw(st.integers(0, len(data)))
        end = at + draw(st.integers(0, 3))
        data[at:end] = draw(st.binary(max_size=6))
    return bytes(data)


@pytest.mark.parametrize("name", NAMES)
def test_fuzz_target_passes_on_corpus(name: str) -> None:
    for data in load_corpus(name).values():
        target(name).fuzz(data)


@pytest.mark.parametrize("name", NAMES)
def test_fuzz_target_passes_on_mutated_corpus(name: str) -> None:
    fuzz = target(name).fuzz
    inputs = [*load_corpus(name).values(), b""]

    @settings(max_examples=SLOW.get(name, EXAMPLES))
    @given(mutated(inputs) | st.binary(max_size=300))
    def search(data: bytes) -> None:
        fuzz(data)

    search()


@pytest.mark.parametrize("name", NAMES)
def test_fuzz_seeds_are_up_to_date(name: str) -> None:
    assert load_corpus(name) == with_fresh_seeds(name), "run scripts/fuzz seeds"
