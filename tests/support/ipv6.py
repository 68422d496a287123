"""Helpers for tests that need the host's IPv6 loopback address."""

import socket

import pytest


def ipv6_socket(kind: int = socket.SOCK_STREAM) -> socket.socket:
    """Return an IPv6-only socket that tries to share its port. Skip the test if ::1 is missing."""
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.bind(("::1", 0))
    except OSError:
        pytest.skip("this host has no IPv6")
    sock = socket.socket(socket.AF_INET6, kind)
    sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    return sock
