"""Tests for bootstrapping and joining a cluster. A second cluster must never be created."""

import asyncio
from collections.abc import Callable

import msgspec
import pytest

from cube.model.errors import BadPacket, OutcomeUnknown, TooOld, Unavailable
from cube.model.ids import NodeId
from cube.model.levels import LEVEL
from cube.ports.cluster import BootstrapView, JoinGrant, JoinRequest
from cube.ports.remote import Redirected
from cube.trust.joining.bootstrap import Create, JoinThrough, Vouch, Wait, bootstrap_step
from cube.trust.joining.join import RETRY_MAX_S, Joiner
from cube.trust.joining.record import RECORD, NodeRecord, Records
from tests.fakes.disk import FakeDisk
from tests.fakes.remote import FakeRemote
from tests.support.virtual_time import run_virtual

A, B, C = NodeId("a"), NodeId("b"), NodeId("c")
GRANT = JoinGrant(
    cluster_id="x", cluster_name="X", voters=("l:1",), gossip_seeds=("l:2",), level=LEVEL
)


def view(
    node_id: NodeId, vouches: NodeId | None = None, expect: int = 3, cluster: str | None = None
) -> BootstrapView:
    return BootstrapView(node_id=node_id, cluster_id=cluster, expect=expect, vouches_for=vouches)


Views = list[tuple[str, BootstrapView | None]]


def host_views(*views: BootstrapView | None) -> Views:
    return [(f"h{number}", view) for number, view in enumerate(views)]


@pytest.mark.parametrize(
    ("vouches_for", "views", "step"),
    [
        (None, host_views(view(A), view(B), view(C)), Vouch(A)),
        (None, host_views(view(C), view(B), view(A)), Vouch(A)),
        (None, host_views(view(A, A), view(B, A), view(C)), Vouch(A)),
        (A, host_views(view(A, A), view(B, A), view(C, A)), Create()),
        (A, host_views(view(A, A), view(B, A), view(C, A, cluster="x")), JoinThrough("h2")),
        (None, host_views(None, view(B, cluster="x"), None), JoinThrough("h1")),
    ],
)
def test_next_bootstrap_step_of_a_node_depends_on_what_its_peers_report(
    vouches_for: NodeId | None, views: Views, step: object
) -> None:
    assert bootstrap_step(A, 3, vouches_for, views) == step


@pytest.mark.parametrize(
    ("vouches_for", "views", "word"),
    [
        (None, host_views(view(A), None, view(C)), "h1"),
        (A, host_views(view(A, A), view(B, A), None), "h2"),
        (None, host_views(view(A), view(B), view(B)), "2 nodes"),
        (None, host_views(view(A), view(B)), "2 nodes"),
        (None, host_views(view(B), view(C), view(NodeId("d"))), "does not contain this node"),
        (None, host_views(view(A), view(B, expect=5), view(C)), "is different on b"),
        (A, host_views(view(A, A), view(B), view(C, A)), "every node"),
        (A, host_views(view(A, A), view(B, C), view(C, A)), "every node"),
        (NodeId("gone"), host_views(view(A, NodeId("gone")), view(B), view(C)), "gone"),
    ],
)
def test_waiting_node_explains_what_it_is_waiting_for_during_bootstrap(
    vouches_for: NodeId | None, views: Views, word: str
) -> None:
    step = bootstrap_step(A, 3, vouches_for, views)
    assert isinstance(step, Wait)
    assert word in step.why


def test_only_the_node_chosen_as_founder_creates_the_cluster() -> None:
    views = host_views(view(A, A), view(B, A), view(C, A))
    assert isinstance(bootstrap_step(B, 3, A, views), Wait)


def test_node_never_changes_its_choice_of_cluster_founder() -> None:
    """The node with the lowest id was unreachable when this node chose a founder. The choice
    remains in effect anyway.
    """
    views = host_views(view(A), view(B, B), view(C, B))
    assert isinstance(bootstrap_step(C, 3, B, views), Wait)
    # The nodes can no longer agree unanimously on a founder.
    assert bootstrap_step(A, 3, None, views) == Vouch(A)


# The node record on disk


def test_node_id_stored_on_disk_is_kept_after_a_restart() -> None:
    disk = FakeDisk()
    first = Records(disk, NodeRecord(node_id=A, raft_address="a:1"))
    first.update(vouches_for=B)
    again = Records(disk, NodeRecord(node_id=C, raft_address="c:1"))
    assert again.now == first.now
    assert (again.now.node_id, again.now.vouches_for) == (A, B)


def test_node_record_is_unchanged_when_the_disk_write_fails() -> None:
    disk = FakeDisk()
    records = Records(disk, NodeRecord(node_id=A, raft_address="a:1"))
    disk.is_broken = True
    with pytest.raises(Unavailable):
        records.update(vouches_for=B)
    assert records.now.vouches_for is None


@pytest.mark.parametrize(
    "data", [b"", b"{}", b"garbage", b'{"node_id": 1, "raft_address": ""}', b'{"node_id": "\xff"}']
)
def test_damaged_node_record_raises_instead_of_creating_a_new_node(data: bytes) -> None:
    disk = FakeDisk()
    disk.files[RECORD] = data
    with pytest.raises(BadPacket, match=RECORD):
        Records(disk, NodeRecord(node_id=A, raft_address="a:1"))
    assert disk.files[RECORD] == data


# Joining


class Newcomer:
    def __init__(self) -> None:
        self.remote = FakeRemote()
        self.disk = FakeDisk()
        self.records = Records(self.disk, NodeRecord(node_id=B, raft_address="b:1"))
        self.obstacles: list[str] = []
        request = JoinRequest(
            node_id=B,
            name="b",
            raft_address="b:1",
            gossip_address="b:2",
            http_address="b:0",
            version="0",
        )
        self.joiner = Joiner(
            records=self.records,
            remote=self.remote,
            request=request,
            on_obstacle=self.obstacles.append,
        )


def redirecting(to: str) -> Callable[[JoinRequest], JoinGrant]:
    def answer(_request: JoinRequest) -> JoinGrant:
        raise Redirected(to)

    return answer


def failing(error: Exception, times: int = 1_000_000) -> Callable[[JoinRequest], JoinGrant]:
    left = [times]

    def answer(_request: JoinRequest) -> JoinGrant:
        left[0] -= 1
        if left[0] < 0:
            return GRANT
        raise error

    return answer


@pytest.mark.parametrize(
    ("node_id", "gossips_at", "is_twin"),
    [(B, "old:2", True), (B, "b:2", False), (C, "old:2", False)],
    ids=["a copy of its directory", "this very agent", "another node"],
)
def test_duplicate_node_is_detected_only_if_a_node_with_the_same_id_answers_at_the_old_address(
    node_id: NodeId, gossips_at: str, is_twin: bool
) -> None:
    joiner = Newcomer()
    old_view = msgspec.structs.replace(view(node_id, cluster="x"), gossip_address=gossips_at)
    joiner.remote.views["old:0"] = lambda: old_view
    assert run_virtual(joiner.joiner.has_twin("old:0")) is is_twin
    assert not run_virtual(joiner.joiner.has_twin("nobody:0"))


def test_join_follows_redirects_to_the_leader() -> None:
    joiner = Newcomer()
    joiner.remote.joins = {
        "one": redirecting("two"),
        "two": redirecting("three"),
        "three": lambda _: GRANT,
    }
    record = run_virtual(joiner.joiner.join(["one"]))
    assert [address for _, address in joiner.remote.asked] == ["one", "two", "three"]
    assert (record.cluster_id, record.cluster_name, record.voters) == ("x", "X", ("l:1",))
    # The node that accepted the join request is the leader, so it is listed first among the peers.
    assert (record.created, record.peers) == (False, ("three", "one"))
    assert Records(joiner.disk, NodeRecord(node_id=C, raft_address="")).now == record


def test_join_breaks_out_of_a_redirect_loop() -> None:
    joiner = Newcomer()
    joiner.remote.joins = {"one": redirecting("one"), "two": lambda _: GRANT}
    run_virtual(joiner.joiner.join(["one", "two"]))
    assert len(joiner.remote.asked) < 10


def test_join_retries_forever_and_never_creates_a_cluster() -> None:
    joiner = Newcomer()

    async def main() -> None:
        joining = asyncio.create_task(joiner.joiner.join(["one", "two"]))
        await asyncio.sleep(3600)
        assert not joining.done()
        assert joiner.records.now.cluster_id is None
        request_count = len(joiner.remote.asked)
        assert 2 * 3600 / RETRY_MAX_S - 20 <= request_count <= 2 * 3600 / RETRY_MAX_S + 20
        assert joiner.obstacles[-1] == "joining: cannot reach two"
        joiner.remote.joins["two"] = lambda _: GRANT
        async with asyncio.timeout(RETRY_MAX_S + 1):
            await joining

    run_virtual(main())


@pytest.mark.parametrize("error", [Unavailable("busy"), OutcomeUnknown("504")])
def test_join_retries_after_transient_errors(error: Exception) -> None:
    joiner = Newcomer()
    joiner.remote.joins = {"one": failing(error, times=3)}
    run_virtual(joiner.joiner.join(["one"]))
    assert len(joiner.remote.asked) == 4


def test_joining_node_retries_when_the_join_response_has_no_cluster_id() -> None:
    """A new cluster elects a leader before it has written its first log entry."""
    joiner = Newcomer()
    grants = iter([JoinGrant(cluster_id="", cluster_name="", voters=(), gossip_seeds=()), GRANT])
    joiner.remote.joins = {"one": lambda _: next(grants)}
    assert run_virtual(joiner.joiner.join(["one"])).cluster_id == "x"
    assert len(joiner.remote.asked) == 2


@pytest.mark.parametrize(
    ("level", "why"), [(1, "cannot be upgraded"), (LEVEL + 1, "too old for its cluster")]
)
def test_node_does_not_join_a_cluster_whose_level_it_does_not_support(level: int, why: str) -> None:
    joiner = Newcomer()
    joiner.remote.joins = {"one": lambda _: msgspec.structs.replace(GRANT, level=level)}
    with pytest.raises(TooOld, match=why):
        run_virtual(joiner.joiner.join(["one"]))
    assert joiner.records.now.cluster_id is None


def test_joining_without_any_peer_address_reports_the_problem() -> None:
    joiner = Newcomer()

    async def main() -> None:
        joining = asyncio.create_task(joiner.joiner.join([]))
        await asyncio.sleep(60)
        assert not joining.done()
        assert "contains no other node" in joiner.obstacles[-1]

    run_virtual(main())


def test_node_that_creates_a_cluster_saves_the_cluster_id_before_advertising_it() -> None:
    joiner = Newcomer()
    joiner.joiner.create("id", "name")
    record = Records(joiner.disk, NodeRecord(node_id=C, raft_address="")).now
    assert (record.cluster_id, record.created) == ("id", True)
    assert joiner.joiner.bootstrap_view(3).cluster_id == "id"


def test_three_nodes_bootstrapping_at_different_times_create_one_cluster() -> None:
    async def main() -> None:
        joiners: dict[str, tuple[FakeRemote, Joiner]] = {}
        outcomes: dict[str, str | None] = {}

        async def start(name: str, after_s: float) -> None:
            await asyncio.sleep(after_s)
            records = Records(FakeDisk(), NodeRecord(node_id=NodeId(name), raft_address=name))
            request = JoinRequest(
                node_id=NodeId(name),
                name=name,
                raft_address=name,
                gossip_address=name,
                http_address=name,
                version="0",
            )
            remote = FakeRemote()
            joiner = Joiner(
                records=records, remote=remote, request=request, on_obstacle=lambda _: None
            )
            joiners[name] = remote, joiner
            for one, _ in joiners.values():
                one.views = {n: (lambda f=f: f.bootstrap_view(3)) for n, (_, f) in joiners.items()}  # type: ignore[misc]
            through = await joiner.bootstrap(3, ["c", "a", "b"])
            outcomes[name] = None if through is None else through.address
            if through is None:
                joiner.create("made-by-" + name, "x")

        await asyncio.gather(start("b", 0), start("c", 2.5), start("a", 7))
        assert outcomes == {"a": None, "b": "a", "c": "a"}

    run_virtual(main())
