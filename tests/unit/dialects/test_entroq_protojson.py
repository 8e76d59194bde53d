"""How the EntroQ dialect reads the fields of a message."""

import pytest

from raftq_cluster.dialects.entroq import protojson
from raftq_cluster.service.refusals import Refusal


def test_protojson_accepts_full_integer_range() -> None:
    assert protojson.TASKS.read(b'{"limit": -2147483648}')["limit"] == -(2**31)
    with pytest.raises(Refusal, match="allowed range"):
        protojson.TASKS.read(b'{"limit": -2147483649}')


@pytest.mark.parametrize(
    "text",
    [b'{"claimantId": null, "claimant_id": "a"}', b'{"claimantId": "a", "claimant_id": null}'],
)
def test_protojson_rejects_field_in_both_spellings(text: bytes) -> None:
    with pytest.raises(Refusal, match="given twice"):
        protojson.TASKS.read(text)
