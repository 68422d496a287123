"""Tests for choosing which connection to close when a connection limit is reached."""

import pytest

from cube.api.limits.connection_limits import (
    CONNECTIONS_MAX,
    TIGHT_MAX,
    UNAUTHENTICATED_MAX,
    Bounds,
    ConnectionLimits,
    address_key,
    bounds_of,
)

BOUNDS = Bounds(total=8, strangers=4, per_address=2, tight=2)


def limits(strangers: str = "", known: str = "", resting: str = "") -> ConnectionLimits:
    """Return a ConnectionLimits with one open connection per letter in `known` and `strangers`.

    Each letter in `known` stands for an authenticated caller, and each letter in `strangers` stands
    for the address of an unauthenticated client. Connections are numbered from 0, and `resting`
    lists the numbers of the idle connections.
    """
    tracker = ConnectionLimits(BOUNDS)
    for number, caller in enumerate(known):
        assert tracker.opened(number, f"known-{number}") is None
        tracker.identified(number, caller)
    for number, address in enumerate(strangers, len(known)):
        assert tracker.opened(number, address) is None
    for idle_number in resting:
        tracker.idle(int(idle_number))
    return tracker


@pytest.mark.parametrize(
    ("strangers", "known", "resting", "comes_from", "leaves"),
    [
        ("", "", "", "a", None),
        ("a", "", "", "a", None),
        ("aa", "", "", "a", 0),  # an address is at its limit: evict its oldest connection
        ("baa", "", "", "a", 1),
        ("aa", "", "", "b", None),  # other addresses are unaffected
        # too many unauthenticated connections: evict a connection from the address that has the
        # most
        ("aabb", "", "", "c", 0),
        ("abbc", "", "", "d", 1),
        # the total limit is reached: evict the busiest caller's oldest connection
        ("", "uuuuuvvv", "", "a", 0),
        ("", "uuuuuvvv", "3", "a", 3),  # the busiest caller's idle connection is closed first
        ("", "vvvuuuuu", "0", "a", 3),  # another caller's idle connection stays open
        # every caller has only one connection: reject the new connection
        ("", "stuvwxyz", "0", "a", 99),
    ],
)
def test_opening_a_connection_when_a_limit_is_reached_evicts_the_expected_connection(
    strangers: str, known: str, resting: str, comes_from: str, leaves: int | None
) -> None:
    assert limits(strangers, known, resting).opened(99, comes_from) == leaves


def test_authenticated_connections_are_exempt_from_per_address_limit() -> None:
    """Many legitimate clients can share one address, for example behind an office router or proxy."""
    tracker = ConnectionLimits(BOUNDS)
    for number in range(BOUNDS.total):
        assert tracker.opened(number, "10.0.0.1") is None
        tracker.identified(number, f"token:{number % 2}")
        tracker.identified(number, f"token:{number % 2}")
    assert (len(tracker), tracker.strangers) == (BOUNDS.total, 0)
    for number in range(BOUNDS.total):
        tracker.closed(number)
        tracker.closed(number)
    assert len(tracker) == 0


def test_connection_count_does_not_grow_when_file_descriptors_run_low() -> None:
    tracker = limits("ab", "uu")
    assert tracker.opened(9, "c", is_tight=True) == 0
    assert limits("ab").opened(9, "c", is_tight=True) == 9


def test_a_few_connections_are_still_accepted_when_file_descriptors_run_low() -> None:
    """A few file descriptors are reserved for the API.

    Otherwise, Raft connections and tasks that are starting could use up all of them.
    """
    tracker = limits()
    for number in range(BOUNDS.tight):
        assert tracker.opened(number, f"known-{number}", is_tight=True) is None


def test_connection_with_a_new_request_is_no_longer_idle() -> None:
    tracker = limits("", "uuuuuvvv", "3")
    tracker.busy(3)
    assert tracker.opened(9, "a") == 0


def test_connection_tracker_ignores_updates_for_a_closed_connection() -> None:
    tracker = limits("a")
    tracker.closed(0)
    tracker.identified(0, "token:x")
    tracker.idle(0)
    tracker.busy(0)
    assert (len(tracker), tracker.strangers) == (0, 0)


@pytest.mark.parametrize(
    ("files_max", "total", "strangers", "tight"),
    [
        (16, 8, 4, 1),
        (256, 128, 64, 16),
        (1_024, 512, 256, TIGHT_MAX),
        (1 << 20, CONNECTIONS_MAX, UNAUTHENTICATED_MAX, TIGHT_MAX),
    ],
)
def test_connections_use_at_most_half_of_the_file_descriptor_limit(
    files_max: int, total: int, strangers: int, tight: int
) -> None:
    assert bounds_of(files_max) == Bounds(total, strangers, strangers * 3 // 4, tight)


@pytest.mark.parametrize(
    ("one", "other", "are_same"),
    [
        # a local client can use any of 16 million loopback addresses
        ("127.0.0.1", "127.9.9.9", True),
        ("127.0.0.1", "::1", True),
        ("10.0.0.1", "::ffff:10.0.0.1", True),
        ("10.0.0.1", "10.0.0.2", False),
        ("2001:db8::1", "2001:db8::ffff:1", True),
        ("2001:db8::1", "2001:db8:0:1::1", False),
        ("fe80::1%eth0", "fe80::2", True),
        ("", "10.0.0.1", False),
    ],
)
def test_ip_addresses_that_a_single_client_could_control_share_one_connection_limit(
    one: str, other: str, are_same: bool
) -> None:
    assert (address_key(one) == address_key(other)) is are_same
