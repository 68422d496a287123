"""Tests for downloading a snapshot of the state with POST /v1/raft/snapshot."""

from cube.api.handlers.cluster.raft_snapshot import SAVES_MAX
from cube.model.encoding.saved_state import (
    PREFIX_BYTES,
    SavedHeader,
    StreamDigest,
    check,
    decode_head,
    head_bytes,
)
from cube.model.errors import Unavailable
from cube.statemachine import snapshot
from tests.fakes.served import Served, served
from tests.support.builders import START_MS, World, job_spec


async def saved(api: Served) -> tuple[SavedHeader, bytes]:
    async with api.client.post("/v1/raft/snapshot") as response:
        data = await response.read()
    assert response.status == 200, data
    assert response.content_length == len(data)
    assert response.headers["X-Cube-Index"] == str(api.world.state.index)
    length = head_bytes(data[:PREFIX_BYTES])
    return decode_head(data[:length]), data[length:]


async def test_snapshot_download_contains_the_full_state_and_its_digest() -> None:
    world = World()
    world.running(job_spec("shop", web={"count": 40}))
    async with served(world) as api:
        header, data = await saved(api)
        found = StreamDigest()
        found.add(data)
        check(header, found)
        state = api.world.state
        assert snapshot.load(data) == state
        assert header.digest == snapshot.digest(state)
        assert (header.cluster_id, header.index, header.term) == ("cluster-1", state.index, 1)
        assert (header.jobs, header.nodes, header.tasks) == (1, 2, 40)
        assert header.saved_at_ms >= START_MS
        # the Raft read barrier ensures that the snapshot includes all earlier commits
        assert api.cluster.barriers == 1
        assert api.shared.saves == 0


async def test_snapshot_download_fails_without_a_leader() -> None:
    async with served() as api:
        api.cluster.injected_error = Unavailable("no leader")
        await api.problem("POST", "/v1/raft/snapshot", 503)
        assert api.shared.saves == 0


async def test_concurrent_snapshot_downloads_are_limited() -> None:
    async with served() as api:
        api.shared.saves = SAVES_MAX
        problem = await api.problem("POST", "/v1/raft/snapshot", 503)
        assert problem["code"] == "overloaded"
        assert api.shared.saves == SAVES_MAX
        api.shared.saves = 0
        await api.problem("POST", "/v1/raft/snapshot", 422, data=b"x")
        assert api.shared.saves == 0
