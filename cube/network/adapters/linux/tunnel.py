"""Manage a node's WireGuard interface, using the kernel module or else wireguard-go.

wireguard-go outlives the agent, and the next agent finds it again. These functions block, so call
them in a thread.
"""

import contextlib
import ctypes
import os
import socket
from pathlib import Path

from cube.model.errors import Unavailable
from cube.model.network.addressing import MeshKind
from cube.network.adapters.linux.tools import attempt, find, run

# Debian 12's wireguard-go keeps the default buffer size and drops thousands of packets per second.
SOCKET_BUFFER_BYTES = 7 << 20
PIDFD_GETFD = 438  # system call number, identical on all architectures
SO_SNDBUFFORCE, SO_RCVBUFFORCE = (
    32,
    33,
)  # these options override the host's limits; the socket module does not define them


def kind() -> tuple[MeshKind, str]:
    """Return the kind of WireGuard on this host, with a warning if WireGuard is slow or missing.

    The only reliable test is to create and delete an interface.
    """
    # use a unique name, since other agents on this host may run the same test
    probe = f"wg{os.getpid()}"
    if find("wg") is None:
        return MeshKind.NONE, "no connectivity to other hosts: install wireguard-tools"
    result = attempt("ip", "link", "add", probe, "type", "wireguard")
    if result.returncode == 0:
        run("ip", "link", "del", probe)
        return MeshKind.KERNEL, ""
    if find("wireguard-go") is not None and Path("/dev/net/tun").exists():
        return MeshKind.USERSPACE, "slow traffic between hosts: the kernel has no WireGuard"
    return (
        MeshKind.NONE,
        "no connectivity to other hosts: the kernel has no WireGuard; install wireguard-go",
    )


def make(name: str) -> None:
    """Create the WireGuard interface, falling back to wireguard-go."""
    result = attempt("ip", "link", "add", name, "type", "wireguard")
    if result.returncode == 0:
        return
    if find("wireguard-go") is None:
        raise Unavailable("the kernel has no WireGuard: install wireguard-go")
    run("wireguard-go", name)  # wireguard-go daemonises once the interface exists


def configure(name: str, configuration: str) -> None:
    run("wg", "syncconf", name, "/dev/stdin", text=configuration)
    for pid in _wireguard_go_pids(name):
        _enlarge_buffers(pid)  # wireguard-go reopens its sockets whenever its port is set


def _wireguard_go_pids(name: str) -> list[int]:
    """Return the ids of the wireguard-go processes for the interface in this network namespace.

    Other namespaces may have an interface with the same name.
    """
    namespace = os.stat("/proc/self/ns/net").st_ino
    pids = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            with contextlib.suppress(OSError):
                argv = (entry / "cmdline").read_bytes().split(b"\0")
                if (
                    argv[0].endswith(b"wireguard-go")
                    and name.encode() in argv[1:]
                    and (entry / "ns/net").stat().st_ino == namespace
                ):
                    pids.append(int(entry.name))
    return pids


def _enlarge_buffers(pid: int) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    # Ignore errors, because the process may have exited and small buffers only reduce its speed.
    with contextlib.suppress(OSError):
        pidfd = os.pidfd_open(pid)
        try:
            for entry in os.listdir(f"/proc/{pid}/fd"):
                with contextlib.suppress(OSError):  # the descriptor may have been closed already
                    if os.readlink(f"/proc/{pid}/fd/{entry}").startswith("socket:"):
                        _enlarge(libc.syscall(PIDFD_GETFD, pidfd, int(entry), 0))
        finally:
            os.close(pidfd)


def _enlarge(fd: int) -> None:
    if fd < 0:
        return
    with socket.socket(fileno=fd) as sock:
        if sock.type == socket.SOCK_DGRAM:
            for option in (SO_SNDBUFFORCE, SO_RCVBUFFORCE):
                sock.setsockopt(socket.SOL_SOCKET, option, SOCKET_BUFFER_BYTES)
