import socket

import pytest

from cube.model.job import Protocol
from cube.worker.adapters.host_ports import port_free

KINDS = {Protocol.TCP: socket.SOCK_STREAM, Protocol.UDP: socket.SOCK_DGRAM}


@pytest.mark.parametrize("protocol", list(Protocol))
@pytest.mark.parametrize("address", ["127.0.0.1", "0.0.0.0"])
def test_port_is_taken_while_bound_and_free_after_close(protocol: Protocol, address: str) -> None:
    with socket.socket(socket.AF_INET, KINDS[protocol]) as owner:
        owner.bind((address, 0))
        port = owner.getsockname()[1]
        if protocol is Protocol.TCP:
            owner.listen()
        assert not port_free("127.0.0.1", port, protocol)
    assert port_free("127.0.0.1", port, protocol)


def test_bound_port_stays_free_for_other_protocols_and_addresses() -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as owner:
        owner.bind(("127.0.0.1", 0))
        owner.listen()
        port = owner.getsockname()[1]
        assert port_free("127.0.0.1", port, Protocol.UDP)
        assert port_free("127.0.0.2", port, Protocol.TCP)


def test_connection_in_time_wait_does_not_block_the_port() -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as owner:
        # Servers normally set this option.
        owner.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        owner.bind(("127.0.0.1", 0))
        owner.listen()
        port = owner.getsockname()[1]
        client = socket.create_connection(("127.0.0.1", port))
        served, _ = owner.accept()
        served.close()  # closing the server side first leaves it in TIME_WAIT
        client.close()
    assert port_free("127.0.0.1", port, Protocol.TCP)


def test_port_check_falls_back_to_all_interfaces_if_the_address_is_not_local() -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as owner:
        owner.bind(("127.0.0.1", 0))
        owner.listen()
        port = owner.getsockname()[1]
        assert not port_free("192.0.2.1", port, Protocol.TCP)
    assert port_free("192.0.2.1", port, Protocol.TCP)
