"""The docs in which workers show which code runs."""

import pytest

from raftq.wire.live_code import Code, Declared, code_of


@pytest.mark.parametrize(
    ("mine", "theirs", "competes"),
    [
        (Declared(digest="a"), Declared(digest="a"), True),
        (Declared(digest="a"), Declared(digest="b", implemented=False), False),
        (Declared(digest="a", implemented=False), Declared(digest="a", implemented=False), False),
        (Declared(digest="a", implemented=False), Declared(digest="b", implemented=False), True),
    ],
)
def test_competes_with_needs_two_implementations_or_different_stubs(mine, theirs, competes):
    own = Code(declared={"only_mine": mine, "mail": mine})
    assert own.competes_with(Code(declared={"mail": theirs})) == competes


def test_code_of_takes_an_invalid_doc_for_one_that_declares_nothing():
    assert code_of(b'{"worker":"a"}') == Code(worker="a")
    assert code_of(b'{"declared":7}') == Code()
