"""Tests for parsing signal names and numbers into their canonical names."""

import signal

import pytest

from cube.model.parsing.signals import signal_name, signal_number


@pytest.mark.parametrize(
    ("text", "number", "name"),
    [
        ("SIGTERM", 15, "SIGTERM"), ("term", 15, "SIGTERM"), ("sigTerm", 15, "SIGTERM"),
        ("15", 15, "SIGTERM"), ("015", 15, "SIGTERM"), ("IOT", 6, "SIGABRT"), ("SIGPOLL", 29, "SIGIO"),
        ("SIGRTMIN", 34, "SIGRTMIN"), ("SIGRTMIN+3", 37, "SIGRTMIN+3"), ("37", 37, "SIGRTMIN+3"),
        ("rtmin+15", 49, "SIGRTMIN+15"), ("RTMIN+16", 50, "SIGRTMAX-14"),
        ("SIGRTMAX-14", 50, "SIGRTMAX-14"),
        ("SIGRTMAX", 64, "SIGRTMAX"), ("64", 64, "SIGRTMAX"), ("33", 33, "33"),
        *[
            (word, None, "")
            for word in (
                "", "SIG", "0", "65", "-1", "+15", "9" * 5000, "SIGFOO", "SIGSIGTERM", "SIGTERM ",
                "SIGTERM\n", "SIGTERM;", "kill -9", "SIGRTMIN+31", "SIGRTMIN-1", "SIGRTMAX-31",
                "SIGRTMAX+1", "\u00b2", "\uff11\uff15", "\u017figterm",
            )
        ],
    ],
)  # fmt: skip
def test_each_way_of_writing_a_signal_maps_to_its_number_and_canonical_name(
    text: str, number: int | None, name: str
) -> None:
    assert (signal_number(text), signal_name(text)) == (number, name)


def test_signal_numbers_match_those_of_the_host() -> None:
    for host_signal in signal.Signals:
        assert signal_number(host_signal.name) == host_signal.value
        assert signal_number(signal_name(str(host_signal.value))) == host_signal.value
