"""The list of settings that a queue can have, from which commands, pages and documents are made."""

import pytest

from raftq.wire.queue_settings import SETTINGS, fields_of


def test_setting_derives_keyword_flag_and_heading_from_name():
    (setting,) = [setting for setting in SETTINGS if setting.name == "max_lease_ms"]
    assert (setting.keyword, setting.flag, setting.heading) == (
        "max_lease",
        "--max-lease",
        "Max lease",
    )


def test_fields_of_converts_keywords_to_wire_fields():
    changes = {"max_lease": "10m", "lease": None, "max_running": 5}
    assert fields_of(changes) == {"max_lease_ms": 600_000, "lease_ms": None, "max_running": 5}


def test_fields_of_rejects_unknown_setting_and_lists_valid_ones():
    with pytest.raises(TypeError, match="a queue has no setting speed; expected one of: order, "):
        fields_of({"speed": 7})
