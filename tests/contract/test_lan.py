"""Tests of the adapter that holds the floating address, in network namespaces, and of its fake."""

import asyncio
import contextlib
import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Coroutine, Iterator
from typing import Any

import psutil
import pytest

from cube.agent.addresses import SystemHost
from cube.drivers.process.spawning import PACKAGE_ROOT
from cube.host.interfaces import SERVER_CODE, STALL_S
from cube.host.system_clock import SystemClock
from cube.model.errors import Unavailable
from cube.model.network.floating import AddressReport, Hindrance
from cube.sites.adapters.lan import LinuxLan
from cube.sites.core.floating import Lan, wait_ms
from tests.e2e.harness import wait_for
from tests.fakes.lan import FakeLan, FakeLanHost
from tests.faults.networks import Hosts, inside, why_no_hosts

ADDRESS = "10.99.0.100"
LONG_MS = 60_000
now_ms = SystemClock().monotonic_ms


class Pair:
    """Two hosts on one LAN. Without `hosts`, they are fakes."""

    def __init__(self, hosts: Hosts | None, runner: asyncio.Runner) -> None:
        self.hosts, self._runner, self._fake = hosts, runner, FakeLan()
        self._lans: dict[int, Lan] = {
            number: LinuxLan() if hosts else FakeLanHost(self._fake, str(number))
            for number in (1, 2)
        }

    def on[T](self, number: int, act: Callable[[Lan], Coroutine[Any, Any, T]]) -> T:
        with inside(self.hosts.space(number)) if self.hosts else contextlib.nullcontext():
            return self._runner.run(act(self._lans[number]))

    def inspect(self, number: int, address: str = ADDRESS) -> AddressReport:
        return self.on(number, lambda lan: lan.inspect(address, probes=True))

    def add(self, number: int, term_ms: int, *, announces: bool = False) -> None:
        self.on(number, lambda lan: lan.inspect(ADDRESS, probes=False))
        self.on(number, lambda lan: lan.add(ADDRESS, now_ms() + term_ms, announces=announces))

    def has(self, number: int) -> bool:
        async def in_fake(_: Lan) -> bool:
            return str(number) in self._fake.holders(ADDRESS)

        return ADDRESS in self.ip(number, "address") if self.hosts else self.on(number, in_fake)

    def ip(self, number: int, arguments: str) -> str:
        assert self.hosts is not None
        command = ["ip", "-n", self.hosts.space(number), *arguments.split()]
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout

    def mac(self, number: int) -> str:
        return str(json.loads(self.ip(number, "-json link show eth0"))[0]["address"])


@pytest.fixture(params=["fake", pytest.param("real", marks=pytest.mark.root)])
def pair(request: pytest.FixtureRequest) -> Iterator[Pair]:
    with contextlib.ExitStack() as stack:
        hosts = None
        if request.param == "real":
            if reason := why_no_hosts():
                pytest.skip(reason)
            hosts = stack.enter_context(contextlib.closing(Hosts(2)))
        made = Pair(hosts, stack.enter_context(asyncio.Runner()))
        yield made
        for number in (1, 2):
            made.on(number, lambda lan: lan.close())


only_real = pytest.mark.parametrize(
    "pair", [pytest.param("real", marks=pytest.mark.root)], indirect=True
)


def test_address_is_in_use_for_other_hosts_until_it_is_removed(pair: Pair) -> None:
    assert pair.inspect(2) == AddressReport(ADDRESS)
    pair.add(1, LONG_MS)
    assert (pair.inspect(1).hindrance, pair.inspect(2).hindrance) == (None, Hindrance.IN_USE)
    assert [pair.on(1, lambda lan: lan.remove(ADDRESS)) for _ in range(2)] == [True, False]
    assert (pair.has(1), pair.inspect(2)) == (False, AddressReport(ADDRESS))


def test_shorter_lifetime_replaces_a_longer_one_and_ends_without_the_agent(pair: Pair) -> None:
    pair.add(1, LONG_MS)
    pair.add(1, 2_500)
    pair.on(1, lambda lan: lan.close())
    wait_for("it has expired", lambda: not pair.has(1), 3 * wait_ms(2_500) / 1000)


def test_address_is_not_added_when_its_lease_is_nearly_over(pair: Pair) -> None:
    with pytest.raises(Unavailable, match="timed out"):
        pair.add(1, 1_000)
    assert not pair.has(1)


@only_real
@pytest.mark.parametrize(
    ("commands", "address", "hindrance"),
    [
        ((), "10.99.1.100", Hindrance.OTHER_LAN),
        ((), "10.99.0.255", Hindrance.OTHER_LAN),
        ((), "10.99.0.0", Hindrance.OTHER_LAN),
        ((), "10.99.0.1", Hindrance.OWN),
        ((f"address add {ADDRESS}/32 dev eth0",), ADDRESS, Hindrance.OWN),  # as keepalived does
        (("link set eth0 down",), ADDRESS, Hindrance.OTHER_LAN),
        (("link set eth0 arp off",), ADDRESS, Hindrance.OTHER_LAN),
        (("link set eth0 down", "link set eth0 name docker0 up"), ADDRESS, Hindrance.OTHER_LAN),
    ],
)
def test_unsuitable_address_is_reported_and_never_removed(
    pair: Pair, commands: tuple[str, ...], address: str, hindrance: Hindrance
) -> None:
    for command in commands:
        pair.ip(1, command)
    assert pair.inspect(1, address) == AddressReport(address, hindrance)
    assert not pair.on(1, lambda lan: lan.remove(address))


@only_real
def test_agent_without_privileges_reports_that_it_is_not_root(pair: Pair) -> None:
    code = (
        "import asyncio, os; from cube.sites.adapters.lan import LinuxLan; "
        "lan, loop = LinuxLan(), asyncio.new_event_loop(); os.setuid(65534); "
        f"print(loop.run_until_complete(lan.inspect('{ADDRESS}', probes=False)).hindrance)"
    )
    assert pair.hosts is not None
    command = pair.hosts.wrap(1, [sys.executable, "-c", code])
    assert subprocess.check_output(command, text=True).strip() == "not_root"


@only_real
def test_announcement_corrects_a_neighbour_that_knows_the_last_holder(pair: Pair) -> None:
    pair.ip(2, f"neighbour add {ADDRESS} lladdr 02:00:00:00:00:01 dev eth0 nud stale")
    pair.add(1, LONG_MS, announces=True)
    wait_for("it is known", lambda: pair.mac(1) in pair.ip(2, f"neighbour show {ADDRESS}"))
    assert pair.inspect(2).detail == pair.mac(1)


@only_real
def test_floating_address_is_never_taken_for_the_hosts_own(pair: Pair) -> None:
    pair.add(1, LONG_MS)
    # A new DHCP lease puts the host's own address behind the floating one.
    for command in ("del", "add"):
        pair.ip(1, f"address {command} 10.99.0.1/24 dev eth0")
    assert pair.hosts is not None
    with inside(pair.hosts.space(1)):
        host = SystemHost()
        assert (host.has(ADDRESS), host.source_towards(ADDRESS)) == (False, "")
        assert (host.address(), host.source_towards("10.99.0.2")) == ("10.99.0.1", "10.99.0.1")
        pair.ip(1, "route add default via 10.99.0.2")
        assert host.address() == "10.99.0.1"


@only_real
def test_process_that_is_frozen_after_reading_the_clock_dies_instead_of_adding(pair: Pair) -> None:
    freeze = (
        "import os, signal, time; read = time.monotonic; "
        "time.monotonic = lambda: (read(), os.kill(os.getpid(), signal.SIGSTOP))[0]; "
    )
    assert pair.hosts is not None
    interface = json.loads(pair.ip(1, "-json link show eth0"))[0]["ifindex"]
    command = [sys.executable, "-c", freeze + SERVER_CODE, PACKAGE_ROOT, str(os.getpid())]
    with subprocess.Popen(pair.hosts.wrap(1, command), stdin=subprocess.PIPE, text=True) as adder:
        assert adder.stdin is not None
        adder.stdin.write(f"{ADDRESS} {interface} {now_ms() + LONG_MS} 1\n")
        adder.stdin.close()
        ended = (psutil.STATUS_STOPPED, psutil.STATUS_ZOMBIE)
        wait_for("it is frozen", lambda: psutil.Process(adder.pid).status() in ended)
        with contextlib.suppress(subprocess.TimeoutExpired):
            adder.wait(2 * STALL_S)
        adder.send_signal(signal.SIGCONT)
    assert (adder.returncode, pair.has(1)) == (-signal.SIGALRM, False)
