"""Tests for which connections are cut off when their endpoint is removed."""

import subprocess

import pytest

from cube.network.adapters.linux import host, udp_flows
from cube.network.core.values import Endpoint

REMOVED, OTHER = "10.212.2.2", "10.212.2.3"


def handshake(client_port: int, endpoint: str = REMOVED) -> str:
    """Return a line as `conntrack -L` prints it."""
    return (
        f"tcp      6 119 SYN_SENT src=10.212.1.2 dst=10.215.0.5 sport={client_port} dport=5432 "
        f"[UNREPLIED] src={endpoint} dst=10.212.1.2 sport=5432 dport={client_port} mark=0 use=1\n"
    )


@pytest.mark.parametrize(
    ("listings", "is_cut_off"),
    [
        pytest.param([handshake(40_000), ""], False, id="completed"),
        pytest.param([handshake(40_000), handshake(40_001)], False, id="followed by another"),
        pytest.param([handshake(40_000, OTHER)] * 2, False, id="to another endpoint"),
        pytest.param([handshake(40_000)] * 2, True, id="unanswered"),
    ],
)
def test_only_an_unanswered_handshake_is_cut_off(
    monkeypatch: pytest.MonkeyPatch, listings: list[str], is_cut_off: bool
) -> None:
    remaining, deletions = iter(listings), []

    def conntrack(*argv: str) -> subprocess.CompletedProcess[str]:
        if "-D" in argv:
            deletions.append(argv[-1])
        output = next(remaining) if "-L" in argv and "tcp" in argv else ""
        return subprocess.CompletedProcess(argv, 0, output)

    monkeypatch.setattr(host, "attempt", conntrack)
    monkeypatch.setattr(host, "find", lambda name: name)
    host.flush_connections({Endpoint(REMOVED)})
    assert deletions == ([REMOVED] if is_cut_off else [])


def test_udp_flow_is_deleted_only_if_its_port_now_leads_elsewhere(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    listing = "".join(
        f"udp      17 29 src=192.0.2.9 dst=127.0.0.1 sport={client_port} dport=53 "
        f"src={endpoint} dst=192.0.2.9 sport=5353 dport={client_port} mark=0 use=1\n"
        for client_port, endpoint in ((40_000, REMOVED), (40_001, REMOVED), (40_002, OTHER))
    )
    deletions = []
    monkeypatch.setattr(host, "find", lambda name: name)
    monkeypatch.setattr(
        host, "attempt", lambda *argv: subprocess.CompletedProcess(argv, 0, listing)
    )
    monkeypatch.setattr(udp_flows, "attempt", lambda *argv: deletions.append(" ".join(argv)))
    udp_flows.flush("10.212.0.0/14", {("", range(53, 54)): frozenset({OTHER})}, {})
    assert deletions == [
        f"conntrack -D -p udp --orig-dst 127.0.0.1 --reply-src {REMOVED} --orig-port-dst 53"
    ]
