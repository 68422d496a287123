"""The networks that test agents run on, either loopback or one simulated host per agent.

A host is a network namespace with one interface. All hosts are attached to a bridge in a separate
namespace, and the clients have a namespace of their own. The machine's own namespace is never
changed. Partitions and packet loss are simulated by nftables rules that silently drop packets at
the receiver. A host behind NAT has a router, which is one more namespace.
"""

import contextlib
import ctypes
import os
import socket
import subprocess
import threading
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Protocol

from tests.support.ports import free_ports
from tests.support.programs import why_missing

_CLONE_NEWNET = 0x40000000
_NAMESPACES = Path("/run/netns")
_PREFIX = "cubefault"
CLIENTS = "10.99.0.250"
_CHAIN = "add table inet cube; add chain inet cube in { type filter hook input priority 0; }"


class Network(Protocol):
    """The network that a test cluster runs on. Hosts are numbered from 1."""

    is_loopback: bool

    def address(self, number: int) -> str: ...

    def ports(self) -> tuple[int, int, int]:
        """Return the HTTP, Raft and gossip ports for a new agent."""
        ...

    def wrap(self, number: int, command: list[str]) -> list[str]:
        """Return a command line that runs `command` on the given host, without an extra process."""
        ...

    def dial(self, address: str, port: int, timeout_s: float) -> socket.socket:
        """Open a client connection. Raise OSError if it fails."""
        ...

    def close(self) -> None: ...


class Loopback:
    is_loopback = True

    def address(self, number: int) -> str:
        return "127.0.0.1"

    def ports(self) -> tuple[int, int, int]:
        http, raft, gossip = free_ports(3)
        return http, raft, gossip

    def wrap(self, number: int, command: list[str]) -> list[str]:
        return command

    def dial(self, address: str, port: int, timeout_s: float) -> socket.socket:
        return socket.create_connection((address, port), timeout_s)

    def close(self) -> None:
        pass


class Hosts:
    """A network of `count` simulated hosts. Call close() to remove them.

    `nat` puts all hosts, or those with the given numbers, behind 1:1 NAT. Such a host has only
    local_address(), and its router has address(). The routers do no hairpin NAT, so a host cannot
    reach its own public address.
    """

    is_loopback = False
    _instances = 0
    _lock = threading.Lock()

    def __init__(self, count: int, *, nat: bool | Collection[int] = False) -> None:
        remove_stale_namespaces()
        with Hosts._lock:
            Hosts._instances += 1
            self._name = namespace_name(str(Hosts._instances))
        self.count = count
        self._behind_nat = range(1, count + 1) if nat is True else nat or ()
        try:
            self._make()
        except BaseException:
            self.close()
            raise

    def _make(self) -> None:
        switch = self._namespace("switch")
        _ip("netns", "add", switch)
        _ip("-n", switch, "link", "add", "br0", "type", "bridge")
        _ip("-n", switch, "link", "set", "br0", "up")
        self._plug(self._namespace("clients"), CLIENTS, "clients")
        for number in range(1, self.count + 1):
            if number in self._behind_nat:
                self._plug_behind_router(number)
            else:
                self._plug(self._namespace(number), self.address(number), f"port{number}")
            self._nft(number, _CHAIN)

    def _plug(self, namespace: str, address: str, port: str) -> None:
        switch = self._namespace("switch")
        _add_host(namespace, address, switch, port)
        _ip("-n", switch, "link", "set", port, "master", "br0", "up")

    def _plug_behind_router(self, number: int) -> None:
        host, router = self._namespace(number), self._namespace(f"router{number}")
        gateway = f"192.168.{number}.1"
        self._plug(router, self.address(number), f"port{number}")
        _add_host(host, self.local_address(number), router, "lan")
        _ip("-n", router, "addr", "add", f"{gateway}/24", "dev", "lan")
        _ip("-n", router, "link", "set", "lan", "up")
        _ip("-n", host, "route", "add", "default", "via", gateway)
        with inside(router):
            Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
        self.forward(number)

    def forward(self, number: int, ports: Collection[str] | None = None) -> None:
        """Make the host's router forward only `ports`, such as "7700/tcp", or all if it is None.

        The router silently drops other new connections from outside.
        """
        pairs = (port.split("/") for port in ports or ())
        matches = [""] if ports is None else [f"{kind} dport {port}" for port, kind in pairs]
        dnat = f"dnat to {self.local_address(number)}"
        rules = "".join(f"iifname eth0 {match} {dnat}; " for match in matches)
        table = f"""table ip router; delete table ip router; table ip router {{
            chain inbound {{ type nat hook prerouting priority dstnat; {rules} }}
            chain outbound {{ type nat hook postrouting priority srcnat; oifname eth0 masquerade; }}
            chain own {{ type filter hook input priority filter; policy drop; }}
        }}"""
        _run("nsenter", f"--net={_NAMESPACES / self._namespace(f'router{number}')}", "nft", table)

    def _namespace(self, which: int | str) -> str:
        return f"{self._name}-{which}"

    def space(self, number: int) -> str:
        """Return the name of the host's network namespace."""
        return self._namespace(number)

    def close(self) -> None:
        for path in _NAMESPACES.glob(f"{self._name}-*"):
            subprocess.run(["ip", "netns", "del", path.name], check=False, capture_output=True)

    def address(self, number: int) -> str:
        return f"10.99.0.{number}"

    def local_address(self, number: int) -> str:
        """Return the address of the host's own interface."""
        return f"192.168.{number}.2" if number in self._behind_nat else self.address(number)

    def ports(self) -> tuple[int, int, int]:
        return 7700, 7701, 7702

    def wrap(self, number: int, command: list[str]) -> list[str]:
        # Avoid `ip netns exec`, because it creates a mount namespace that would keep every test
        # disk mounted.
        return ["nsenter", f"--net={_NAMESPACES / self._namespace(number)}", "--", *command]

    def dial(self, address: str, port: int, timeout_s: float) -> socket.socket:
        with inside(self._namespace("clients")):
            sock = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
        try:
            sock.settimeout(timeout_s)
            sock.connect((address, port))
        except BaseException:
            sock.close()
            raise
        return sock

    def outside(self) -> contextlib.AbstractContextManager[None]:
        """Return a context manager that moves this thread into the clients' network namespace."""
        return inside(self._namespace("clients"))

    def witness(self) -> tuple[socket.socket, str]:
        """Return a UDP socket and its address, which every host can reach even during a partition."""
        with inside(self._namespace("clients")):
            sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        sock.bind((CLIENTS, 0))
        return sock, f"{CLIENTS}:{sock.getsockname()[1]}"

    # Network faults, which last until heal() is called

    def cut(self, source: int, target: int) -> None:
        """Drop all packets from `source` to `target`. The opposite direction is unaffected."""
        self._nft(target, f"add rule inet cube in ip saddr {self.address(source)} drop")

    def set_plugged(self, number: int, is_plugged: bool) -> None:
        """Connect or disconnect the host's cable. heal() does not affect it."""
        state = "up" if is_plugged else "down"
        _ip("-n", self._namespace("switch"), "link", "set", f"port{number}", state)

    def lose(self, percent: int) -> None:
        """Randomly drop `percent` of the packets between hosts. Client traffic is unaffected."""
        peers = ", ".join(self.address(number) for number in range(1, self.count + 1))
        rule = f"ip saddr {{ {peers} }} numgen random mod 100 < {percent} drop"
        for number in range(1, self.count + 1):
            self._nft(number, f"add rule inet cube in {rule}")

    def heal(self) -> None:
        for number in range(1, self.count + 1):
            self._nft(number, f"{_CHAIN}; flush chain inet cube in")

    def _nft(self, number: int, command: str) -> None:
        _run(*self.wrap(number, ["nft", command]))


def why_no_hosts() -> str:
    """Return the reason why this machine cannot simulate hosts, or "" if it can."""
    if os.geteuid() != 0:
        return "needs root, to make hosts of network namespaces"
    if reason := why_missing("ip", "nft", "nsenter"):
        return reason
    try:
        Hosts(1).close()
    except (OSError, subprocess.CalledProcessError) as error:
        return f"network namespaces do not work here: {error}"
    return ""


def namespace_name(label: str) -> str:
    """Return a namespace name that includes this process's pid, to allow cleanup after a crash."""
    return f"{_PREFIX}-{os.getpid()}-{label}"


def remove_stale_namespaces() -> None:
    """Remove the network namespaces of test processes that no longer exist."""
    for path in _NAMESPACES.glob(f"{_PREFIX}-*"):
        pid = path.name.split("-")[1]
        if not Path("/proc", pid).exists():
            subprocess.run(["ip", "netns", "del", path.name], check=False, capture_output=True)


@contextlib.contextmanager
def inside(namespace: str) -> Iterator[None]:
    """Move the calling thread into the network namespace for the duration of the block."""
    libc = ctypes.CDLL(None, use_errno=True)

    def enter(descriptor: int) -> None:
        if libc.setns(descriptor, _CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), f"cannot enter {namespace}")

    own = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
    try:
        other = os.open(_NAMESPACES / namespace, os.O_RDONLY)
        try:
            enter(other)
            try:
                yield
            finally:
                enter(own)
        finally:
            os.close(other)
    finally:
        os.close(own)


def _add_host(namespace: str, address: str, other: str, port: str) -> None:
    """Create a namespace whose eth0 leads to the new interface `port` in the namespace `other`."""
    _ip("netns", "add", namespace)
    _ip("-n", other, "link", "add", port, "type", "veth", "peer", "eth0", "netns", namespace)
    _ip("-n", namespace, "addr", "add", f"{address}/24", "dev", "eth0")
    _ip("-n", namespace, "link", "set", "lo", "up")
    _ip("-n", namespace, "link", "set", "eth0", "up")


def _ip(*arguments: str) -> None:
    _run("ip", *arguments)


def _run(*command: str) -> None:
    done = subprocess.run(command, check=False, capture_output=True, text=True)
    if done.returncode:
        raise OSError(f"{' '.join(command)}: {done.stderr.strip()}")
