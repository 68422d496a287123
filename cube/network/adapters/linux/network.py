"""The Linux implementation of cube.network.core.host_interface.Network.

It turns a plan into interfaces, routes, a tunnel and a table of rules. All of these live in the
kernel, so traffic keeps flowing when the agent stops, and the next agent takes them over.
"""

import asyncio
import contextlib
import logging
import os
import threading
from collections.abc import Callable, Mapping

import msgspec

from cube.model.errors import Unavailable
from cube.model.ids import TaskId
from cube.model.network.addressing import RANGES, Mesh, MeshKind, Transport, gateway, probe_address
from cube.network.adapters.linux import (
    egress,
    host,
    ip_output,
    links,
    resets,
    rules,
    tunnel,
    udp_flows,
    wg,
)
from cube.network.adapters.linux.identity import TaskIdentities
from cube.network.adapters.linux.names import Names
from cube.network.adapters.linux.tools import OWN_PIDS, PACKAGES, TimedOut, attempt, find, run
from cube.network.adapters.linux.watch import Watch
from cube.network.core.values import Endpoint, NodeNetwork, Peer
from cube.ports.disk import Disk

log = logging.getLogger(__name__)

KEY = "wireguard.key"  # the only copy of this node's private key
RECORD_FILE = "network.json"
OWNER_LENGTH_MAX = 200  # an interface alias holds at most 255 bytes
PROBE_ID = TaskId("probe")  # the path probe is assigned a MAC address in the same way as a task
REQUIRED_PROGRAMS = ("ip", "bridge", "nft")
NO_CONNTRACK = "idle connections to a dead host are not reset: install conntrack"


class Made(msgspec.Struct, frozen=True):
    """A record of the network that this node created.

    The record lets a later run of the agent adopt or remove the network.
    """

    interface: str = ""
    number: int = 0
    endpoints: dict[str, str] = {}  # endpoints configured in WireGuard, by public key
    limits: dict[int, int] = {}  # see PathLimits


class LinuxNetwork:
    """A node's task network on a Linux host.

    `interface` is the prefix of all interface names, and `port` is the tunnel's UDP port. If `mtu`
    is 0, the MTU is derived from the link to other nodes. `address` is the node's local
    address. `owner` is the path of the data directory. No other running node on this host has that
    path, but a node that replaces this one inherits it.
    """

    def __init__(
        self, disk: Disk, *, interface: str, port: int, address: str, owner: str, mtu: int = 0
    ) -> None:
        self._disk = disk
        self.identities = TaskIdentities(disk)
        # the most recently applied MAC addresses, keyed by IP address
        self._macs: dict[str, str] = {}
        self._owner = owner[:OWNER_LENGTH_MAX]
        self._interface = interface
        self._port = port
        self._address = address
        self._mtu = mtu
        self._lock = threading.Lock()  # a cancelled call still runs to completion in its thread
        self._applied: NodeNetwork | None = None
        self._names: Names | None = None  # interface names and packet marks of the applied network
        self._table: rules.Table | None = None
        self._has_tunnel = True
        self._is_tunnel_new = False  # the tunnel was just created and has no peers yet
        self._watch: Watch | None = None
        # removed endpoints whose connections are not yet flushed
        self._removed_endpoints: set[Endpoint] = set()
        self._udp_routes: udp_flows.Routes = {}
        # the range and the earlier routes, if the flows to UDP ports have yet to be checked
        self._udp_check: tuple[str, udp_flows.Routes] | None = None
        self._forwards: dict[str, tuple[str, bool]] = {}
        self._redirected: set[str] = set()  # kept addresses whose flows have yet to be checked
        self._was_reloaded = False  # the last call of _apply() replaced the whole table
        self._flush_task: asyncio.Task[None] | None = None
        self._resets = resets.Resets()

    async def detect_capabilities(self) -> Mesh:
        return await asyncio.to_thread(self._inspect_host)

    async def apply(self, wanted: NodeNetwork) -> None:
        self._removed_endpoints |= await asyncio.to_thread(self._apply, wanted)
        self._resets.follow(wanted, Names(self._interface, wanted.number))
        before, self._udp_routes = self._udp_routes, udp_flows.routes(wanted)
        if before != self._udp_routes or (before and self._was_reloaded):
            self._udp_check = (wanted.range, before | (self._udp_check or ("", {}))[1])
        earlier, self._forwards = self._forwards, udp_flows.forwards(wanted)
        self._redirected |= {address for address, _ in earlier.items() ^ self._forwards.items()}
        is_due = self._removed_endpoints or self._udp_check or self._redirected
        if is_due and (self._flush_task is None or self._flush_task.done()):
            self._flush_task = asyncio.create_task(self._flush_connections())

    async def _flush_connections(self) -> None:
        """Flush the connections to removed endpoints, and the stale flows to UDP ports.

        This runs in the background, because on a busy host it is slower than applying later
        changes.
        """
        while self._removed_endpoints or self._udp_check or self._redirected:
            redirected, self._redirected = self._redirected, set()
            check, self._udp_check = self._udp_check, None
            removed, self._removed_endpoints = self._removed_endpoints, set()
            try:
                if removed:
                    await asyncio.to_thread(host.flush_connections, removed)
                if redirected:
                    await asyncio.to_thread(udp_flows.flush_forwarded, redirected, self._forwards)
                if check is not None:
                    await asyncio.to_thread(udp_flows.flush, check[0], self._udp_routes, check[1])
            except Unavailable as error:
                log.warning("clients_kept endpoints=%d error=%s", len(removed), error)

    def path_limits(self) -> Mapping[int, int]:
        return self._read_record().limits

    async def limit_paths(self, limits: Mapping[int, int]) -> None:
        await asyncio.to_thread(self._limit_paths, dict(limits))

    def _limit_paths(self, limits: dict[int, int]) -> None:
        with self._lock:
            if self._applied is None or self._names is None:
                raise Unavailable("the network is not set up")
            wanted = _mark_unreachable_peers(_resolved(self._applied), self._has_tunnel)
            commands = links.connect(wanted, self._names, _read_host_state(self._names), limits)
            run("ip", "-batch", "-", text=commands)
            record = msgspec.structs.replace(self._read_record(), limits=limits)
            self._disk.replace(RECORD_FILE, msgspec.json.encode(record))

    async def take_down(self) -> None:
        self._resets.stop()
        await asyncio.to_thread(self._take_down)

    def on_external_change(self, call: Callable[[], None]) -> None:
        if self._watch is not None:
            self._watch.close()
        self._watch = Watch(call, lambda: self._names, OWN_PIDS)

    def close(self) -> None:
        """Stop watching for external changes, and leave the network in place."""
        if self._watch is not None:
            self._watch.close()
            self._watch = None

    def _inspect_host(self) -> Mesh:
        unsupported = _unsupported_reason()
        if unsupported:
            return Mesh(kind=MeshKind.ENGINE, reason=unsupported)
        try:
            empty = NodeNetwork(range=RANGES[0], number=1, transport=Transport.WIREGUARD, mtu=0)
            names = Names(self._interface, 1)
            process_address = gateway(empty.range, 1)
            run(
                "nft",
                "--check",
                "-f",
                "-",
                text=rules.table(empty, names, self._port, process_address, {}).whole(),
            )
            kind, reason = tunnel.kind()
            key = self._key() if kind is not MeshKind.NONE else ""
            public = run("wg", "pubkey", text=key).strip() if key else ""
            mtu = self._mtu or host.mtu(run("ip", "-json", "address", "show"), self._address)
        except TimedOut:
            raise
        except Unavailable as error:
            return Mesh(kind=MeshKind.ENGINE, reason=str(error))
        if public and find("conntrack") is None:
            reason = "; ".join(filter(None, (reason, NO_CONNTRACK)))
        # Tasks get addresses even without WireGuard, since neither a single-host cluster nor the
        # plain transport needs WireGuard.
        shown = MeshKind.KERNEL if kind is MeshKind.NONE else kind
        return Mesh(kind=shown, public_key=public, port=self._port, mtu=mtu, reason=reason)

    def _key(self) -> str:
        """Return this node's private key, generating it if necessary."""
        known = self._disk.read(KEY)
        if known is None:
            known = run("wg", "genkey").strip().encode()
            self._disk.replace(KEY, known)
        return known.decode()

    def _apply(self, wanted: NodeNetwork) -> set[Endpoint]:
        """Apply the plan to the kernel and return the endpoints that were removed."""
        with self._lock:
            # If this call fails, the next call reapplies everything.
            before, self._applied = self._applied, None
            is_full_apply = before is None or before == wanted
            if self._watch is not None and self._watch.is_disturbed:
                self._watch.is_disturbed = False
                is_full_apply = True
            names = Names(self._interface, wanted.number)
            record = self._read_record()
            if record.number and (record.interface, record.number) != (
                names.interface,
                names.number,
            ):
                self._remove(Names(record.interface, record.number))
                record = Made()
            if not record.number:
                self._remove_stale_networks(names)
                record = Made(names.interface, names.number)
                self._disk.replace(RECORD_FILE, msgspec.json.encode(record))
            macs = self._mac_addresses(wanted)
            self._names = names
            resolved = _resolved(wanted)
            own = host.ip_of(self._address)
            process_address = own if host.is_local(own) else gateway(wanted.range, wanted.number)
            topology_changed = is_full_apply or _topology(before) != _topology(wanted)
            if topology_changed:
                self._create_interfaces(resolved, names, is_full_apply)
            reachable = _mark_unreachable_peers(resolved, self._has_tunnel)
            # Load the rules before the interfaces come up, so that no traffic is unfiltered.
            table = rules.table(
                reachable, names, self._port, process_address, macs, host.lan_bridges()
            )
            self._load(table, is_full_apply)
            if topology_changed:
                self._connect(reachable, names, record)
            if before is not None and (stale := links.forget(before, wanted, names)):
                # Ignore errors, because WireGuard has no VXLAN forwarding entries and the
                # interfaces may be gone.
                with contextlib.suppress(Unavailable):
                    run("bridge", "-force", "-batch", "-", text=stale)
            if pins := links.pin_neighbours(names, macs, None if topology_changed else self._macs):
                run("ip", "-batch", "-", text=pins)
            self._macs = macs
            if is_full_apply:
                host.accept(names)
            if all(peer.address != links.UNRESOLVED for peer in resolved.peers):
                self._applied = wanted
            return host.endpoints(before) - host.endpoints(wanted) if before is not None else set()

    def _mac_addresses(self, wanted: NodeNetwork) -> dict[str, str]:
        ids = {task.address: task.task_id for task in wanted.local_tasks}
        ids[probe_address(wanted.range, wanted.number)] = PROBE_ID
        mac_address = self.identities.mac_address
        return {address: mac_address(id_) for address, id_ in ids.items()}

    def _load(self, table: rules.Table, is_full_apply: bool) -> None:
        before, self._table = self._table, table
        self._was_reloaded = is_full_apply
        if before is not None and not is_full_apply:
            changes = table.since(before)
            with contextlib.suppress(Unavailable):  # the table was modified externally
                if changes:
                    run("nft", "-f", "-", text=changes)
                return
        run("nft", "-f", "-", text=table.whole())

    def _create_interfaces(self, wanted: NodeNetwork, names: Names, is_full_apply: bool) -> None:
        """Create the missing interfaces without bringing them up.

        The gateway is labelled with its owner immediately, in case the agent dies at this point.
        """
        current = _read_host_state(names)
        run("ip", "-batch", "-", text=links.make(wanted, names, current, self._port))
        if is_full_apply:
            run("ip", "link", "set", names.gateway, "alias", self._owner)
        had_tunnel, self._has_tunnel, self._is_tunnel_new = self._has_tunnel, True, False
        if not (links.remote(wanted) and wanted.transport is Transport.WIREGUARD):
            return
        if current.links.get(names.tunnel) not in links.kinds(wanted, self._port)["tunnel"]:
            try:
                tunnel.make(names.tunnel)
                self._is_tunnel_new = True
            except Unavailable as error:  # tasks on this host can still reach each other
                if had_tunnel:
                    log.warning("no_way_to_other_hosts cause=%s", error)
                self._has_tunnel = False

    def _connect(self, wanted: NodeNetwork, names: Names, record: Made) -> None:
        # Configure the tunnel even if no peer has a key, so that removed peers are dropped.
        if wanted.transport is Transport.WIREGUARD and (
            links.remote(wanted) or names.tunnel in _read_host_state(names).links
        ):
            written = {} if self._is_tunnel_new else record.endpoints
            text = wg.configuration(wanted, self._key(), self._port, written)
            tunnel.configure(names.tunnel, text)
            record = msgspec.structs.replace(record, endpoints=wg.endpoints(wanted))
            self._disk.replace(RECORD_FILE, msgspec.json.encode(record))
        commands = links.connect(wanted, names, _read_host_state(names), record.limits)
        run("ip", "-batch", "-", text=commands)
        run("bridge", "-batch", "-", text=links.forwarding(wanted, names))
        host.set_up(names)
        # The probe uses the subnet's lowest address, which Linux before 5.14 treats as a broadcast
        # address.
        lowest = probe_address(wanted.range, wanted.number)
        attempt("ip", "route", "del", "broadcast", lowest, "table", "local")

    def _take_down(self) -> None:
        with self._lock:
            record = self._read_record()
            self._applied = self._names = None
            if record.number:
                self._remove(Names(record.interface, record.number))
                self._disk.delete(RECORD_FILE)

    def _remove_stale_networks(self, names: Names) -> None:
        """Remove any network left by an earlier node that used this data directory.

        Such a network would keep the tunnel's port in use.
        """
        for number in ip_output.nodes_owned_by(self._owner, names.interface, run(*ip_output.LINKS)):
            if number != names.number:
                log.info("network_removed number=%d: left by a previous node", number)
                self._remove(Names(names.interface, number))

    def _remove(self, names: Names) -> None:
        """Remove a node's network from the host.

        The gateway is removed last, because its owner label lets the next agent finish the removal
        after a crash.
        """
        host.remove_accept_rules(names)
        current = _read_host_state(names)
        run("ip", "-batch", "-", text=links.remove(names, current))
        run("nft", "-f", "-", text=rules.drop(names.gateway))
        if names.gateway in current.links:
            run("ip", "link", "del", names.gateway)

    def _read_record(self) -> Made:
        data = self._disk.read(RECORD_FILE)
        try:
            return msgspec.json.decode(data, type=Made) if data is not None else Made()
        except msgspec.DecodeError:
            return Made()


def _unsupported_reason() -> str:
    """Return why this host cannot run a task network, or an empty string if it can."""
    if os.geteuid() != 0:
        return "the agent is not running as root"
    missing = sorted({PACKAGES[program] for program in REQUIRED_PROGRAMS if find(program) is None})
    return f"install {' '.join(missing)}" if missing else ""


def _read_host_state(names: Names) -> links.HostState:
    routes = attempt(*ip_output.ROUTES).stdout  # this command fails if no routing table exists yet
    return ip_output.parse_state(names, run(*ip_output.LINKS), routes, run(*ip_output.RULES))


def _topology(network: NodeNetwork | None) -> tuple[object, ...]:
    """Return the parts of the plan that interfaces, routes and the tunnel depend on."""
    if network is None:
        return ()
    peers = [(p.number, p.address, p.port, p.public_key) for p in network.peers]
    return network.range, network.number, network.transport, network.mtu, peers


def _mark_unreachable_peers(wanted: NodeNetwork, has_tunnel: bool) -> NodeNetwork:
    """Return the plan with unreachable peers marked as down, so connections to them fail fast."""
    is_plain = wanted.transport is Transport.PLAIN
    peers = [
        peer
        if not peer.address
        or (":" not in peer.address if is_plain else has_tunnel and peer.public_key)
        else msgspec.structs.replace(peer, address="", is_up=False)
        for peer in wanted.peers
    ]
    return msgspec.structs.replace(wanted, peers=tuple(peers))


def _resolved(wanted: NodeNetwork) -> NodeNetwork:
    """Return the plan with IP addresses in place of host names."""
    addresses = {host.ip_of(name) for name in wanted.outside_nodes}
    outside = tuple(sorted(address for address in addresses if address and ":" not in address))
    peers = tuple(map(_resolve_peer, wanted.peers))
    agents = egress.resolved(wanted.agent_ports)
    return msgspec.structs.replace(wanted, peers=peers, outside_nodes=outside, agent_ports=agents)


def _resolve_peer(peer: Peer) -> Peer:
    """Return the peer with its host name resolved to an IP address."""
    if not peer.address:
        return peer
    address = host.ip_of(peer.address) or links.UNRESOLVED
    if address == links.UNRESOLVED:
        log.warning("peer_unknown node=%s address=%s", peer.node_id, peer.address)
    return msgspec.structs.replace(peer, address=address)
