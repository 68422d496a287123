"""Where members are, by what they are called: what gossip says comes before what the state says."""

from __future__ import annotations

from cube.cluster.member_addresses import MemberAddresses
from cube.cluster.member_list import encode_meta
from cube.cluster.state_feed import StateFeed
from cube.gossip.effects import MemberChanged
from cube.gossip.member import Member
from cube.model import commands as c
from cube.model.ids import NodeId
from tests.support.builders import commit, facts


def heard(place: str) -> Member:
    return Member(NodeId("id-n1"), meta=encode_meta("n1", "h:1", place, raft_name="n1:7701"))


def test_the_newest_address_is_tried_first() -> None:
    feed = StateFeed()
    places = MemberAddresses(feed)
    assert places("n1:7701") == ()
    moved = facts("n1", raft_address="second:1", raft_name="n1:7701")
    commit(feed, c.RegisterNode(moved))
    assert places("n1:7701") == ("second:1",)
    places.on_change(MemberChanged(None, heard("third:1")))
    assert places("n1:7701") == ("third:1", "second:1")
    assert places("second:1") == ()  # that is where it is, not what it is called
    places.on_change(MemberChanged(heard("third:1"), None))
    assert places("n1:7701") == ("second:1",)
