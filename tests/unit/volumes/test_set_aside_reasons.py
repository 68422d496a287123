"""Tests that the reason for a set-aside copy follows from its record."""

from __future__ import annotations

import msgspec
import pytest

from cube.model.storage.operations import Contents, SetAsideCopy, SetAsideReason


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"copy_id": ""}, SetAsideReason.REPLACED),
        ({"copy_id": "abcdef-a"}, SetAsideReason.STANDBY),
        ({"copy_id": "=data-a"}, SetAsideReason.STRAY),
        ({"copy_id": "=data", "series": "n1.7"}, SetAsideReason.REPLACED),
        # After a failover, the current copy has a standby's id.
        ({"copy_id": "abcdef-b", "series": "n1.7"}, SetAsideReason.REPLACED),
        ({"copy_id": "abcdef-b", "lost": Contents.FILLED}, SetAsideReason.MISSING),
        ({"copy_id": "abcdef-b", "is_kept": True}, SetAsideReason.STRAY),
    ],
)
def test_recorded_copy_has_one_reason(fields: dict[str, object], reason: SetAsideReason) -> None:
    record = {"node_id": "n1", "name": "db", "replaced_by": "restore", "at_ms": 0, **fields}
    assert msgspec.convert(record, SetAsideCopy).reason is reason
