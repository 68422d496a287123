"""Which program of this host has a port, as the kernel tells it: its name and pid, and no more."""

from __future__ import annotations

import contextlib
import ipaddress
import os
import pwd
from collections.abc import Iterator

from cube.drivers.process.host import read_text
from cube.model.job import Protocol

LOOKS_MAX = 100_000  # open files: a fifth of a second, and a host with more is told without a name
NAME_CHARS_MAX = 100
_TASK = "CUBE_TASK_NAME="
_ENDED = "06"  # TIME_WAIT: a connection that nobody has any more


def user_of(host: str, port: int, protocol: Protocol) -> str:
    """`nginx (pid 812)`, `task shop.web.0 (pid 90)`, `a program of www-data` where this process may not see
    more; empty: nobody, or nobody of this host."""
    owners = {inode: uid for inode, uid, _ in _sockets(host, port, protocol)}
    if not owners:
        return ""
    pid = _pid_of({f"socket:[{inode}]" for inode in owners})
    if pid == os.getpid():
        return "this node's agent"
    if pid:
        return f"{_name_of(pid)} (pid {pid})"
    uid = next(iter(owners.values()))
    with contextlib.suppress(KeyError):
        return f"a program of {pwd.getpwuid(uid).pw_name}"
    return f"a program of user {uid}"


def is_used_outside(
    port: int, protocol: Protocol, networks: tuple[str, ...], *, connections: bool = True
) -> bool:
    """Return whether a socket has this port at an IPv4 address outside of these networks."""
    ours = [ipaddress.IPv4Network(network) for network in networks]
    sockets = _sockets("0.0.0.0", port, protocol, connections=connections)
    used = [at for _, _, at in sockets if at.version == 4]
    return any(all(at not in network for network in ours) for at in used)


def _sockets(
    host: str, port: int, protocol: Protocol, *, connections: bool = True
) -> Iterator[tuple[str, int, ipaddress.IPv4Address | ipaddress.IPv6Address]]:
    """Yield the inode, user and address of each socket that keeps others from this port."""
    try:
        wanted = ipaddress.ip_address(host)
    except ValueError:
        wanted = ipaddress.IPv4Address(0)
    for family in ("", "6"):
        for line in read_text(f"/proc/net/{protocol}{family}").splitlines()[1:]:
            fields = line.split()
            address, _, number = fields[1].partition(":")
            if int(number, 16) != port or fields[3] == _ENDED:
                continue
            if not connections and not fields[2].endswith(":0000"):  # it has a remote port
                continue
            at = _address(address)
            if at.is_unspecified or wanted.is_unspecified or at == wanted:
                yield fields[9], int(fields[7]), at


def _address(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    """The kernel writes words of four bytes, each in the order of this machine."""
    words = (text[at : at + 8] for at in range(0, len(text), 8))
    raw = b"".join(int(word, 16).to_bytes(4, "little") for word in words)
    found = ipaddress.ip_address(raw)
    return getattr(found, "ipv4_mapped", None) or found


def _pid_of(sockets: set[str]) -> int:
    """The first process that has one of them: of a server with workers, the one that started them."""
    looks = 0
    for pid in sorted(int(name) for name in os.listdir("/proc") if name.isdigit()):
        with contextlib.suppress(OSError), os.scandir(f"/proc/{pid}/fd") as files:
            for file in files:
                looks += 1
                if looks > LOOKS_MAX:
                    return 0
                with contextlib.suppress(OSError):
                    if os.readlink(file.path) in sockets:
                        return pid
    return 0


def _name_of(pid: int) -> str:
    """Its program's, or the task's that it is of, in this cluster or another one."""
    for entry in read_text(f"/proc/{pid}/environ").split("\0"):
        if entry.startswith(_TASK):
            return f"task {_plain(entry.removeprefix(_TASK))}"
    return _plain(read_text(f"/proc/{pid}/comm").strip()) or "a program"


def _plain(text: str) -> str:
    """Programs choose their names: no control characters."""
    return "".join(char if char.isprintable() else "?" for char in text[:NAME_CHARS_MAX])
