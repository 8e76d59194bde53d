"""The choices that a fuzzer's input makes."""

from tests.fuzz.source import Source


def test_chunks_splits_the_rest_of_the_input_repeatably() -> None:
    data = bytes(range(200))
    first, second = (source.chunks(source.rest()) for source in (Source(data), Source(data)))
    assert len(first) > 1
    assert b"".join(first) == data
    assert first == second
