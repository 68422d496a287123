"""The WireGuard of one node: the kernel's, or else wireguard-go, which goes on without the agent, and which
the next one finds again. Blocking; for a thread."""

from __future__ import annotations

import contextlib
import ctypes
import os
import socket
from pathlib import Path

from cube.model.errors import Unavailable
from cube.model.network.addressing import MeshKind
from cube.network.adapters.linux.tools import attempt, find, run

# Debian 12's wireguard-go asks for none, and loses thousands of packets a second for it.
SOCKET_BUFFER_BYTES = 7 << 20
PIDFD_GETFD = 438  # the system call's number, the same on all architectures since it is a new one
SO_SNDBUFFORCE, SO_RCVBUFFORCE = (
    32,
    33,
)  # beyond the host's limits; the socket module does not name them


def kind() -> tuple[MeshKind, str]:
    """What this host has, and what there is to say about it. An interface is made and removed to find out:
    nothing else says for sure."""
    probe = f"wg{os.getpid()}"  # other agents of this host may look as well
    if find("wg") is None:
        return MeshKind.NONE, "no way to other hosts: install wireguard-tools"
    done = attempt("ip", "link", "add", probe, "type", "wireguard")
    if done.returncode == 0:
        run("ip", "link", "del", probe)
        return MeshKind.KERNEL, ""
    if find("wireguard-go") is not None and Path("/dev/net/tun").exists():
        return MeshKind.USERSPACE, "slow between hosts: the kernel has no WireGuard"
    return MeshKind.NONE, "no way to other hosts: the kernel has no WireGuard; install wireguard-go"


def make(name: str) -> None:
    """The interface is there."""
    done = attempt("ip", "link", "add", name, "type", "wireguard")
    if done.returncode == 0:
        return
    if find("wireguard-go") is None:
        raise Unavailable("the kernel has no WireGuard: install wireguard-go")
    run("wireguard-go", name)  # returns once the interface is there, and goes on behind our back


def configure(name: str, configuration: str) -> None:
    run("wg", "syncconf", name, "/dev/stdin", text=configuration)
    for pid in _userspace(name):
        _enlarge_buffers(pid)  # each time: it opens its sockets anew when it is told its port


def _userspace(name: str) -> list[int]:
    """The process behind the interface: of this network namespace, for the same name may be in others."""
    here, found = os.stat("/proc/self/ns/net").st_ino, []
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            with contextlib.suppress(OSError):
                words = (entry / "cmdline").read_bytes().split(b"\0")
                if (
                    words[0].endswith(b"wireguard-go")
                    and name.encode() in words[1:]
                    and (entry / "ns/net").stat().st_ino == here
                ):
                    found.append(int(entry.name))
    return found


def _enlarge_buffers(pid: int) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    with contextlib.suppress(OSError):  # it may end meanwhile, and works without, if slowly
        pidfd = os.pidfd_open(pid)
        try:
            for entry in os.listdir(f"/proc/{pid}/fd"):
                with contextlib.suppress(OSError):  # it opens and closes some all the time
                    if os.readlink(f"/proc/{pid}/fd/{entry}").startswith("socket:"):
                        _enlarge(libc.syscall(PIDFD_GETFD, pidfd, int(entry), 0))
        finally:
            os.close(pidfd)


def _enlarge(fd: int) -> None:
    if fd < 0:
        return
    with socket.socket(fileno=fd) as one:
        if one.type == socket.SOCK_DGRAM:
            for option in (SO_SNDBUFFORCE, SO_RCVBUFFORCE):
                one.setsockopt(socket.SOL_SOCKET, option, SOCKET_BUFFER_BYTES)
