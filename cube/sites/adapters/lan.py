"""Hold the floating address on a Linux host, and ask the LAN who has it (RFC 5227).

This implements `Lan` from cube.sites.core.floating.
"""

import asyncio
import contextlib
import errno
import fcntl
import ipaddress
import os
import re
import socket
import struct
import sys
import time
from asyncio.subprocess import DEVNULL, PIPE, Process
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor

import psutil

from cube.drivers.process.spawning import PACKAGE_ROOT
from cube.host.interfaces import (
    SERVER_CODE,
    arp_socket,
    broadcast_arp,
    host_addresses,
    remove_floating,
)
from cube.model.errors import Unavailable
from cube.model.network.floating import AddressReport, Hindrance

# RFC 5227 waits for seconds, but the site is down meanwhile, and wired hosts answer at once.
PROBES = 3
PROBE_S = 0.1
ADD_S = 2.0  # includes the start of the process that adds the address
PACKET_BYTES_MAX = 64

_SIOCGIFFLAGS = 0x8913
_IFF_BROADCAST = 0x2
_IFF_RUNNING = 0x40
_IFF_NOARP = 0x80
# Each host has these networks to itself, even if their ranges are the same.
_LOCAL_BRIDGE = re.compile(r"docker|br-[0-9a-f]{12}|cbr-|podman|cni-podman|virbr")


class LinuxLan:
    """The interface whose network contains the floating address, as `inspect` last found it."""

    def __init__(self) -> None:
        self._interface = 0
        self._adder: Process | None = None  # see cube.host.interfaces
        # A renewal must not wait behind the long jobs of the shared threads.
        self._thread = ThreadPoolExecutor(1, "floating")

    def _in_thread[T](self, function: Callable[..., T], *arguments: object) -> Awaitable[T]:
        return asyncio.get_running_loop().run_in_executor(self._thread, function, *arguments)

    async def inspect(self, address: str, *, probes: bool) -> AddressReport:
        """Find the address's interface, and report what keeps this host from holding it."""
        try:
            found = await self._in_thread(_find_interface, address)
            if isinstance(found, Hindrance):
                return AddressReport(address, found)
            self._interface = found
            mac = await self._in_thread(_probe, address, found, PROBES if probes else 0)
        except PermissionError:
            return AddressReport(address, Hindrance.NOT_ROOT)
        except OSError as error:
            return AddressReport(address, Hindrance.FAILED, f"ARP failed: {error.strerror}")
        return AddressReport(address, Hindrance.IN_USE if mac else None, mac)

    async def add(self, address: str, until_ms: int, *, announces: bool) -> None:
        """Add the address, which expires by `until_ms` (monotonic). May raise Unavailable."""
        line = f"{address} {self._interface} {until_ms} {announces:d}\n"
        try:
            async with asyncio.timeout(ADD_S):
                answer = await self._ask_adder(line)
            if code := int(answer or errno.ETIMEDOUT):
                raise OSError(code, os.strerror(code))
        except OSError as error:
            await self.close()
            raise Unavailable(f"cannot add the address: {error.strerror or 'timed out'}") from error

    async def _ask_adder(self, line: str) -> bytes:
        if self._adder is None:
            self._adder = await asyncio.create_subprocess_exec(
                *(sys.executable, "-I", "-S", "-c", SERVER_CODE, PACKAGE_ROOT, str(os.getpid())),
                "cube-floating-address",
                stdin=PIPE,
                stdout=PIPE,
                stderr=DEVNULL,
                env={},
                start_new_session=True,
            )
        assert self._adder.stdin is not None
        assert self._adder.stdout is not None
        self._adder.stdin.write(line.encode())
        return await self._adder.stdout.readline()

    async def remove(self, address: str) -> bool:
        await self.close()  # or it might still add the address
        try:
            return await self._in_thread(_remove, address)
        except OSError as error:
            raise Unavailable(f"cannot remove the address: {error.strerror}") from error

    async def close(self) -> None:
        if (adder := self._adder) is not None:
            with contextlib.suppress(ProcessLookupError):
                adder.kill()
            await adder.wait()
            self._adder = None


def _find_interface(address: str) -> int | Hindrance:
    known = [one for one in host_addresses() if not one.is_floating]
    if any(one.address == address for one in known):
        return Hindrance.OWN
    wanted = ipaddress.IPv4Address(address)
    for one in known:
        network = ipaddress.IPv4Network((one.address, one.prefix), strict=False)
        if network.network_address < wanted < network.broadcast_address and _is_lan(one.interface):
            return int(one.interface)
    return Hindrance.OTHER_LAN


def _is_lan(interface: int) -> bool:
    name = socket.if_indextoname(interface)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        answer = fcntl.ioctl(sock, _SIOCGIFFLAGS, struct.pack("16s24x", os.fsencode(name)))
    flags = struct.unpack_from("16xH", answer)[0] & (_IFF_BROADCAST | _IFF_RUNNING | _IFF_NOARP)
    return flags == _IFF_BROADCAST | _IFF_RUNNING and not _LOCAL_BRIDGE.match(name)


def _remove(address: str) -> bool:
    held = [one for one in host_addresses() if one.is_floating and one.address == address]
    for one in held:
        remove_floating(address, one.interface)
    return bool(held)


def _probe(address: str, interface: int, count: int) -> str:
    """Return the MAC address of another machine that answers for the address, or ""."""
    with arp_socket(interface) as link:
        for _ in range(count):
            broadcast_arp(link, "0.0.0.0", address)
            give_up_at = time.monotonic() + PROBE_S
            while (left_s := give_up_at - time.monotonic()) > 0:
                link.settimeout(left_s)
                with contextlib.suppress(TimeoutError):
                    packet = link.recv(PACKET_BYTES_MAX)
                    mac = packet[8:14].hex(":")
                    if packet[14:18] == socket.inet_aton(address) and mac not in _own_macs():
                        return mac
    return ""


def _own_macs() -> set[str]:
    """Return this host's MAC addresses, because its other interfaces on the LAN answer too."""
    entries = (entry for found in psutil.net_if_addrs().values() for entry in found)
    return {entry.address for entry in entries if entry.family == psutil.AF_LINK}
