"""Tests of what the volume commands make of a repository with base backups and WAL."""

import contextlib
import json
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Any
from unittest.mock import Mock

import pytest

from cube.model import commands as c
from cube.model.storage.operations import (
    AdvanceVolumeOperation,
    BackupRecord,
    FailureCode,
    OperationStep,
    VolumeFailure,
    VolumeSettings,
)
from cube.model.storage.streams import RecordArchive
from cube.postgres.core.archive import Base, Piece, owner_tag
from cube.postgres.wal_archives import list_backups
from cube.volumes.core.restic_listing import ListedSnapshot
from tests.fakes.local_volumes import FakeLocalVolumes
from tests.fakes.served import Served, served
from tests.support.command_line import cube
from tests.support.volume_operations import data_on, start
from tests.support.volumes.streams import Streaming
from tests.support.volumes.wal_archive import base, piece

# A number stands for a backup that was made in that second while the server was down.
Stored = Sequence[Base | Piece | int]
FIRST: Stored = [base("aaaaaaaa", 1.5, 10), piece("p", 1, 2.5, 20)]
GAP: Stored = [*FIRST, piece("q", 9, 9.5, 30)]


def listed(stored: Base | Piece | int, series: str) -> ListedSnapshot:
    volume = f"volume:data@{series}"
    if isinstance(stored, int):
        return ListedSnapshot("frozen", f"1970-01-01T00:00:{stored:02}Z", (volume,))
    tags = [owner_tag("data", series, ""), stored.tag] + [volume] * isinstance(stored, Base)
    at = f"1970-01-01T00:00:{stored.at_ms // 1000 - 5:02}Z"
    return ListedSnapshot(stored.snapshot, at, tuple(tags))


@contextlib.asynccontextmanager
async def serving(own: Stored) -> AsyncIterator[Served]:
    cluster = Streaming()
    cluster.do(c.ChangeSettings(volumes=VolumeSettings(repository="/backups")))

    async def open_and_list(add: Callable[[ListedSnapshot], None], *_: object) -> None:
        for stored in own:
            add(listed(stored, data_on(cluster, "a").series))
        for stored in base("other", 1.5, 55), piece("other's", 1, 30, 59):
            add(listed(stored, "another"))

    restic = Mock(open_and_list=open_and_list)
    async with served(cluster, "a") as api:
        api.shared.volumes = FakeLocalVolumes(backups=await list_backups(restic, "data", ""))
        yield api


@pytest.mark.parametrize(
    ("stored", "query", "result", "warning"),
    [
        pytest.param(FIRST, "", "19.999Z", "any mistake", id="all WAL"),
        pytest.param(FIRST, "as_name=new", "19.999Z", "", id="new name"),
        pytest.param(FIRST, "snapshot=aaaaaaaa", "aaaaaaaa", "", id="id"),
        pytest.param(FIRST[:1], "", "aaaaaaaa", "", id="no WAL"),
        pytest.param(GAP, "", "19.999Z", "has a gap", id="gap"),
        pytest.param([*GAP, base("B", 9.6, 40)], "", "B", "", id="backup after the last WAL"),
        pytest.param([*FIRST, piece("q", 2, 3, 30, 2)], "", "29.999Z", "mistake", id="failover"),
        pytest.param([*FIRST, 15], "", "19.999Z", "mistake", id="WAL past a frozen backup"),
        pytest.param([*FIRST, 25], "", "frozen", "", id="frozen backup past the WAL"),
        pytest.param(
            [*FIRST, base("B", 2, 30, "b.7"), piece("q", 2, 3, 40, 2, "b.7"), piece("r", 2, 3, 50)],
            "as_name=new",
            "39.999Z",
            "",
            id="server that a restore replaced",
        ),
    ],
)
async def test_restore_goes_as_far_as_it_can_unless_given_an_id(
    stored: Stored, query: str, result: str, warning: str
) -> None:
    async with serving(stored) as api:
        plan: Any = await api.get(f"/v1/volumes/data/restore?{query}")
    assert (plan["until"] or plan["backup"]["snapshot"]).endswith(result)
    assert [warning in text for text in plan["warnings"]] == [True] * bool(warning)


async def test_history_joins_the_times_of_backups_unless_a_gap_separates_them() -> None:
    later = base("B", 9.6, 35), base("C", 10.5, 40), piece("r", 9, 11, 50)
    async with serving([*GAP, *later]) as api:
        history = json.loads((await cube(api, "volume history data -o json")).out)
    seconds = [(one["first"][17:19], one["last"][17:19]) for one in history["restorable"]]
    assert seconds == [("10", "19"), ("35", "49")]


async def test_listing_counts_on_the_wal_only_while_it_is_being_uploaded() -> None:
    cluster = Streaming()
    cluster.do(c.ChangeSettings(volumes=VolumeSettings(repository="/backups")))
    start(cluster, "backup", "a", "a")
    record = BackupRecord(snapshot="abc", at_ms=5)
    cluster.do(AdvanceVolumeOperation("first1", OperationStep.DONE, backup=record))
    async with served(cluster, "a") as api:
        for failure in None, VolumeFailure(FailureCode.WAL_GAP):
            cluster.do(RecordArchive(node_id=cluster.node("a"), name="data", failure=failure))
            listing: Any = await api.get("/v1/volumes")
            assert listing["items"][0]["wal_archived"] is (failure is None)
