"""Tests for resolving Raft member names to addresses.

Addresses learned through gossip take precedence over those stored in the cluster state.
"""

from cube.cluster.member_addresses import MemberAddresses
from cube.cluster.member_list import encode_meta
from cube.cluster.state_feed import StateFeed
from cube.gossip.effects import MemberChanged
from cube.gossip.member import Member
from cube.model import commands as c
from cube.model.ids import NodeId
from tests.support.builders import commit, facts


def member_at(address: str) -> Member:
    return Member(NodeId("id-n1"), meta=encode_meta("n1", "h:1", address, raft_name="n1:7701"))


def test_gossiped_address_is_tried_before_the_registered_address() -> None:
    feed = StateFeed()
    addresses = MemberAddresses(feed)
    assert addresses("n1:7701") == ()
    moved = facts("n1", raft_address="second:1", raft_name="n1:7701")
    commit(feed, c.RegisterNode(moved))
    assert addresses("n1:7701") == ("second:1",)
    addresses.on_change(MemberChanged(None, member_at("third:1")))
    assert addresses("n1:7701") == ("third:1", "second:1")
    # members are looked up by Raft name, so looking up a current address finds nothing
    assert addresses("second:1") == ()
    addresses.on_change(MemberChanged(member_at("third:1"), None))
    assert addresses("n1:7701") == ("second:1",)
