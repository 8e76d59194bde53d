"""The option ``max_delay`` of a function with a strict order."""

import pytest

import raftq


def test_enqueue_refuses_max_delay_with_strict_order():
    @raftq.App("/wiki").job(order="strict")
    def index() -> None: ...

    debounced = index.options(key="page", replace=True, delay="2s", max_delay="3s")
    with pytest.raises(ValueError, match='max_delay= cannot be combined with order="strict"'):
        debounced.enqueue()
