"""Tests that supported releases can read the data that this version writes.

Every addition to the formats must have a feature level in cube.model.levels.
"""

import msgspec
import pytest

from cube.cluster.state_repair import Record
from cube.drivers.process.records import Claim, Exit, Run, Verdict
from cube.images.core.image_gc import ImageRecord
from cube.model.encoding.saved_state import SavedHeader
from cube.model.job import JobType
from cube.model.levels import LEVEL, SINCE
from cube.model.security.trust import NodeKeys
from cube.network.adapters.linux.network import Made
from cube.raft.directory import MemberFile
from cube.raft.offline import Order
from cube.raft.storage.snapshots import SnapshotHeader
from cube.trust.adapters.gossip_seal import ReplayState
from cube.trust.joining.record import NodeRecord
from tests.releases.schema import IN_LOG, Schema, Struct, changes, describe
from tests.releases.supported import RELEASES, Release, name_of


@pytest.mark.parametrize("release", [*RELEASES, None], ids=name_of)
def test_wire_schema_stays_compatible_with_every_earlier_release(release: Release | None) -> None:
    old = release.schema() if release else describe(LEVEL)
    version = name_of(release)
    now = describe(LEVEL)
    added, broken = changes(old, now)
    assert not broken, (
        f"nodes of {version} read these otherwise: keep them, and add others: {broken}"
    )
    needed = [name for name, is_optional in added.items() if not is_optional]
    assert not needed, f"nodes of {version} do not write these: give them a default: {needed}"
    # Older nodes ignore unknown fields in messages.
    ignorable = now.structs.keys() - describe(LEVEL, IN_LOG).structs.keys() | {"AuditNote"}
    unnamed = {
        name: old.level + 1
        for name in added
        if SINCE.get(name, 1) <= old.level and name.partition(".")[0] not in ignorable
    }
    assert not unnamed, (
        f"nodes of {version} do not know these: set LEVEL to {old.level + 1} in "
        f"cube/model/levels.py, and add to SINCE: {unnamed}"
    )


def test_schema_version_table_lists_only_existing_fields_and_no_future_versions() -> None:
    schema = describe(LEVEL)
    for name, level in SINCE.items():
        owner, _, part = name.partition(".")
        assert level <= LEVEL
        known = (
            schema.enums.get(owner, {}) if owner in schema.enums else schema.structs[owner].fields
        )
        assert not part or part in known, f"{name} is nowhere"


@pytest.mark.parametrize(
    "kind",
    [NodeRecord, NodeKeys, MemberFile, SnapshotHeader, SavedHeader, Order, ImageRecord, ReplayState, Record,
     Claim, Run, Exit, Verdict, Made],
    ids=lambda kind: kind.__name__,
)  # fmt: skip
def test_on_disk_formats_allow_unknown_fields_so_that_downgrades_work(
    kind: type[msgspec.Struct],
) -> None:
    assert not kind.__struct_config__.forbid_unknown_fields


class Inner(msgspec.Struct, frozen=True):
    x: int = 1
    y: int = 0


class Thing(msgspec.Struct, frozen=True, tag="thing"):
    name: str
    job: JobType = JobType.SERVICE
    inner: Inner = Inner(2)
    labels: dict[str, int | None] = {}


def test_schema_of_a_struct_includes_nested_structs_and_enums() -> None:
    schema = describe(3, (Thing,))
    assert schema.structs == {
        "Thing": Struct(
            "thing",
            False,
            {
                "name": "str",
                "job": 'JobType = "service"',
                "inner": "Inner = Inner(x=2)",
                "labels": "{str: int | none} = {}",
            },
        ),
        "Inner": Struct("", False, {"x": "int = 1", "y": "int = 0"}),
    }
    assert schema.enums == {"JobType": {one.name: one.value for one in JobType}}
    assert msgspec.json.decode(msgspec.json.encode(schema), type=Schema) == schema


def make_schema(fields: dict[str, str], enum: str = "RED", is_array: bool = False) -> Schema:
    return Schema(1, {"Thing": Struct("", is_array, fields)}, {"Color": {enum: "red"}})


@pytest.mark.parametrize(
    ("fields", "added", "broken"),
    [
        ({"a": "int", "b": "A | B = 1"}, {}, []),
        ({"b": "A | B = 1", "a": "int"}, {}, []),  # fields are matched by name
        ({"a": "int", "b": "A | B | C = 1"}, {}, []),
        ({"a": "int", "b": "A = 1"}, {}, ["Thing.b"]),
        ({"a": "int", "b": "A | B = 2"}, {}, ["Thing.b"]),
        ({"a": "int"}, {}, ["Thing.b"]),
        ({"a": "int", "b": "A | B = 1", "c": "int = 0"}, {"Thing.c": True}, []),
        ({"a": "int", "b": "A | B = 1", "c": "int"}, {"Thing.c": False}, []),
    ],
)
def test_field_changes_are_classified_as_added_or_incompatible(
    fields: dict[str, str], added: dict[str, bool], broken: list[str]
) -> None:
    old = make_schema({"a": "int", "b": "A | B = 1"})
    assert changes(old, make_schema(fields)) == (added, broken)


def test_schema_comparison_detects_reordered_fields_changed_enums_and_new_structs() -> None:
    old = make_schema({"a": "int", "b": "int = 0"}, is_array=True)
    reordered = make_schema({"b": "int = 0", "a": "int"}, is_array=True)
    assert changes(old, reordered) == ({}, ["Thing (the order of its fields)"])
    assert changes(old, make_schema({"a": "int", "b": "int = 0"})) == ({}, ["Thing"])
    assert changes(old, Schema(1, {**old.structs, "New": Struct("", False, {})}, old.enums)) == (
        {"New": True},
        [],
    )
    assert changes(old, make_schema(dict(old.structs["Thing"].fields), "BLUE", is_array=True)) == (
        {"Color.BLUE": True},
        ["Color.RED"],
    )
