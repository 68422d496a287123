"""Create a node's production dependencies, all of which a simulation replaces with fakes."""

import asyncio
import functools
import importlib
import socket
from collections.abc import Mapping
from dataclasses import dataclass

from cube.agent.base import Base
from cube.agent.dependencies import Outside
from cube.agent.host import NodeHost
from cube.agent.network import NodeNetworking
from cube.agent.runtime.fatal_errors import exit_on_log_failure
from cube.api.security.auth import Access
from cube.cluster.adapters.tcp_probes import send_probe
from cube.cluster.adapters.udp import UdpDatagrams
from cube.cluster.leader_clock import LeaderClock
from cube.cluster.member_addresses import MemberAddresses
from cube.drivers.process.lease import FILE as LEASE_FILE
from cube.drivers.process.lease import Suspensions, read_lease, write_lease
from cube.host import entropy
from cube.model.ids import ClusterId
from cube.model.parsing.addresses import join_address
from cube.ports.driver import Driver
from cube.ports.remote import RemoteNodes
from cube.raft.log import PySyncObjLog
from cube.raft.settings import RaftSettings
from cube.trust.adapters.gossip_seal import AesSeal
from cube.trust.adapters.tickets import Ed25519Tickets
from cube.trust.joining.record import NodeRecord
from cube.worker.adapters.failure_files import FailureFiles
from cube.worker.adapters.prober import SocketProber


def make_access(base: Base) -> Access:
    """Return the API's access settings, including the host names that it accepts."""
    config = base.config
    trust = base.trust
    addresses = (config.bind.address, base.advertise, config.bind.public or base.advertise)
    host_names = (*addresses, base.me.name, socket.gethostname())
    return Access(
        tokens=not config.insecure,
        node_of=trust.node_of,
        node_tls=None if config.insecure else trust.tls.client,
        peer=None if config.insecure else trust.tls.peer,
        signer=Ed25519Tickets(),
        hosts=frozenset(name.lower() for name in host_names),
    )


def make_log(base: Base, record: NodeRecord) -> tuple[PySyncObjLog, LeaderClock, MemberAddresses]:
    """Create the Raft log, the clock that timestamps its entries, and its member address lookup."""
    config = base.config
    raft = base.config.raft
    time = base.time
    leader_clock = LeaderClock(time, lambda: base.state().now_ms, lambda: time.is_synced)
    member_addresses = MemberAddresses(base.feed)
    log = PySyncObjLog(
        record.member,
        data_dir=base.data_dir / "raft",
        replica=base.feed,
        stamp=leader_clock.now_ms,
        members=tuple(voter for voter in record.voters if voter != record.member),
        settings=RaftSettings(
            heartbeat_ms=raft.heartbeat_ms,
            election_min_ms=raft.election_min_ms,
            election_max_ms=raft.election_max_ms,
            snapshot_every=raft.snapshot_every,
        ),
        joining=not record.created,
        cluster=record.cluster_id or "",
        lineage=record.lineage,
        tls=base.trust,
        listen_at=join_address(config.bind.address, config.bind.raft),
        at=record.raft_address,
        find=member_addresses,
        on_fatal=functools.partial(exit_on_log_failure, config.node.data_dir),
    )
    return log, leader_clock, member_addresses


@dataclass(frozen=True, kw_only=True)
class RealOutside(Outside):
    log: PySyncObjLog
    seal: AesSeal
    prober: SocketProber


def make_outside(
    *,
    base: Base,
    host: NodeHost,
    log: PySyncObjLog,
    leader_clock: LeaderClock,
    remote: RemoteNodes,
    drivers: Mapping[str, Driver],
    networking: NodeNetworking,
) -> RealOutside:
    bind = base.config.bind
    lease_file = str(base.data_dir / LEASE_FILE)
    cluster_id = ClusterId(base.records.now.cluster_id or "")
    gossip_keys = base.keyring.known.gossip_keys
    return RealOutside(
        host=host,
        clock=base.clock,
        time=base.time,
        disk=base.disk,
        log=log,
        feed=base.feed,
        leader_clock=leader_clock,
        datagrams=UdpDatagrams(bind.address, bind.gossip),
        seal=AesSeal(
            cluster_id=cluster_id,
            node_id=base.node_id,
            keys=gossip_keys,
            disk=base.disk,
            now_ms=base.clock.now_ms(),
        ),
        remote=remote,
        drivers=drivers,
        prober=SocketProber(),
        send_probe=send_probe,
        ports=networking.held,
        launches=networking.launches,
        refused_groups=networking.refused_groups,
        values=base.values,
        failures=FailureFiles(base.data_dir),
        leased_from_ms=read_lease(lease_file),
        write_lease=functools.partial(write_lease, lease_file, suspensions=Suspensions()),
        new_id=entropy.short_id,
        rng=entropy.new_rng(),
        load_scheduler=load_numpy,
    )


async def load_numpy() -> None:
    """Import NumPy for the scheduler on a worker thread."""
    await asyncio.to_thread(importlib.import_module, "numpy")
