"""Functions that treat the JSON text of a large value without decoding all of it."""

import json

import pytest
from msgspec import msgpack

from raftq.wire import formats
from raftq.wire.job_header import with_header_text


@pytest.mark.parametrize("slice_bytes", range(1, 9))
def test_check_nesting_is_independent_of_its_slices(slice_bytes, monkeypatch):
    monkeypatch.setattr(formats, "_SLICE_BYTES", slice_bytes)
    text = json.dumps([{"[[": ['\\\\"[[', "", "\\"], "b": [["]]", '"{']]}, "\\"]).encode()
    formats.check_nesting(text, 4)
    with pytest.raises(formats.MalformedError):
        formats.check_nesting(text, 3)


@pytest.mark.parametrize(
    ("value", "header", "merged"),
    [
        (b'{"a":[1, 2]}', b"{}", b'{"a":[1, 2],"#":{}}'),
        (b'{"#":1,"a":2}', b"3", b'{"#":3,"a":2}'),
        (b"[]", b"{}", b"[]"),
        (b"{}", b"{", b"{}"),
    ],
)
def test_with_header_text_replaces_only_the_header_of_an_object(value, header, merged):
    assert with_header_text(value, header) == merged


@pytest.mark.parametrize("fmt", ["json", "msgpack"])
def test_has_more_items_ignores_contents_of_strings(fmt):
    data = formats.encode({"a": [1, '[,"{:' * 10, [2]]}, fmt)
    limits = (4, 7, len(data))
    assert [formats.has_more_items(data, fmt, it) for it in limits] == [True, False, False]


def test_has_more_items_counts_each_type_of_msgpack_once():
    sizes = (1, 2, 3, 4, 8, 16, 31, 32, 256, 65_536)
    numbers = [sign * (2**bits - 1) for bits in (5, 7, 8, 15, 16, 31, 32, 63) for sign in (1, -1)]
    contents = [bytes([0xDB]) * size for size in sizes]  # misread, this byte would skip the rest
    items = [None, True, 0.1, *numbers, *contents, *["x" * size for size in sizes]]
    items += [msgpack.Ext(1, it) for it in contents]
    data = msgpack.encode([*items, [0] * 65_536, dict.fromkeys(range(16))])
    count = 3 + len(items) + 65_536 + 32
    assert formats.has_more_items(data, "msgpack", count - 1)
    assert not formats.has_more_items(data, "msgpack", count)
