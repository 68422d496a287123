"""A LAN whose hosts hold floating addresses, in virtual time."""

import asyncio
from collections.abc import Callable

from cube.model.errors import Unavailable
from cube.model.network.floating import AddressReport, Hindrance
from tests.support.virtual_time import VirtualClock

STRANGER = "02:00:00:00:00:99"
PROBE_S = 0.3
STALL_MS = 250


class FakeLan:
    """The kernels of all hosts. `overlaps` describes each time that two had the same address.

    `late_ms` returns how long after a lifetime of that many seconds the kernel removes an address.
    If the LAN `is_deaf`, no probe is answered.
    """

    def __init__(self, late_ms: Callable[[int], int] = lambda _: 0, is_deaf: bool = False) -> None:
        self.late_ms, self.is_deaf = late_ms, is_deaf
        self.ends_ms: dict[tuple[str, str], int] = {}  # by host and address
        self.strangers: set[str] = set()  # the addresses of other machines
        self.announced: dict[str, str] = {}  # the host that last announced each address
        self.overlaps: list[str] = []

    def holders(self, address: str) -> list[str]:
        now_ms = VirtualClock().monotonic_ms()
        found = (key for key, end_ms in self.ends_ms.items() if end_ms > now_ms)
        return sorted(host for host, held in found if held == address)


class FakeLanHost:
    """One host's cube.sites.core.floating.Lan. `calls` counts its uses."""

    def __init__(self, lan: FakeLan, name: str) -> None:
        self.lan, self.name = lan, name
        self.hindrance: Hindrance | None = None
        self.is_broken = False
        self.calls = 0

    async def inspect(self, address: str, *, probes: bool) -> AddressReport:
        self.calls += 1
        if self.hindrance is not None or not probes:
            return AddressReport(address, self.hindrance)
        await asyncio.sleep(PROBE_S)
        is_answered = address in self.lan.strangers or set(self.lan.holders(address)) - {self.name}
        if is_answered and not self.lan.is_deaf:
            return AddressReport(address, Hindrance.IN_USE, STRANGER)
        return AddressReport(address)

    async def add(self, address: str, until_ms: int, *, announces: bool) -> None:
        self.calls += 1
        now_ms = VirtualClock().monotonic_ms()
        lifetime_s = (until_ms - now_ms - STALL_MS) // 1000
        if self.is_broken or lifetime_s < 1:
            raise Unavailable("it cannot be added: timed out")
        late_ms = self.lan.late_ms(lifetime_s)
        self.lan.ends_ms[self.name, address] = now_ms + lifetime_s * 1000 + late_ms
        if len(holders := self.lan.holders(address)) > 1:
            self.lan.overlaps.append(f"{address} is on {holders} at {now_ms} ms")
        if announces:
            self.lan.announced[address] = self.name

    async def remove(self, address: str) -> bool:
        self.calls += 1
        was_held = self.name in self.lan.holders(address)
        self.lan.ends_ms.pop((self.name, address), None)
        return was_held

    async def close(self) -> None:
        pass
