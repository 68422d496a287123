"""Virtual-time tests for the loop that makes a database's commits wait for its standby."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock

from cube.model.errors import VolumeFailed
from cube.model.storage.operations import FailureCode
from cube.postgres.core.commits import Replication, standby_name
from cube.postgres.home_loop import HomeLoop
from tests.fakes.cluster import FakeCluster
from tests.support.postgres import server
from tests.support.virtual_time import VirtualClock
from tests.unit.postgres.test_streams import Streaming
from tests.unit.volumes.test_move_loops import virtual


@virtual
async def test_commits_stop_waiting_for_a_dead_standby_although_the_preparation_fails() -> None:
    cluster, primary = Streaming(), AsyncMock()
    primary.inspect.return_value = server(data_directory="/data")
    primary.prepare.side_effect = VolumeFailed(FailureCode.REPLICATION, "permission denied")
    primary.replication.return_value = Replication(standby_name(cluster.standby.id), position=1)
    loop = HomeLoop(
        node_id=cluster.node("a"),
        states=cluster,
        clock=VirtualClock(),
        propose=FakeCluster(cluster, "a").propose,
        primary=lambda *_: primary,
        password=str,
    )
    running = asyncio.create_task(loop.run())
    await asyncio.sleep(5)
    running.cancel()
    assert not cluster.standby.in_sync
    primary.wait_for.assert_awaited_with("")
