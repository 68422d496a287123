"""Find the name and pid of the program that uses a host port, by reading /proc."""

import contextlib
import ipaddress
import os
import pwd
from collections.abc import Iterator

from cube.drivers.process.host import read_text
from cube.model.job import Protocol
from cube.ports.host_ports import PortUser

# maximum number of open files to scan (about 0.2 s); beyond that, the program is not identified
SCANNED_FILES_MAX = 100_000
NAME_CHARS_MAX = 100
_TASK = "CUBE_TASK_NAME="
_TIME_WAIT = "06"  # TIME_WAIT: the connection no longer belongs to any process


def user_of(host: str, port: int, protocol: Protocol) -> PortUser:
    """Return the program that uses the port, which has no name if none is found.

    Examples are `nginx (pid 812)` and `task shop.web.0 (pid 90)`. If this process lacks permission
    to see the details, the result is like `a program run by www-data`.
    """
    owners = {inode: uid for inode, uid, _ in _sockets(host, port, protocol)}
    if not owners:
        return PortUser()
    pid = _pid_of({f"socket:[{inode}]" for inode in owners})
    if pid == os.getpid():
        return PortUser("this node's agent")
    if pid:
        return PortUser(_name_of(pid), pid)
    uid = next(iter(owners.values()))
    with contextlib.suppress(KeyError):
        return PortUser(f"a program run by {pwd.getpwuid(uid).pw_name}")
    return PortUser(f"a program run by user {uid}")


def is_used_outside(
    port: int,
    protocol: Protocol,
    networks: tuple[str, ...],
    *,
    connections: bool = True,
    host: str = "0.0.0.0",
) -> bool:
    """Return True if this port of `host` is in use at an IPv4 address outside `networks`."""
    parsed_networks = [ipaddress.IPv4Network(network) for network in networks]
    sockets = _sockets(host, port, protocol, connections=connections)
    used = [at for _, _, at in sockets if at.version == 4]
    return any(all(at not in network for network in parsed_networks) for at in used)


def _sockets(
    host: str, port: int, protocol: Protocol, *, connections: bool = True
) -> Iterator[tuple[str, int, ipaddress.IPv4Address | ipaddress.IPv6Address]]:
    """Yield the inode, user id and address of each socket that occupies this port."""
    try:
        wanted = ipaddress.ip_address(host)
    except ValueError:
        wanted = ipaddress.IPv4Address(0)
    for family in ("", "6"):
        for line in read_text(f"/proc/net/{protocol}{family}").splitlines()[1:]:
            fields = line.split()
            address, _, number = fields[1].partition(":")
            if int(number, 16) != port or fields[3] == _TIME_WAIT:
                continue
            # a socket with a remote port is a connection rather than a listener
            if not connections and not fields[2].endswith(":0000"):
                continue
            at = _address(address)
            if at.is_unspecified or wanted.is_unspecified or at == wanted:
                yield fields[9], int(fields[7]), at


def _address(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    """Parse an address from /proc/net, which is written as 32-bit words in host byte order."""
    words = (text[at : at + 8] for at in range(0, len(text), 8))
    raw = b"".join(int(word, 16).to_bytes(4, "little") for word in words)
    found = ipaddress.ip_address(raw)
    return getattr(found, "ipv4_mapped", None) or found


def _pid_of(sockets: set[str]) -> int:
    """Return the lowest pid that has one of the sockets open, or 0 if none is found.

    For a server with worker processes, this is normally the parent process.
    """
    scanned = 0
    for pid in sorted(int(name) for name in os.listdir("/proc") if name.isdigit()):
        with contextlib.suppress(OSError), os.scandir(f"/proc/{pid}/fd") as files:
            for file in files:
                scanned += 1
                if scanned > SCANNED_FILES_MAX:
                    return 0
                with contextlib.suppress(OSError):
                    if os.readlink(file.path) in sockets:
                        return pid
    return 0


def _name_of(pid: int) -> str:
    """Return the name of the Cube task (of any cluster) that owns the process, or the program name."""
    for entry in read_text(f"/proc/{pid}/environ").split("\0"):
        if entry.startswith(_TASK):
            return f"task {_printable(entry.removeprefix(_TASK))}"
    return _printable(read_text(f"/proc/{pid}/comm").strip()) or "a program"


def _printable(text: str) -> str:
    """Truncate a name and replace control characters, because programs choose their own names."""
    return "".join(char if char.isprintable() else "?" for char in text[:NAME_CHARS_MAX])
