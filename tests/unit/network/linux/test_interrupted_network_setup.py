"""Tests for an agent that dies while creating or removing its network."""

import contextlib
from pathlib import Path

import pytest

from cube.host.file_disk import FileDisk
from cube.model.network.addressing import RANGES, Transport
from cube.network.adapters.linux import network
from cube.network.adapters.linux.links import HostState
from cube.network.adapters.linux.names import Names
from cube.network.core.values import NodeNetwork

NAMES = Names("cube", 3)


class Killed(Exception):
    """Raised to simulate SIGKILL, so that no further commands run."""


@pytest.mark.parametrize("commands", range(4))
def test_network_removal_deletes_the_gateway_interface_last(
    commands: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The gateway interface carries the label that identifies the network's owner. If the data
    directory has been emptied, the agent needs that label to find the rest of the leftover network.
    """
    remaining = [NAMES.inbound, NAMES.tunnel, "rules", NAMES.gateway]
    done = 0

    def run(*argv: str, text: str = "") -> str:
        nonlocal done
        if done == commands:
            raise Killed
        done += 1
        arguments = [*argv, *text.split()]
        removed = [name for name in remaining if name in arguments]
        if argv[0] == "nft":
            removed = ["rules"]
        remaining[:] = [name for name in remaining if name not in removed]
        return ""

    monkeypatch.setattr(network, "run", run)
    monkeypatch.setattr("cube.network.adapters.linux.host.remove_accept_rules", lambda _: None)
    monkeypatch.setattr(
        network,
        "_read_host_state",
        lambda _: HostState(links=dict.fromkeys(remaining[:-2] + remaining[-1:], "")),
    )
    remover = network.LinuxNetwork.__new__(network.LinuxNetwork)
    try:
        remover._remove(NAMES)
    except Killed:
        assert remaining[-1] == NAMES.gateway
    else:
        assert not remaining


@pytest.mark.parametrize("commands", range(6))
def test_network_setup_sets_the_owner_label_before_installing_nft_rules(
    commands: int, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """If nft rules were left behind without an owner label, they would route traffic from the next
    agent's tasks to unused addresses.
    """
    done: list[str] = []

    def run(*argv: str, text: str = "") -> str:
        if len(done) == commands:
            raise Killed
        done.append("alias" if "alias" in argv else argv[0])
        return ""

    monkeypatch.setattr(network, "run", run)
    monkeypatch.setattr(network, "_read_host_state", lambda _: HostState())
    monkeypatch.setattr("cube.network.adapters.linux.host.accept", lambda _: None)
    monkeypatch.setattr("cube.network.adapters.linux.host.set_up", lambda _: None)
    maker = network.LinuxNetwork(
        FileDisk(tmp_path), interface="cube", port=7703, address="10.1.2.3", owner="/data"
    )
    wanted = NodeNetwork(range=RANGES[0], number=3, transport=Transport.WIREGUARD, mtu=0)
    with contextlib.suppress(Killed):
        maker._apply(wanted)
    assert "nft" not in done or done.index("alias") < done.index("nft")
