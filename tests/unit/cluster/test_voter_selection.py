"""Tests for each rule that selects the cluster's voters."""

import msgspec
import pytest

from cube.cluster.core.voter_selection import (
    LAG_ENTRIES_MAX,
    LEARNER_LAG_MAX,
    LIVE_MS,
    AddVoter,
    Decision,
    LeaderView,
    Member,
    RemoveVoter,
    TransferLeadership,
    choose_successor,
    decide,
    may_remove,
    may_transfer,
)

GRACE_MS = 10_000


def make_view(voters: str, learners: str = "", **changes: object) -> LeaderView:
    """Return a cluster view with one node per letter and the first voter as leader.

    Upper-case letters are live nodes, and lower-case letters are dead nodes.
    """
    members = {}
    for position, letter in enumerate(voters + learners):
        is_live = letter.isupper()
        members[letter.upper()] = Member(
            address=letter.upper(),
            name=letter.upper(),
            joined_at_ms=position,
            silent_ms=0 if is_live else GRACE_MS,
            lag=0 if is_live else None,
        )
    view = LeaderView(
        leader=voters[0],
        voters=frozenset(voters.upper()),
        members=members,
        dead_voter_grace_ms=GRACE_MS,
    )
    return msgspec.structs.replace(view, **changes)


def with_member(view: LeaderView, address: str, **changes: object) -> LeaderView:
    member = msgspec.structs.replace(view.members[address], **changes)
    return msgspec.structs.replace(view, members={**view.members, address: member})


def added(view: LeaderView) -> str | None:
    step = decide(view).step
    assert step is None or isinstance(step, AddVoter), step
    return step.address if step is not None else None


def removed(view: LeaderView) -> str | None:
    step = decide(view).step
    assert step is None or isinstance(step, RemoveVoter), step
    return step.address if step is not None else None


def test_cluster_of_one_or_two_nodes_has_one_voter_and_warns_about_it() -> None:
    for view in (make_view("A"), make_view("A", "B")):
        assert decide(view).step is None
        assert "only one voter" in str(decide(view).why)


def test_two_ready_learners_are_promoted_in_join_order() -> None:
    assert added(make_view("A", "BC")) == "B"
    assert added(make_view("AB", "C")) == "C"
    assert decide(make_view("ABC", "D")) == decide(make_view("ABC"))
    assert decide(make_view("ABC", "D")).why is None


def test_promotion_waits_until_two_learners_have_caught_up() -> None:
    for lag in (None, LEARNER_LAG_MAX + 1):
        view = with_member(make_view("A", "BC"), "C", lag=lag)
        assert added(view) is None
        assert "1 of 3 voters" in str(decide(view).why)
    assert added(with_member(make_view("A", "BC"), "C", lag=LEARNER_LAG_MAX)) == "B"


def test_odd_sized_voter_set_does_not_grow_while_a_voter_is_unresponsive() -> None:
    view = with_member(make_view("ABC", "DE"), "C", lag=None, silent_ms=3_000)
    assert added(view) is None


def test_dead_voter_is_replaced_by_a_ready_learner() -> None:
    assert removed(make_view("ABCDe", "F")) == "E"
    assert added(make_view("ABCD", "eF")) == "F"


def test_replacement_for_one_of_three_voters_is_added_before_the_dead_voter_is_removed() -> None:
    assert added(make_view("ABc", "D")) == "D"
    assert removed(make_view("ABcD")) == "C"
    # The same holds while the cluster has too few live nodes for the five voters that it wants.
    assert added(make_view("ABc", "De")) == "D"
    assert removed(make_view("ABcD", "e")) == "C"


def test_unresponsive_voter_is_not_replaced_until_its_grace_period_ends() -> None:
    view = with_member(make_view("ABc", "D"), "C", silent_ms=GRACE_MS - 1)
    assert decide(view).step is None
    assert str(decide(view).why).endswith("C")


def test_dead_voter_is_kept_when_there_is_no_replacement() -> None:
    assert removed(make_view("ABc")) is None
    assert removed(make_view("ABc", "d")) is None
    assert removed(with_member(make_view("ABc", "D"), "D", lag=LEARNER_LAG_MAX + 1)) is None
    # With either four or five voters, the cluster can tolerate one more failure.
    assert removed(make_view("ABCDe")) is None


def test_dead_voters_are_removed_when_that_improves_fault_tolerance() -> None:
    assert removed(make_view("ABCde")) == "D"
    assert removed(make_view("ABCe", "d")) == "E"


def test_node_removed_from_the_cluster_stops_being_a_voter() -> None:
    assert removed(with_member(make_view("ABc", "D"), "C", is_registered=False, silent_ms=0)) == "C"
    assert removed(with_member(make_view("ABC"), "C", is_registered=False)) == "C"


def test_voter_needed_for_quorum_is_not_removed() -> None:
    view = with_member(make_view("ABc"), "B", is_registered=False)
    # Of the two registered voters, A and C, only A is alive. The quorum therefore needs the
    # unregistered voter B until C is removed.
    assert removed(view) == "C"
    assert may_remove(view, "B") is not None
    assert may_remove(view, "C") is None
    assert may_remove(view, "A") is not None
    assert may_remove(view, "Z") is None


def test_number_of_voters_shrinks_only_when_a_node_is_removed_or_the_limit_is_lowered() -> None:
    assert removed(make_view("ABCDE", voters_max=3)) == "E"
    assert removed(make_view("AB")) == "B"
    assert removed(make_view("ABCde", voters_max=3)) == "D"


def test_removed_leader_transfers_leadership_before_making_other_changes_to_the_voters() -> None:
    view = with_member(make_view("ABC", "D"), "A", is_registered=False)
    assert isinstance(decide(view).step, TransferLeadership)
    assert added(with_member(make_view("A", "B"), "A", is_registered=False)) == "B"


def test_removed_leader_waits_for_a_voter_to_catch_up() -> None:
    view = with_member(make_view("ABC", "D"), "A", is_registered=False)
    behind = {"lag": LAG_ENTRIES_MAX + 1}
    assert decide(with_member(with_member(view, "B", **behind), "C", **behind)).step is None


def handed_to(view: LeaderView) -> str | None:
    step = decide(view).step
    assert step is None or isinstance(step, TransferLeadership), step
    return step.address if step is not None else None


@pytest.mark.parametrize(
    ("changes", "tried", "to"),
    [
        # every node is fit to lead (none is draining, cordoned, failing or using a wrong clock)
        ({}, False, None),
        ({"A": {"is_unfit_to_lead": True}}, False, "B"),
        # the leader tries to transfer leadership only once per term
        ({"A": {"is_unfit_to_lead": True}}, True, None),
        # leadership is not transferred if only a follower is unfit to lead
        ({"B": {"is_unfit_to_lead": True}}, False, None),
        ({"A": {"is_unfit_to_lead": True}, "B": {"is_unfit_to_lead": True}}, False, "C"),
        ({"A": {"is_unfit_to_lead": True}, "B": {"is_unfit_to_lead": True},
          "C": {"is_unfit_to_lead": True}},
         False, None),  # all voters are unfit, so a new leader would hand leadership straight back
        ({"A": {"is_unfit_to_lead": True}, "B": {"lag": 5}}, False, "C"),
        ({"A": {"is_unfit_to_lead": True}, "B": {"lag": None}, "C": {"lag": LAG_ENTRIES_MAX + 1}},
         False, None),
        ({"A": {"is_unfit_to_lead": True}, "B": {"silent_ms": 2_000}}, False, "C"),
    ],
)  # fmt: skip
def test_leader_that_should_step_down_tries_only_once_to_transfer_leadership(
    changes: dict[str, dict[str, object]], tried: bool, to: str | None
) -> None:
    view = make_view("ABC", has_tried_handover=tried)
    for address, change in changes.items():
        view = with_member(view, address, **change)
    assert handed_to(view) == to


def test_leader_that_should_step_down_replaces_a_dead_voter_before_transferring_leadership() -> (
    None
):
    view = with_member(make_view("ABc", "D"), "A", is_unfit_to_lead=True)
    assert added(view) == "D"
    # a learner cannot become leader
    assert handed_to(with_member(make_view("A", "B"), "A", is_unfit_to_lead=True)) is None


@pytest.mark.parametrize(
    ("address", "refusal"),
    [
        (None, ""),
        ("A", ""),
        ("B", ""),
        ("C", "C is not responding"),
        ("D", "D is not a voter, so it cannot become leader"),
        ("Z", "Z is not a voter, so it cannot become leader"),
        ("E", "E has not caught up: it is 101 log entries behind"),
    ],
)
def test_requested_leadership_transfer_requires_a_voter_that_is_alive_and_up_to_date(
    address: str | None, refusal: str
) -> None:
    view = with_member(make_view("ABcE", "D"), "E", lag=LAG_ENTRIES_MAX + 1)
    assert (may_transfer(view, address) or "") == refusal


def test_requested_leadership_transfer_prefers_a_voter_that_is_fit_to_remain_the_leader() -> None:
    view = with_member(make_view("ABC"), "B", is_unfit_to_lead=True)
    assert choose_successor(view) == "C"
    assert choose_successor(with_member(view, "C", lag=None)) == "B"
    assert choose_successor(make_view("Abc")) is None
    assert may_transfer(make_view("Abc"), None) == "no other voter is responding and up to date"


def test_voter_set_is_not_changed_without_a_quorum() -> None:
    view = make_view("Abc", "DE")
    assert decide(view).step is None
    assert "no quorum" in str(decide(view).why)


def test_new_leader_waits_for_responses_before_reporting_lost_quorum() -> None:
    """Otherwise users who check the status right after the old leader dies would see a false alarm."""
    view = with_member(
        with_member(make_view("ABC"), "B", lag=None, silent_ms=300), "C", lag=None, silent_ms=300
    )
    assert decide(view) == Decision(None, None)
    late = with_member(with_member(view, "B", silent_ms=LIVE_MS), "C", silent_ms=LIVE_MS)
    assert "no quorum" in str(decide(late).why)


def test_voter_counts_as_live_only_after_answering_the_current_leader() -> None:
    """A new leader measures how long a voter has been silent from the time of the election.

    A silence of 0 ms therefore does not prove that the voter is alive.
    """
    view = with_member(
        with_member(make_view("ABC", "DE"), "B", lag=None, silent_ms=0), "C", lag=None, silent_ms=0
    )
    assert decide(view).step is None
