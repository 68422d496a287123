"""A test that PySyncObj leaves the standard library as it was."""

import importlib
import socket


def test_addresses_can_be_formatted_after_the_library_is_imported() -> None:
    importlib.import_module("cube.raft")
    assert socket.inet_ntop(socket.AF_INET6, bytes(15) + b"\x01") == "::1"
