"""Who may stay connected, given who is."""

from __future__ import annotations

import pytest

from cube.api.limits.connection_limits import (
    CONNECTIONS_MAX,
    STRANGERS_MAX,
    TIGHT_MAX,
    Bounds,
    ConnectionLimits,
    bounds_of,
    place_of,
)

BOUNDS = Bounds(total=8, strangers=4, per_address=2, tight=2)


def limits(strangers: str = "", known: str = "", resting: str = "") -> ConnectionLimits:
    """One letter a connection, numbered from 0: at which address, or whose. `resting`: their numbers."""
    made = ConnectionLimits(BOUNDS)
    for number, who in enumerate(known):
        assert made.opened(number, f"known-{number}") is None
        made.identified(number, who)
    for number, where in enumerate(strangers, len(known)):
        assert made.opened(number, where) is None
    for rests in resting:
        made.idle(int(rests))
    return made


@pytest.mark.parametrize(
    ("strangers", "known", "resting", "comes_from", "leaves"),
    [
        ("", "", "", "a", None),
        ("a", "", "", "a", None),
        ("aa", "", "", "a", 0),  # the oldest of a crowded address
        ("baa", "", "", "a", 1),
        ("aa", "", "", "b", None),  # others are not concerned
        ("aabb", "", "", "c", 0),  # strangers are too many: of the most crowded address
        ("abbc", "", "", "d", 1),
        ("", "uuuuuvvv", "", "a", 0),  # all is full: of who has the most, the oldest
        ("", "uuuuuvvv", "3", "a", 3),  # or one that waits for nothing but its next request
        ("", "vvvuuuuu", "0", "a", 3),  # nobody else's, though it rests
        ("", "stuvwxyz", "0", "a", 99),  # nobody has more than one: who comes has to wait
    ],
)
def test_who_makes_way(
    strangers: str, known: str, resting: str, comes_from: str, leaves: int | None
) -> None:
    assert limits(strangers, known, resting).opened(99, comes_from) == leaves


def test_whoever_has_shown_a_token_is_no_stranger() -> None:
    """However many come from one address: an office, a proxy."""
    made = ConnectionLimits(BOUNDS)
    for number in range(BOUNDS.total):
        assert made.opened(number, "10.0.0.1") is None
        made.identified(number, f"token:{number % 2}")
        made.identified(number, f"token:{number % 2}")
    assert (len(made), made.strangers) == (BOUNDS.total, 0)
    for number in range(BOUNDS.total):
        made.closed(number)
        made.closed(number)
    assert len(made) == 0


def test_a_process_that_is_short_of_files_takes_nobody_in_addition() -> None:
    made = limits("ab", "uu")
    assert made.opened(9, "c", is_tight=True) == 0
    assert limits("ab").opened(9, "c", is_tight=True) == 9


def test_files_that_others_have_taken_keep_nobody_out() -> None:
    """Strangers at the port for Raft, tasks that start: the reserve has room for a few who ask."""
    made = limits()
    for number in range(BOUNDS.tight):
        assert made.opened(number, f"known-{number}", is_tight=True) is None


def test_a_connection_that_asks_again_does_not_rest() -> None:
    made = limits("", "uuuuuvvv", "3")
    made.busy(3)
    assert made.opened(9, "a") == 0


def test_what_is_told_of_a_connection_that_has_gone_means_nothing() -> None:
    made = limits("a")
    made.closed(0)
    made.identified(0, "token:x")
    made.idle(0)
    made.busy(0)
    assert (len(made), made.strangers) == (0, 0)


@pytest.mark.parametrize(
    ("files_max", "total", "strangers", "tight"),
    [
        (16, 8, 4, 1),
        (256, 128, 64, 16),
        (1_024, 512, 256, TIGHT_MAX),
        (1 << 20, CONNECTIONS_MAX, STRANGERS_MAX, TIGHT_MAX),
    ],
)
def test_half_of_the_files_are_for_other_things(
    files_max: int, total: int, strangers: int, tight: int
) -> None:
    assert bounds_of(files_max) == Bounds(total, strangers, strangers * 3 // 4, tight)


@pytest.mark.parametrize(
    ("one", "other", "are_same"),
    [
        ("127.0.0.1", "127.9.9.9", True),  # a local stranger has 16 million of them
        ("127.0.0.1", "::1", True),
        ("10.0.0.1", "::ffff:10.0.0.1", True),
        ("10.0.0.1", "10.0.0.2", False),
        ("2001:db8::1", "2001:db8::ffff:1", True),
        ("2001:db8::1", "2001:db8:0:1::1", False),
        ("fe80::1%eth0", "fe80::2", True),
        ("", "10.0.0.1", False),
    ],
)
def test_addresses_that_one_stranger_has_many_of_count_as_one(
    one: str, other: str, are_same: bool
) -> None:
    assert (place_of(one) == place_of(other)) is are_same
