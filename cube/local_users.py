"""Decide whether a connection to a loopback port comes from this user."""

import contextlib
import ipaddress
import os
import socket
import subprocess
import sys
from pathlib import Path

HAS_PROC: bool = sys.platform == "linux"
LSOF_TIMEOUT_S = 5.0

_End = tuple[str, int]  # a host and a port


def is_own(connection: socket.socket) -> bool:
    """Return True if the peer is known to be this user, the one who ran sudo, or root on Linux."""
    users = {os.getuid(), int(os.environ.get("SUDO_UID") or os.getuid())}
    try:
        peer, own = connection.getpeername()[:2], connection.getsockname()[:2]
        if HAS_PROC:
            return _owner(peer, own) in {0, *users}
        return _is_open_by(users, peer, own)
    except OSError, subprocess.TimeoutExpired:
        return False


def _owner(local: _End, remote: _End) -> int | None:
    """Return the uid of the TCP socket with this local and remote address. See proc_net(5)."""
    for table in ("tcp", "tcp6"):  # IPv6 sockets can connect to IPv4 ports too
        with contextlib.suppress(FileNotFoundError):  # the kernel has no IPv6
            for line in Path("/proc/net", table).read_text().splitlines()[1:]:
                fields = line.split()
                if _is_end(fields[1], local) and _is_end(fields[2], remote):
                    # A socket without an inode has lost its process, and always shows uid 0.
                    return int(fields[7]) if int(fields[9]) else None
    return None


def _is_end(text: str, end: _End) -> bool:
    host, _, port = text.partition(":")
    if int(port, 16) != end[1]:
        return False
    words = (int(host[at : at + 8], 16) for at in range(0, len(host), 8))
    address = ipaddress.ip_address(b"".join(word.to_bytes(4, sys.byteorder) for word in words))
    return (getattr(address, "ipv4_mapped", None) or address) == ipaddress.ip_address(end[0])


def _is_open_by(users: set[int], local: _End, remote: _End) -> bool:
    """Return True if a process of these users has the socket with these ends. For macOS."""
    of_users = ",".join(map(str, users))
    argv = ["lsof", "-nP", "-Fn", "-a", f"-u{of_users}", f"-iTCP:{local[1]}"]
    listed = subprocess.run(
        argv, capture_output=True, text=True, timeout=LSOF_TIMEOUT_S, check=False
    )
    ends = (
        f"[{host}]:{port}" if ":" in host else f"{host}:{port}" for host, port in (local, remote)
    )
    return f"n{'->'.join(ends)}" in listed.stdout.splitlines()
