"""Tests for resolving Raft peers' host names without blocking."""

import socket
import threading

import pytest

from cube.raft.library import monotonic
from cube.raft.transport import sockets
from cube.raft.transport.sockets import LOOKUP_RESULT_TTL_S, LOOKUPS_MAX, ResolvedAddress, Resolver
from tests.support.waiting import until

RESOLVED: ResolvedAddress = (socket.AF_INET, ("10.0.0.1", 7701))


class Server:
    """A fake name lookup that blocks until its `answers` event is set."""

    def __init__(self) -> None:
        self.asked: list[str] = []
        self.answers = threading.Event()

    def __call__(self, address: str) -> ResolvedAddress:
        self.asked.append(address)
        assert self.answers.wait(20)
        if address.startswith("nowhere"):
            raise socket.gaierror("not known")
        return RESOLVED


def test_ip_addresses_are_parsed_without_a_dns_lookup() -> None:
    server = Server()
    resolver = Resolver(server)
    assert resolver.find("127.0.0.1:7701") == (socket.AF_INET, ("127.0.0.1", 7701))
    assert resolver.find("[::1]:7701") == (socket.AF_INET6, ("::1", 7701))
    for nonsense in ("10.0.0.1", "10.0.0.1:", "10.0.0.1:99999", "10.0.0.1:0", ":7701", "a:७"):
        with pytest.raises(OSError, match="not host:port"):
            resolver.find(nonsense)
    assert server.asked == []


async def test_unresponsive_name_server_does_not_block_the_caller() -> None:
    server = Server()
    resolver = Resolver(server)
    for _ in range(3):
        assert resolver.find("node:7701") is None
    for number in range(2 * LOOKUPS_MAX):
        assert resolver.find(f"nowhere-{number}:7701") is None
    await until(lambda: len(server.asked) == LOOKUPS_MAX)
    server.answers.set()
    found: list[ResolvedAddress] = []

    def is_found() -> bool:
        if (place := resolver.find("node:7701")) is not None:
            found.append(place)
        return bool(found)

    await until(is_found)
    assert found == [RESOLVED]


async def test_unread_dns_results_expire_and_stop_counting_towards_the_lookup_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    server = Server()
    server.answers.set()
    resolver = Resolver(server)
    for number in range(LOOKUPS_MAX):
        resolver.find(f"gone-{number}:7701")
    await until(lambda: all(resolver._lookups.values()))
    assert resolver.find("node:7701") is None
    assert "node:7701" not in server.asked
    later = monotonic() + LOOKUP_RESULT_TTL_S + 1
    monkeypatch.setattr(sockets, "monotonic", lambda: later)
    assert resolver.find("node:7701") is None
    await until(lambda: "node:7701" in server.asked)


async def test_failed_host_lookup_raises_an_error_once_and_is_then_retried() -> None:
    server = Server()
    server.answers.set()
    resolver = Resolver(server)

    def is_refused() -> bool:
        try:
            assert resolver.find("nowhere:7701") is None
        except OSError:
            return True
        return False

    await until(is_refused)
    assert resolver.find("nowhere:7701") is None
    await until(lambda: server.asked == ["nowhere:7701"] * 2)
