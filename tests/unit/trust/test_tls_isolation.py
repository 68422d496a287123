"""A test that a broken TLS connection leaves the thread's other connections alone.

Only a Python with a recent OpenSSL has the fault, such as the single file's or the newest one.
"""

import contextlib
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from cube.tls import new_context, unauthenticated_context
from tests.support.site_certificates import signed


def test_broken_pipe_is_not_raised_again_by_another_connection(tmp_path: Path) -> None:
    (tmp_path / "server.pem").write_bytes(signed("shop.org"))
    server = new_context(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(tmp_path / "server.pem")
    server.num_tickets = 0  # as in the agent; reading a ticket would hide the fault
    with contextlib.ExitStack() as stack, ThreadPoolExecutor(1) as pool:

        def connect() -> tuple[ssl.SSLSocket, ssl.SSLSocket]:
            ours, theirs = socket.socketpair()
            accepted = pool.submit(server.wrap_socket, theirs, server_side=True)
            client = stack.enter_context(unauthenticated_context().wrap_socket(ours))
            return client, stack.enter_context(accepted.result())

        (broken, peer), (healthy, _) = connect(), connect()
        peer.close()
        with pytest.raises(OSError):
            broken.sendall(b"lost")
        healthy.setblocking(False)
        with pytest.raises(ssl.SSLWantReadError):
            healthy.recv(1)
