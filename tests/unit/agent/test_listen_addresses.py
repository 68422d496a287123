"""Tests for how a node chooses and validates its bind and advertise addresses."""

from __future__ import annotations

from typing import Any

import pytest

from cube.agent.addresses import resolve_addresses
from cube.config import build
from cube.model.errors import BadConfig
from cube.model.parsing.addresses import is_loopback

NAMES = {"alpha": "10.0.0.1", "beta": "10.0.0.2", "debian": "127.0.1.1"}


class Host:
    """A fake host with one network interface."""

    own = "10.0.0.2"

    def resolve(self, name: str) -> tuple[str, ...]:
        if name.replace(".", "").isdigit():
            return (name,)
        return (NAMES[name],) if name in NAMES else ()

    def has(self, address: str) -> bool:
        return is_loopback(address) or address == self.own

    def address(self) -> str:
        return self.own

    def source_towards(self, address: str) -> str:
        return "127.0.0.1" if is_loopback(address) else self.own


def place(home: str = "", expect: int = 0, **flags: Any) -> tuple[str, str]:
    tree = {"cluster": {"bootstrap_expect": expect, "secret_file": "s"}} if expect else {}
    bind = resolve_addresses(build(tree, {}, flags), home, Host()).bind
    return bind.address, bind.advertise


@pytest.mark.parametrize(
    ("flags", "listens_at", "reached_at"),
    [
        ({}, "127.0.0.1", "127.0.0.1"),
        ({"join": ["10.0.0.1"]}, "10.0.0.2", "10.0.0.2"),
        ({"join": ["nobody", "alpha"]}, "10.0.0.2", "10.0.0.2"),
        ({"join": ["127.0.0.1"]}, "127.0.0.1", "127.0.0.1"),
        ({"join": ["10.0.0.1"], "bind": "0.0.0.0"}, "0.0.0.0", "10.0.0.2"),
        ({"bind": "0.0.0.0"}, "0.0.0.0", "10.0.0.2"),
        ({"advertise": "127.0.0.2"}, "127.0.0.2", "127.0.0.2"),
        ({"advertise": "beta", "join": ["alpha"]}, "10.0.0.2", "beta"),
        # the host is behind NAT
        ({"advertise": "203.0.113.9", "bind": "0.0.0.0"}, "0.0.0.0", "203.0.113.9"),
        ({"advertise": "203.0.113.9", "bind": "10.0.0.2"}, "10.0.0.2", "203.0.113.9"),
        # If the flags are omitted, a node that has already joined keeps its address and performs no
        # DNS lookup.
        ({"home": "10.0.0.2"}, "10.0.0.2", "10.0.0.2"),
        ({"home": "10.0.0.2", "join": ["nobody"]}, "10.0.0.2", "10.0.0.2"),
        ({"home": "10.0.0.2", "bind": "0.0.0.0"}, "0.0.0.0", "10.0.0.2"),
        # The host's address has changed.
        ({"home": "10.0.0.7"}, "10.0.0.2", "10.0.0.2"),
        ({"home": "10.0.0.7", "join": ["10.0.0.7"]}, "10.0.0.2", "10.0.0.2"),
        ({"home": "10.0.0.7", "bind": "0.0.0.0"}, "0.0.0.0", "10.0.0.2"),
        ({"home": "127.0.0.2", "bind": "10.0.0.2"}, "10.0.0.2", "10.0.0.2"),
        # the node's previous address is that of a NAT router
        ({"home": "203.0.113.9", "bind": "0.0.0.0"}, "0.0.0.0", "203.0.113.9"),
        ({"home": "10.0.0.7", "advertise": "10.0.0.2"}, "10.0.0.2", "10.0.0.2"),
        ({"home": "gone", "bind": "0.0.0.0", "advertise": "gone"}, "0.0.0.0", "gone"),
        # Hosts that bootstrap together find their own address in the shared join list.
        ({"expect": 2, "join": ["alpha", "beta"]}, "10.0.0.2", "beta"),
        ({"expect": 2, "join": ["10.0.0.1", "10.0.0.2"]}, "10.0.0.2", "10.0.0.2"),
    ],
)
def test_bind_and_advertise_addresses_are_derived_from_flags_and_host_addresses(
    flags: dict[str, Any], listens_at: str, reached_at: str
) -> None:
    assert place(**flags) == (listens_at, reached_at)


@pytest.mark.parametrize(
    ("flags", "problem", "hint"),
    [
        ({"advertise": "ITS-ADDRESS"}, "cannot find the address of ITS-ADDRESS", "10.0.0.2"),
        ({"advertise": "10.0.0.9"}, "10.0.0.9 is not an address of this host", "--bind 0.0.0.0"),
        (
            {"advertise": "10.0.0.9", "home": "10.0.0.2"},
            "10.0.0.9 is not an address",
            "--advertise",
        ),
        # The address was valid at the first start, but the host no longer has it.
        (
            {"advertise": "10.0.0.7", "home": "10.0.0.7"},
            "10.0.0.7 is not an",
            "--advertise 10.0.0.2",
        ),
        ({"advertise": "alpha"}, "alpha (10.0.0.1) is not an address", "--advertise 10.0.0.2"),
        ({"advertise": "debian"}, "debian is 127.0.1.1 on this host", "--advertise 10.0.0.2"),
        (
            {"advertise": "10.0.0.2", "bind": "127.0.0.1"},
            "listen on 127.0.0.1 only",
            "leave --bind",
        ),
        ({"join": ["nobody"]}, "cannot find the address of nobody", "IP address"),
        ({"join": ["alpha"], "advertise": "127.0.0.1"}, "cannot reach 127.0.0.1", "leave --adv"),
        ({"join": ["alpha"], "bind": "127.0.0.1"}, "cannot reach 127.0.0.1", "leave --adv"),
        ({"join": ["n1", "n2"], "expect": 2}, "no route to n1", "--advertise"),
        ({"join": ["alpha"], "insecure": True}, "for agents on one host", "leave --insecure out"),
        ({"join": ["alpha"], "bind": "0.0.0.0", "advertise": "ITS"}, "address of ITS", "10.0.0.2"),
    ],
)
def test_unreachable_address_configuration_is_rejected_with_a_hint(
    flags: dict[str, Any], problem: str, hint: str
) -> None:
    with pytest.raises(BadConfig) as caught:
        _ = place(**flags)
    (error,) = caught.value.errors
    assert problem in error.problem
    assert hint in error.hint
