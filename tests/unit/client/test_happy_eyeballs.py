"""Tests for connecting to several addresses in parallel and using the first that accepts."""

import contextlib
import socket
from collections.abc import Iterator

import pytest

from cube.client.happy_eyeballs import dial

TIMEOUT_S = 30.0


@contextlib.contextmanager
def listening() -> Iterator[tuple[str, int]]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener.getsockname()[:2]


@contextlib.contextmanager
def dead() -> Iterator[tuple[str, int]]:
    """Yield an address that behaves like a powered-off host.

    Its accept queue is full, so the kernel ignores new connection attempts.
    """
    with contextlib.ExitStack() as stack:
        listener = stack.enter_context(socket.socket())
        listener.bind(("127.0.0.1", 0))
        listener.listen(0)
        for _ in range(8):
            filler = stack.enter_context(socket.socket())
            filler.setblocking(False)
            _ = filler.connect_ex(listener.getsockname())
        yield listener.getsockname()


@contextlib.contextmanager
def closed() -> Iterator[tuple[str, int]]:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        yield probe.getsockname()


def test_unresponsive_host_does_not_delay_connecting_to_the_next_host() -> None:
    with dead() as first, listening() as second:
        found = dial([first, second], TIMEOUT_S)
        assert found.winner == 1 and found.connection is not None
        assert found.connection.getpeername() == second
        assert found.connection.gettimeout() == TIMEOUT_S
        assert found.failures == {}  # the attempt to connect to the first host has not failed yet
        found.connection.close()


def test_dialling_several_addresses_picks_the_first_one_that_is_reachable() -> None:
    with closed() as first, listening() as second, listening() as third:
        found = dial([first, second, third], TIMEOUT_S)
        assert found.winner == 1 and found.connection is not None
        assert isinstance(found.failures[0], ConnectionRefusedError)
        found.connection.close()


def test_dialling_reports_each_failure_when_no_address_is_reachable() -> None:
    with closed() as first, dead() as second:
        found = dial([first, second, ("no such host", 1), ("x" * 70, 1)], 0.3)
        assert found.winner is None and found.connection is None
        assert isinstance(found.failures[0], ConnectionRefusedError)
        assert isinstance(found.failures[1], TimeoutError)
        assert set(found.failures) == {0, 1, 2, 3}


def test_dialling_an_empty_list_of_addresses_returns_no_connection() -> None:
    assert dial([], 1.0).winner is None


@pytest.mark.parametrize("host", ["localhost", "127.0.0.1"])
def test_dialling_a_hostname_succeeds_if_any_of_its_ip_addresses_is_reachable(host: str) -> None:
    with listening() as (_, port):
        found = dial([(host, port)], TIMEOUT_S)
        assert found.winner == 0 and found.failures == {} and found.connection is not None
        found.connection.close()
