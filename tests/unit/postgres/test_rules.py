"""Tests for the decisions on suitable servers, on stopping one, and on reusing old copies."""

from collections.abc import Callable
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from cube.data.explain.failures import describe_failure
from cube.model.errors import VolumeFailed
from cube.model.storage.operations import FailureCode, VolumeFailure
from cube.model.storage.requests import OperationKind
from cube.postgres import databases
from cube.postgres.core.commits import Gate, Replication, Step, standby_name
from cube.postgres.core.reuse import OldCopy, Refill, Source, refill_of, wal_offset
from cube.postgres.core.servers import Server, refusal
from tests.support.postgres import server
from tests.support.volumes.streams import Streaming

DATA = "/var/lib/postgresql/data"
NAMES = "synchronous_standby_names"


@pytest.mark.parametrize(
    ("settings", "mounted_at"),
    [
        ({}, DATA),
        ({}, f"{DATA}/"),
        ({"data_directory": f"{DATA}/pgdata/"}, DATA),
        ({"data_directory": "/var/lib/postgresql/18/docker"}, "/var/lib/postgresql"),
        ({"server_version_num": "130000"}, DATA),
        ({"wal_level": "logical"}, DATA),
        ({NAMES: "cube_standby_3f9a"}, DATA),
        ({"max_wal_senders": "4", "max_replication_slots": "3"}, DATA),
    ],
)
def test_usual_servers_are_accepted(settings: dict[str, str], mounted_at: str) -> None:
    assert refusal(server(**settings), mounted_at) is None


@pytest.mark.parametrize(
    "setting",
    [
        "fsync=off",
        "wal_level=minimal",
        "synchronous_commit=off",
        "synchronous_commit=local",
        "synchronous_commit=remote_write",
        f"{NAMES}=*",
        f"{NAMES}=FIRST 1 (cube_standby_3f9a, own)",
        "max_wal_senders=3",
        "max_replication_slots=2",
    ],
)
def test_unsafe_setting_is_named(setting: str) -> None:
    name, _, value = setting.partition("=")
    found = refusal(server(**{name: value}), DATA)
    assert found == VolumeFailure(FailureCode.UNSAFE_SETTING, setting)


@pytest.mark.parametrize(
    ("settings", "facts", "code", "detail"),
    [
        ({"server_version_num": "120022"}, {}, "postgres_too_old", "12"),
        ({"server_version_num": "90624"}, {}, "postgres_too_old", "9"),
        ({"data_directory": f"{DATA}2"}, {}, "data_outside", f"{DATA}2"),
        ({"data_directory": "/var/lib/postgresql"}, {}, "data_outside", "/var/lib/postgresql"),
        ({}, {"stray": f"{DATA}/pg_wal"}, "data_outside", f"{DATA}/pg_wal"),
        ({}, {"is_standby": True}, "unsafe_setting", "standby.signal"),
        ({}, {"fixed": (NAMES,)}, "unsafe_setting", f"{NAMES}="),
        ({}, {"can_write_hba": False}, "unsafe_setting", f"hba_file={DATA}/pg_hba.conf"),
    ],
)
def test_unsupported_server_is_refused(
    settings: dict[str, str], facts: dict[str, Any], code: str, detail: str
) -> None:
    found = refusal(replace(server(**settings), **facts), DATA)
    assert found == VolumeFailure(FailureCode(code), detail)


def old_copy(timeline: int, checkpoint: str, segment: int, *, is_shut_down: bool) -> OldCopy:
    wal_file = f"{timeline:08X}{segment:016X}"
    return OldCopy("7", is_shut_down, timeline, wal_offset(checkpoint), wal_file)


@pytest.mark.parametrize(
    ("copy", "expected"),
    [
        pytest.param(None, Refill.SEED, id="empty"),
        pytest.param(old_copy(2, "0/9000028", 9, is_shut_down=True), Refill.FOLLOW, id="swapped"),
        pytest.param(old_copy(3, "0/A000028", 10, is_shut_down=True), Refill.FOLLOW, id="moved"),
        pytest.param(old_copy(1, "0/4000028", 4, is_shut_down=True), Refill.SEED, id="WAL is gone"),
        pytest.param(old_copy(2, "0/8000028", 8, is_shut_down=False), Refill.REWIND, id="crashed"),
        pytest.param(old_copy(2, "0/90000A0", 9, is_shut_down=True), Refill.REWIND, id="at fork"),
        pytest.param(old_copy(2, "1/28", 256, is_shut_down=True), Refill.REWIND, id="past fork"),
        pytest.param(old_copy(4, "0/A000028", 10, is_shut_down=True), Refill.REWIND, id="promoted"),
        pytest.param(old_copy(3, "0/A000028", 10, is_shut_down=False), Refill.SEED, id="killed"),
        pytest.param(
            old_copy(2, "0/9000028", 9, is_shut_down=True)._replace(system_id="8"),
            Refill.SEED,
            id="other database",
        ),
        pytest.param(
            old_copy(4, "0/A000028", 10, is_shut_down=True)._replace(logs_hints=False),
            Refill.SEED,
            id="unlogged hints since an unknown fork",
        ),
    ],
)
def test_old_copy_is_reused_only_as_far_as_it_shares_the_history(
    copy: OldCopy | None, expected: Refill
) -> None:
    source = Source("7", 3, {1: 0x40000A0, 2: 0x90000A0}, "0000000000000008", 1 << 30)
    assert refill_of(copy, source) is expected


MB = 1_000_000


@pytest.mark.parametrize(
    ("written", "flushed_at", "is_node_ready", "released_s"),
    [
        pytest.param(16 * MB, lambda s: s * MB // 2, True, None, id="segment on a slow link"),
        pytest.param(1000 * MB, lambda s: s * 10 * MB, True, None, id="huge transaction"),
        pytest.param(100 * MB, lambda s: s // 8 * 16 * MB, True, None, id="slow flushes"),
        pytest.param(1_000, lambda _: 0, True, 3, id="silent"),
        pytest.param(100 * MB, lambda _: None, True, 3, id="disconnected"),
        pytest.param(900 * MB, lambda s: min(s, 20) * 40 * MB, False, 23, id="dies midway"),
        pytest.param(900 * MB, lambda s: min(s, 20) * 40 * MB, True, 30, id="hangs midway"),
        pytest.param(MB, lambda s: s * 10_000, True, 4, id="trickles"),
        pytest.param(16 * MB, lambda s: s * 10_000, True, 11, id="trickles in a bulk load"),
        pytest.param(3000 * MB, lambda s: s * MB, True, 11, id="would take 50 minutes"),
    ],
)
def test_commits_wait_for_a_standby_as_long_as_it_keeps_a_useful_pace(
    written: int,
    flushed_at: Callable[[int], int | None],
    is_node_ready: bool,
    released_s: int | None,
) -> None:
    standby = Streaming().standby
    gate = Gate()

    def is_released(now_s: int) -> bool:
        seen = Replication(standby_name(standby.id), written, flushed_at(now_s))
        step = gate.next_step(
            seen, standby, now_s * 1000, may_join=True, is_node_ready=is_node_ready
        )
        return step is Step.PROPOSE_RELEASE

    assert next(filter(is_released, range(300)), None) == released_s


def test_frozen_agent_looks_again_before_it_stops_the_database() -> None:
    standby, gate = Streaming().standby, Gate()
    alone = Replication(standby_name(standby.id), position=1)
    steps = [
        gate.next_step(seen, standby, now_s * 1000, may_join=True)
        for now_s, seen in ((0, alone), (4, alone), (60, alone), (61, alone._replace(flushed=1)))
    ]
    assert steps == [Step.WAIT, Step.PROPOSE_RELEASE, Step.PROPOSE_RELEASE, Step.WAIT]


@pytest.mark.parametrize(
    ("found", "expected"),
    [
        (server(), "connected"),
        (replace(server(), unsafe_default="synchronous_commit=off for role app"), "connected"),
        (replace(server(), is_standby=True), "not running"),
        (server(fsync="off"), "fsync=off"),
        (replace(server(), stray="/data/uploads"), "/data/uploads"),
    ],
)
async def test_backups_learn_why_a_running_server_is_unsuitable(
    found: Server, expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(databases, "database_task", Mock())
    monkeypatch.setattr(databases, "mount_point", Mock(return_value=DATA))
    node = Mock(_primary=Mock(return_value=AsyncMock(inspect=AsyncMock(return_value=found))))
    try:
        async with databases.NodeDatabases.connect(node, "data") as connection:
            seen = "not running" if connection is None else "connected"
    except VolumeFailed as error:
        seen = error.failure.detail
    assert seen == expected


@pytest.mark.parametrize(
    ("detail", "ending"), [("", "that time"), ("1800000000000", "earlier one is 2027-01-15")]
)
def test_time_outside_the_archive_names_the_nearest_earlier_one(detail: str, ending: str) -> None:
    failure = VolumeFailure(FailureCode.NOT_ARCHIVED, detail)
    assert ending in describe_failure(failure, OperationKind.RESTORE, "data", "n2").why
