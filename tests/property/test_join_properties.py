"""Property tests that bootstrap_expect creates exactly one cluster for any order of events.

A cluster must form as soon as all nodes can communicate. The tests may also wipe the disks of all
nodes but one. In that case the nodes may report that they cannot form a cluster, but they must
never form two clusters.
"""

import hypothesis.strategies as st
from hypothesis import event, given, settings

from cube.model.ids import NodeId
from cube.ports.cluster import BootstrapView, JoinGrant, JoinRequest
from cube.trust.joining.bootstrap import Create, JoinThrough, Vouch, bootstrap_step
from cube.trust.joining.join import Joiner
from cube.trust.joining.record import NodeRecord, Records
from tests.fakes.disk import FakeDisk
from tests.fakes.remote import FakeRemote
from tests.support.examples import examples

Step = tuple[str, int, int]  # (action, node, other node)


class Node:
    """A bootstrapping node with a persistent disk.

    A crash erases everything the node knows about the other nodes. The node queries its peers one
    at a time, so it may act on stale information.
    """

    def __init__(self, number: int, order: list[int], expect: int) -> None:
        self.number = number
        self.expect = expect
        self.disk = FakeDisk()
        self.id = NodeId(f"node-{order[number]}")
        self.is_up = True
        self.start()

    def wipe(self, id_: str) -> None:
        """Simulate the loss of the node's disk, which gives the node a new identity."""
        self.disk = FakeDisk()
        self.id = NodeId(id_)
        self.start()

    def start(self) -> None:
        self.records = Records(
            self.disk, NodeRecord(node_id=self.id, raft_address=str(self.number))
        )
        request = JoinRequest(
            node_id=self.id,
            name="",
            raft_address=str(self.number),
            gossip_address="",
            http_address=str(self.number),
            version="0",
        )
        self.joiner = Joiner(
            records=self.records, remote=FakeRemote(), request=request, on_obstacle=lambda _: None
        )
        self.read: dict[int, BootstrapView | None] = {}

    @property
    def cluster_id(self) -> str | None:
        return self.records.now.cluster_id


class World:
    """A set of nodes that exchange bootstrap information before any cluster state exists."""

    def __init__(self, order: list[int]) -> None:
        self.nodes = [Node(number, order, len(order)) for number in range(len(order))]
        self.made: list[str] = []
        self.cut: set[tuple[int, int]] = set()
        self.wiped = 0

    def do(self, what: str, number: int, other: int) -> None:
        node, peer = self.nodes[number], self.nodes[other]
        match what:
            case "crash":
                node.is_up = False
            case "start":
                if not node.is_up:
                    node.is_up = True
                    node.start()
            case "wipe" if number != 0:  # node 0 never loses its disk
                self.wiped += 1
                # the new id sorts either before or after all other node ids
                node.wipe(f"{'az'[other % 2]}-{self.wiped}")
            case "cut":
                self.cut.add((number, other))
            case "heal":
                self.cut.discard((number, other))
            case "read" if node.is_up:
                is_reachable = peer.is_up and (number == other or (number, other) not in self.cut)
                node.read[other] = peer.joiner.bootstrap_view(node.expect) if is_reachable else None
            case "act" if node.is_up and len(node.read) == len(self.nodes):
                self._act(node)

    def _act(self, node: Node) -> None:
        if node.cluster_id is not None:
            return
        views = [(str(number), view) for number, view in sorted(node.read.items())]
        node.read = {}
        match bootstrap_step(node.id, node.expect, node.records.now.vouches_for, views):
            case Vouch(node_id=id_):
                node.records.update(vouches_for=id_)
            case Create():
                cluster_id = f"cluster-{len(self.made)}"
                self.made.append(cluster_id)
                node.joiner.create(cluster_id, "x")
            case JoinThrough(address=address):
                granted = self.nodes[int(address)].cluster_id
                assert granted is not None
                grant = JoinGrant(cluster_id=granted, cluster_name="x", voters=(), gossip_seeds=())
                node.records.update(cluster_id=grant.cluster_id)
            case _:
                pass


@st.composite
def stories(draw: st.DrawFn) -> tuple[list[int], list[Step]]:
    count = draw(st.integers(1, 4))
    order = draw(st.permutations(range(count)))
    number = st.integers(0, count - 1)
    single_step = st.tuples(
        st.sampled_from(
            ["read"] * 6 + ["act"] * 3 + ["crash", "start", "start", "cut", "heal", "wipe", "wipe"]
        ),
        number,
        number,
    )
    # Favor sequences in which a node queries all of its peers and then acts, and rounds in which
    # every node does the same. With purely random actions, no node would ever gather enough
    # information to act.
    read_then_act = number.map(lambda n: [*(("read", n, o) for o in range(count)), ("act", n, n)])
    rounds = st.permutations(range(count)).map(
        lambda order: [
            step for n in order for step in [*(("read", n, o) for o in range(count)), ("act", n, n)]
        ]
    )
    parts = draw(
        st.lists(st.one_of(single_step.map(lambda s: [s]), read_then_act, rounds), max_size=40)
    )
    return list(order), [step for part in parts for step in part]


@settings(max_examples=examples(400), deadline=None)
@given(stories())
def test_bootstrap_never_creates_two_clusters_and_eventually_creates_one(
    story: tuple[list[int], list[Step]],
) -> None:
    order, steps = story
    world = World(order)
    for step in steps:
        world.do(*step)
        assert len(world.made) <= 1
        assert {node.cluster_id for node in world.nodes} <= {None, *world.made}
    event(f"made before all could talk: {len(world.made)}")
    world.cut.clear()
    count = len(world.nodes)
    for number in range(count):
        world.do("start", number, number)
    for _ in range(3 * count):
        for number in range(count):
            for other in range(count):
                world.do("read", number, other)
            world.do("act", number, number)
    assert len(world.made) <= 1
    if not world.wiped:
        assert len(world.made) == 1
        assert {node.cluster_id for node in world.nodes} == set(world.made)
