"""Property tests that follow the contents of Docker volumes through rounds and failovers."""

from hypothesis import given, settings
from hypothesis import strategies as st

from cube.data.volumes.claims import all_volumes
from cube.model import commands as c
from cube.model.ids import NodeId
from cube.model.lifecycle import NodeStatus
from cube.model.storage.operations import ForgetVolumeCopy, engine_name
from cube.model.storage.standbys import RecordStandbyRound
from cube.model.storage.volumes import RelocateVolume
from cube.volumes.core.leftovers import leftovers
from tests.property.volume_steps import likely_operation, likely_standby
from tests.support.examples import examples
from tests.support.failovers import MANUAL, StandbyCluster, database
from tests.support.invariants import violations

NODES = st.sampled_from([NodeId(f"id-{name}") for name in "aabcd"])
NAMES = st.sampled_from([("data",), ("data", "logs"), ("logs",)])
DISTURBANCES = st.one_of(
    st.builds(c.SetNodeStatus, st.just(1), NODES, st.sampled_from(NodeStatus)),
    st.builds(c.RemoveNode, NODES),
    st.builds(RelocateVolume, st.sampled_from(["data", "logs"]), NODES, NODES | st.just("")),
    st.just(c.DeleteJob("db")),
)


@settings(max_examples=examples(150), deadline=None)
@given(st.data())
def test_cleanup_never_deletes_data_that_is_needed(data: st.DataObject) -> None:
    cluster = StandbyCluster(database(failover=MANUAL), target="")
    filled: set[tuple[NodeId, str]] = set()  # the Docker volumes that rounds have filled
    for _ in range(25):
        before, body = cluster.state, None
        match data.draw(st.sampled_from(["standby"] * 5 + ["operation"] * 2 + ["job", "other"])):
            case "standby":
                body = likely_standby(data.draw, before)
            case "operation":
                body = likely_operation(data.draw, before)
            case "job":
                cluster.submit(database(*data.draw(NAMES), failover=MANUAL))
                cluster.settle()
            case _:
                body = data.draw(DISTURBANCES)
        if isinstance(body, RecordStandbyRound) and body.copy is not None:
            (names,) = (one.names for one in before.storage.standbys if one.id == body.id)
            filled |= {(body.copy.node_id, engine_name(name, body.copy.copy_id)) for name in names}
        cluster.do(body or c.Noop())
        for node_id in sorted(cluster.state.nodes):
            for leftover in leftovers(cluster.state, node_id, cluster.now_ms):
                filled.discard((node_id, leftover.engine_name))
                cluster.do(ForgetVolumeCopy(node_id, leftover.engine_name))
        state = cluster.state
        assert violations(state) == []
        # A good copy must survive this step if its home was away, and so must the present ones.
        away = [
            one
            for one in before.storage.standbys
            if one.source not in before.nodes or before.nodes[one.source].status != "ready"
            if not isinstance(body, RecordStandbyRound)
        ]
        for copy in filter(None, (one.copy for one in (*away, *state.storage.standbys))):
            wanted = {(copy.node_id, engine_name(name, copy.copy_id)) for name in copy.names}
            assert wanted <= filled or copy.node_id not in state.nodes
        for volume in all_volumes(state):
            current = state.storage.data_of(volume.node_id, volume.name)
            if current.engine_name.endswith("-a"):
                assert any(name == current.engine_name for _, name in filled)
