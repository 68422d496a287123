"""Virtual-time tests for the loop that makes a database's commits wait for its standby."""

import asyncio
import contextlib
from collections.abc import Iterator
from unittest.mock import AsyncMock

import pytest

from cube.model.errors import Unavailable, VolumeFailed
from cube.model.lifecycle import NodeStatus
from cube.model.storage.operations import (
    AdvanceVolumeOperation,
    FailureCode,
    OperationStep,
    VolumeFailure,
)
from cube.model.storage.streams import RecordStream, StreamStep
from cube.postgres.core.commits import Replication, standby_name
from cube.postgres.primary_loop import PrimaryLoop
from cube.scheduler.failovers import failover_outlook
from tests.fakes.cluster import FakeCluster
from tests.support.postgres import health, server
from tests.support.volume_operations import node_context
from tests.support.volumes.move_loops import virtual
from tests.support.volumes.streams import Streaming


async def watch_for_a_while(
    cluster: Streaming, primary: AsyncMock, *, has_fault: bool = False
) -> None:
    primary.inspect.return_value = server(data_directory="/data")
    loop = PrimaryLoop(
        node=node_context(cluster.node("a"), cluster, FakeCluster(cluster, "a").propose),
        hold=lambda _: contextlib.nullcontext(),
        examine=AsyncMock(),
        primary=lambda *_: primary,
        password=str,
        health=health(has_fault=has_fault),
    )
    running = asyncio.create_task(loop.run())
    await asyncio.sleep(5)
    running.cancel()


@virtual
async def test_commits_stop_waiting_for_a_dead_standby_although_the_preparation_fails() -> None:
    cluster, primary = Streaming(), AsyncMock()
    primary.prepare.side_effect = VolumeFailed(FailureCode.REPLICATION, "permission denied")
    primary.replication.return_value = Replication(standby_name(cluster.standby.id), position=1)
    await watch_for_a_while(cluster, primary)
    assert not cluster.standby.in_sync
    primary.wait_for.assert_awaited_with("")


@pytest.mark.parametrize("code", [FailureCode.NOT_POSTGRES, FailureCode.ENGINE])
@virtual
async def test_commits_stop_waiting_if_the_login_fails_but_not_if_the_engine_does(
    code: FailureCode,
) -> None:
    cluster, primary = Streaming(), AsyncMock()
    primary.open.side_effect = VolumeFailed(code)
    await watch_for_a_while(cluster, primary)
    is_released = code is FailureCode.NOT_POSTGRES
    assert (cluster.standby.in_sync, primary.stop_waiting.await_count) == (
        not is_released,
        is_released,
    )


@pytest.mark.parametrize("code", [FailureCode.ENGINE, FailureCode.NOT_POSTGRES])
@virtual
async def test_copy_is_current_until_its_release_if_only_the_engine_was_away(
    code: FailureCode,
) -> None:
    cluster, primary = Streaming(), AsyncMock()
    cluster.now_ms += 3_600_000
    refused_ms = cluster.now_ms
    cluster.do(
        RecordStream(id=cluster.standby.id, step=StreamStep.REFUSED, failure=VolumeFailure(code))
    )
    waiting = Replication(standby_name(cluster.standby.id), 1, 1, 1)
    primary.replication.return_value = waiting
    await watch_for_a_while(cluster, primary)
    assert (cluster.stream.since_ms >= refused_ms) is (code is FailureCode.ENGINE)


@virtual
async def test_cancelled_failover_does_not_rule_out_those_after_the_homes_return() -> None:
    cluster, primary = Streaming(), AsyncMock()
    task = cluster.live("db")[0]
    cluster.begin_failover()
    cancelled = VolumeFailure(FailureCode.CANCELLED)
    cluster.do(AdvanceVolumeOperation("first1", OperationStep.FAILED, cancelled))
    cluster.down("a", NodeStatus.READY)
    cluster.report(task, "running")
    primary.replication.return_value = Replication(standby_name(cluster.standby.id), 1, 1, 1)
    await watch_for_a_while(cluster, primary)
    cluster.down("a")
    assert failover_outlook(cluster.state, cluster.volume_set(), cluster.now_ms).blocker is None


@pytest.mark.parametrize("reaches_standby", [True, False])
@virtual
async def test_database_without_a_leader_is_stopped_only_if_it_has_lost_its_standby_too(
    reaches_standby: bool,
) -> None:
    cluster, primary, held = Streaming(), AsyncMock(), []
    flushed = 1 if reaches_standby else None
    primary.inspect.return_value = server(data_directory="/data")
    primary.replication.return_value = Replication(standby_name(cluster.standby.id), 1, flushed, 1)
    propose = AsyncMock(side_effect=Unavailable("no leader"))

    @contextlib.contextmanager
    def hold(name: str) -> Iterator[None]:
        held.append(name)
        yield
        held.remove(name)

    loop = PrimaryLoop(
        node=node_context(cluster.node("a"), cluster, propose),
        hold=hold,
        examine=AsyncMock(),
        primary=lambda *_: primary,
        password=str,
        health=health(),
    )
    running = asyncio.create_task(loop.run())
    await asyncio.sleep(30)
    assert held == []
    await asyncio.sleep(600)
    assert held == ([] if reaches_standby else ["data"])
    primary.wait_for.assert_not_awaited()
    propose.side_effect = FakeCluster(cluster, "a").propose
    await asyncio.sleep(2)
    assert held == []
    running.cancel()


@pytest.mark.parametrize("login_error", [None, VolumeFailed(FailureCode.NOT_POSTGRES)])
@virtual
async def test_standby_stays_in_sync_if_the_server_is_at_fault(
    login_error: VolumeFailed | None,
) -> None:
    cluster = Streaming()
    primary = AsyncMock()
    primary.open.side_effect = login_error
    primary.replication.return_value = Replication(standby_name(cluster.standby.id), position=1)
    await watch_for_a_while(cluster, primary, has_fault=True)
    assert cluster.standby.in_sync
    assert cluster.stream.refusal is None


@virtual
async def test_dropped_slot_is_restored_before_the_standby_would_be_given_up() -> None:
    cluster = Streaming()
    primary = AsyncMock()

    def replication(name: str) -> Replication:
        has_slot = primary.replication.await_count < 2 or primary.restore_slot.called
        return Replication(name, 1, 1 if has_slot else None, 1)

    primary.replication.side_effect = replication
    await watch_for_a_while(cluster, primary)
    assert primary.restore_slot.called and cluster.standby.in_sync
