"""A cluster with sites, whose leader keeps their records in a fake zone. Use it in virtual time."""

import asyncio
from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from cube.model import commands as c
from cube.model.dns import (
    DnsReport,
    DnsSettings,
    Record,
    RecordDnsNames,
    TakeOverRecords,
    address_record,
)
from cube.model.errors import Unavailable
from cube.model.ids import NodeId
from cube.model.lifecycle import NodeStatus
from cube.model.network.ingress import INGRESS_JOB, ingress_job
from cube.model.outcome import Outcome
from cube.ports.cluster import Proposed
from cube.sites.core.dns_interface import Change, Listing
from cube.sites.record_loop import RecordLoop
from tests.fakes.dns_provider import FakeDnsProvider
from tests.fakes.mesh_cluster import ON, mesh_facts
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import Machine, job_spec
from tests.support.virtual_time import VirtualClock

ZONE, SHOP = "example.test", "shop.example.test"
A1, A2, A3 = ALL = ["192.0.2.1", "192.0.2.2", "192.0.2.3"]
TTL_S = 30
CALL_S = 0.4  # how long the provider takes


def set_dns(world: Machine, **changes: Any) -> None:
    ingress = world.state.settings.ingress
    world.do(c.ChangeSettings(ingress=replace(ingress, dns=replace(ingress.dns, **changes))))


def submit_site(world: Machine, *names: str, job: str = "shop") -> None:
    group = {"driver": "docker", "image": "shop", "ports": {"http": {"target": 80}}}
    world.submit(job_spec(job, web={**group, "count": 1, "ingress": list(names)}))


def with_foreign_record(world: Machine, name: str, job: str) -> None:
    """Give a new job a site whose name has a record that Cube did not create."""
    set_dns(world, provider="rfc2136", zone=name.partition(".")[2])
    submit_site(world, name, job=job)
    report = DnsReport(name, (address_record("203.0.113.7"),), 3600)
    world.do(RecordDnsNames(world.term, world.state.settings.ingress.dns, (report,)))


class SlowProvider(FakeDnsProvider):
    """A provider whose changes take effect even if the caller is cancelled, `delay_s` later."""

    delay_s = CALL_S / 2

    async def read(self, settings: DnsSettings, names: Sequence[str]) -> dict[str, Listing]:
        found = await super().read(settings, names)
        await asyncio.sleep(CALL_S / 2)
        return found

    async def change(self, settings: DnsSettings, changes: Sequence[Change]) -> dict[str, Listing]:
        async def later() -> dict[str, Listing]:
            await asyncio.sleep(self.delay_s)
            return await FakeDnsProvider.change(self, settings, changes)

        return await asyncio.shield(later())


class DnsCluster(Cluster):
    """Nodes n1, n2, ... behind NAT with the given public addresses, each with a healthy proxy."""

    def __init__(self, addresses: Sequence[str] = ALL, names: Sequence[str] = (SHOP,)) -> None:
        super().__init__()
        self.dns = SlowProvider()
        self.has_quorum = True
        self._leading: asyncio.Task[None] | None = None
        self.do(c.ChangeSettings(network=ON))
        for number, address in enumerate(addresses, 1):
            self.join(number, address)
        set_dns(self, provider="rfc2136", zone=ZONE, ttl_s=TTL_S)
        submit_site(self, *names)
        self.submit(ingress_job("caddy:2"))
        self.settle()

    def next_ms(self) -> int:
        return VirtualClock().now_ms()

    def join(self, number: int, address: str) -> None:
        self.do(
            c.RegisterNode(mesh_facts(f"n{number}", advertise=f"10.0.0.{number}", public=address))
        )

    def elect(self) -> None:
        """Start a leader that knows only the state, and stop the previous one wherever it is."""
        if self._leading is not None:
            self._leading.cancel()
        self.change_leader()
        loop, term = RecordLoop(self, self._propose, self.dns, VirtualClock()), self.term
        self._leading = asyncio.create_task(loop.run(lambda: term))

    async def _propose(self, body: c.Body, **_: Any) -> Proposed:
        await asyncio.sleep(0.01)
        if not self.has_quorum:
            raise Unavailable("no quorum")
        return Proposed(self.do(body, actor="leader"), self.state.index)

    async def run_for(self, seconds: float) -> None:
        """Let the leader work, and the scheduler plan every few seconds."""
        if self._leading is None:
            self.elect()
        while seconds > 0:
            self.settle()
            await asyncio.sleep(min(seconds, 5))
            seconds -= 5
        self.settle()
        assert self._leading is not None and not self._leading.done(), self._leading

    def addresses(self, name: str = SHOP) -> list[str]:
        return self.dns.values(name)

    def changes(self) -> list[Change]:
        """Return the changes that the provider has made, except those of the weekly test."""
        scratch_name = self.state.settings.ingress.dns.scratch_name
        return [change for change in self.dns.changes if change.name != scratch_name]

    def add_by_hand(self, *records: Record | str, name: str = SHOP) -> None:
        typed = {address_record(one) if isinstance(one, str) else one for one in records}
        self.dns.records[name] = self.dns.records.get(name, set()) | typed

    def take_over(self, name: str = SHOP) -> Outcome:
        return self.do(TakeOverRecords({name: self.state.dns_names[name].foreign}))

    def set_status(self, node: str, status: str, reason: str = "") -> None:
        self.do(c.SetNodeStatus(self.term, NodeId(f"id-{node}"), NodeStatus(status), reason))
        for task in self.state.tasks_of_node(NodeId(f"id-{node}")) if status == "ready" else ():
            if task.ended and not task.released:  # the node stops the tasks that were lost
                self.report(task, "lost", released=True)

    def set_drain(self, node: str, deadline_ms: int | None = 0) -> None:
        self.do(c.SetDrain(NodeId(f"id-{node}"), deadline_ms))

    def has_proxy(self, node: str) -> bool:
        tasks = self.state.tasks_of_node(NodeId(f"id-{node}"))
        return any(task.job == INGRESS_JOB and task.live for task in tasks)
