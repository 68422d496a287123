"""Tests for how a node chooses and validates its bind and advertise addresses."""

from typing import Any

import pytest

from cube.agent.addresses import SavedAddresses, resolve_addresses, with_learned_address
from cube.config import Config, build
from cube.model.errors import BadConfig
from cube.model.parsing.addresses import is_loopback

NAMES = {"alpha": "10.0.0.1", "beta": "10.0.0.2", "debian": "127.0.1.1", "far": "203.0.113.9"}

BEHIND_NAT = SavedAddresses("10.99.0.2", is_behind_nat=True)


class Host:
    """A fake host with one network interface."""

    own = "10.0.0.2"

    def resolve(self, name: str) -> tuple[str, ...]:
        if name.replace(".", "").isdigit():
            return (name,)
        return (NAMES[name],) if name in NAMES else ()

    def has(self, address: str) -> bool:
        return is_loopback(address) or address == self.own

    def is_neighbour(self, address: str) -> bool:
        return address.startswith("10.0.0.")

    def address(self) -> str:
        return self.own

    def source_towards(self, address: str) -> str:
        return "127.0.0.1" if is_loopback(address) else self.own


def resolved(home: str | SavedAddresses = "", expect: int = 0, **flags: Any) -> Config:
    tree = {"cluster": {"bootstrap_expect": expect, "secret_file": "s"}} if expect else {}
    saved = SavedAddresses(home) if isinstance(home, str) else home
    return resolve_addresses(build(tree, {}, flags), saved, Host())


def place(**flags: Any) -> tuple[str, str]:
    bind = resolved(**flags).bind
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
        ({"advertise": "203.0.113.9"}, "0.0.0.0", "203.0.113.9"),
        ({"advertise": "far"}, "0.0.0.0", "far"),
        ({"advertise": "10.99.0.2", "home": "10.0.0.2"}, "0.0.0.0", "10.99.0.2"),
        ({"home": BEHIND_NAT}, "0.0.0.0", "10.99.0.2"),
        ({"home": BEHIND_NAT, "join": ["alpha"]}, "0.0.0.0", "10.99.0.2"),
        ({"home": BEHIND_NAT, "bind": "10.0.0.2"}, "10.0.0.2", "10.99.0.2"),
        ({"home": BEHIND_NAT, "advertise": "10.0.0.2"}, "10.0.0.2", "10.0.0.2"),
        ({"public": "203.0.113.9"}, "10.0.0.2", "10.0.0.2"),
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
        ({"advertise": "ITS-ADDRESS"}, "cannot resolve ITS-ADDRESS", "10.0.0.2"),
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
        # The interface of a VPN is not up yet.
        (
            {"advertise": "100.64.0.2", "home": SavedAddresses("100.64.0.2", is_behind_nat=False)},
            "100.64.0.2 is not an",
            "--bind 0.0.0.0",
        ),
        ({"bind": "203.0.113.9"}, "203.0.113.9 is not an", "--advertise 10.0.0.2"),
        ({"public": "far", "home": "127.0.0.1"}, "be reached at far", "--advertise 10.0.0.2"),
        ({"advertise": "alpha"}, "alpha (10.0.0.1) is not an address", "--advertise 10.0.0.2"),
        (
            {"advertise": "debian"},
            "debian resolves to 127.0.1.1 on this host",
            "--advertise 10.0.0.2",
        ),
        (
            {"advertise": "10.0.0.2", "bind": "127.0.0.1"},
            "listen only on 127.0.0.1",
            "remove --bind",
        ),
        ({"join": ["nobody"]}, "cannot resolve nobody", "IP address"),
        ({"join": ["alpha"], "advertise": "127.0.0.1"}, "127.0.0.1 is a loopback", "remove --adv"),
        ({"join": ["alpha"], "bind": "127.0.0.1"}, "127.0.0.1 is a loopback", "remove --adv"),
        ({"join": ["n1", "n2"], "expect": 2}, "no route to n1", "--advertise"),
        ({"join": ["alpha"], "insecure": True}, "on the same host", "remove --insecure"),
        ({"join": ["alpha"], "bind": "0.0.0.0", "advertise": "ITS"}, "resolve ITS", "10.0.0.2"),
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


@pytest.mark.parametrize(
    ("flags", "is_behind_nat"),
    [
        ({"advertise": "10.0.0.2"}, False),
        ({"advertise": "beta", "bind": "0.0.0.0"}, False),
        ({"advertise": "203.0.113.9"}, True),
        ({"advertise": "far", "bind": "0.0.0.0"}, True),
        ({"advertise": "far", "bind": "10.0.0.2"}, True),
        ({"home": BEHIND_NAT}, True),
    ],
)
def test_local_address_is_an_ip_address_of_the_host(
    flags: dict[str, Any], is_behind_nat: bool
) -> None:
    config = resolved(**flags)
    assert (config.local_address, config.is_behind_nat) == ("10.0.0.2", is_behind_nat)


@pytest.mark.parametrize(
    ("flags", "public"),
    [({}, "old"), ({"public": "far"}, "far"), ({"advertise": "10.0.0.2"}, "")],
)
def test_public_address_is_kept_only_by_a_restart_without_addresses(
    flags: dict[str, Any], public: str
) -> None:
    assert resolved(SavedAddresses("10.0.0.2", False, "old"), **flags).bind.public == public


def test_learned_address_is_advertised_and_counts_as_given() -> None:
    config = with_learned_address(build({}, {}, {"join": ["alpha"]}), "10.99.0.2", Host())
    assert (config.bind.advertise, config.local_address) == ("10.99.0.2", "10.0.0.2")
    assert "advertise" in config.given_addresses
