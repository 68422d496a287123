"""Tests for which TCP handshakes are cut off when their endpoint is removed."""

from __future__ import annotations

import subprocess

import pytest

from cube.network.adapters.linux import host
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
