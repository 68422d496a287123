"""cube.network.core.host_interface.Network on Linux: a plan becomes interfaces, routes, a tunnel
and one table of rules.

All of it is the kernel's: nothing stops when this process does, and the next one takes it over.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import threading
from collections.abc import Callable

import msgspec

from cube.model.errors import Unavailable
from cube.model.ids import TaskId
from cube.model.network.addressing import RANGES, Mesh, MeshKind, Transport, gateway, probe_address
from cube.network.adapters.linux import host, ip_output, links, rules, tunnel, wg
from cube.network.adapters.linux.identity import TaskIdentities
from cube.network.adapters.linux.names import Names
from cube.network.adapters.linux.tools import OWN, PACKAGES, TimedOut, attempt, find, run
from cube.network.adapters.linux.watch import Watch
from cube.network.core.values import Endpoint, NodeNetwork, Peer
from cube.ports.disk import Disk

log = logging.getLogger(__name__)

KEY = "wireguard.key"  # this node's private key: it is in no other place
MADE = "network.json"
OWNER_LENGTH_MAX = 200  # the kernel keeps 255 bytes
PROBE_ID = TaskId("probe")  # the path probe has a MAC address like a task
NEEDED = ("ip", "bridge", "nft")


class Made(msgspec.Struct, frozen=True):
    """What this node made on its host: for the next agent, which may find it or has to remove it."""

    interface: str = ""
    number: int = 0
    endpoints: dict[str, str] = {}  # that WireGuard was told, by public key
    # Tasks that an older release started, with the engine's MAC address. None: that release wrote this.
    unbound: tuple[TaskId, ...] | None = None


class LinuxNetwork:
    """`interface`: what all names begin with. `port`: UDP, of the tunnel. `mtu` 0: what the way to other
    nodes leaves. `address`: this node's advertise address. `owner`: what no other node of this host says,
    and the next one in this one's place does: the path of its data directory."""

    def __init__(
        self, disk: Disk, *, interface: str, port: int, address: str, owner: str, mtu: int = 0
    ) -> None:
        self._disk = disk
        self.identities = TaskIdentities(disk)
        self._macs: dict[str, str] = {}  # by address, as last applied
        self._owner = owner[:OWNER_LENGTH_MAX]
        self._interface = interface
        self._port = port
        self._address = address
        self._mtu = mtu
        self._busy = threading.Lock()  # a call that was cancelled goes on in its thread to its end
        self._applied: NodeNetwork | None = None
        self._names: Names | None = None  # of what is applied
        self._table: rules.Table | None = None
        self._has_tunnel = True
        self._is_new = False  # the tunnel: it knows no peers yet
        self._watch: Watch | None = None
        self._left: set[Endpoint] = set()  # whose clients have not been told yet
        self._forgetting: asyncio.Task[None] | None = None

    async def look(self) -> Mesh:
        return await asyncio.to_thread(self._look)

    async def apply(self, wanted: NodeNetwork) -> None:
        self._left |= await asyncio.to_thread(self._apply, wanted)
        if self._left and (self._forgetting is None or self._forgetting.done()):
            self._forgetting = asyncio.create_task(self._forget())

    async def _forget(self) -> None:
        """Beside the next changes: on a host with many connections it takes longer than they do."""
        while self._left:
            left, self._left = self._left, set()
            try:
                await asyncio.to_thread(host.forget, left)
            except Unavailable as error:
                log.warning("clients_kept endpoints=%d error=%s", len(left), error)

    async def take_down(self) -> None:
        await asyncio.to_thread(self._take_down)

    def on_disturbed(self, call: Callable[[], None]) -> None:
        if self._watch is not None:
            self._watch.close()
        self._watch = Watch(call, lambda: self._names, OWN)

    def close(self) -> None:
        """Nobody is told of disturbances any more; all else stays."""
        if self._watch is not None:
            self._watch.close()
            self._watch = None

    def _look(self) -> Mesh:
        nowhere = _reason_against()
        if nowhere:
            return Mesh(kind=MeshKind.ENGINE, reason=nowhere)
        try:
            empty = NodeNetwork(range=RANGES[0], number=1, transport=Transport.WIREGUARD, mtu=0)
            names = Names(self._interface, 1)
            at = gateway(empty.range, 1)
            run(
                "nft",
                "--check",
                "-f",
                "-",
                text=rules.table(empty, names, self._port, at, {}).whole(),
            )
            kind, reason = tunnel.kind()
            key = self._key() if kind is not MeshKind.NONE else ""
            public = run("wg", "pubkey", text=key).strip() if key else ""
            mtu = self._mtu or host.mtu(run("ip", "-json", "address", "show"), self._address)
        except TimedOut:
            raise
        except Unavailable as error:
            return Mesh(kind=MeshKind.ENGINE, reason=str(error))
        # Without WireGuard its tasks still have addresses: one host, or plain transport, needs no more.
        shown = MeshKind.KERNEL if kind is MeshKind.NONE else kind
        return Mesh(kind=shown, public_key=public, port=self._port, mtu=mtu, reason=reason)

    def _key(self) -> str:
        """This node's private key, made when there is none."""
        known = self._disk.read(KEY)
        if known is None:
            known = run("wg", "genkey").strip().encode()
            self._disk.replace(KEY, known)
        return known.decode()

    def _apply(self, wanted: NodeNetwork) -> set[Endpoint]:
        """The endpoints that nobody is sent to any more."""
        with self._busy:
            # Should it fail, the next one does all of it.
            before, self._applied = self._applied, None
            is_whole = before is None or before == wanted
            if self._watch is not None and self._watch.is_disturbed:
                self._watch.is_disturbed = False
                is_whole = True
            names = Names(self._interface, wanted.number)
            made = self._made()
            if made.number and (made.interface, made.number) != (names.interface, names.number):
                self._remove(Names(made.interface, made.number))
                made = Made()
            if not made.number:
                self._remove_forgotten(names)
                made = Made(names.interface, names.number, unbound=())
                self._disk.replace(MADE, msgspec.json.encode(made))
            if made.unbound is None or (self._table is None and _was_downgraded(names)):
                older = tuple(task.task_id for task in wanted.local_tasks)
                made = msgspec.structs.replace(made, unbound=older)
                self._disk.replace(MADE, msgspec.json.encode(made))
            macs = self._mac_addresses(wanted, made.unbound or ())
            self._names = names
            found = _resolved(wanted)
            own = host.ip_of(wanted.address)
            at = own if host.is_local(own) else gateway(wanted.range, wanted.number)
            is_moved = is_whole or _ways(before) != _ways(wanted)
            if is_moved:
                self._make(found, names, is_whole)
            near = _within_reach(found, self._has_tunnel)
            # Rules before what they are for is up: nothing is open meanwhile.
            self._load(rules.table(near, names, self._port, at, macs), is_whole)
            if is_moved:
                self._connect(near, names, made)
            if before is not None and (stale := links.forget(before, wanted, names)):
                # Errors are ignored: WireGuard has no such entries, and the interfaces may be gone.
                with contextlib.suppress(Unavailable):
                    run("bridge", "-force", "-batch", "-", text=stale)
            if pins := links.pin_neighbours(names, macs, None if is_moved else self._macs):
                run("ip", "-batch", "-", text=pins)
            self._macs = macs
            if is_whole:
                host.accept(names)
            if all(peer.address != links.NOWHERE for peer in found.peers):
                self._applied = wanted
            return host.endpoints(before) - host.endpoints(wanted) if before is not None else set()

    def _mac_addresses(self, wanted: NodeNetwork, unbound: tuple[TaskId, ...]) -> dict[str, str]:
        ids = {task.address: task.task_id for task in wanted.local_tasks}
        ids[probe_address(wanted.range, wanted.number)] = PROBE_ID
        mac_address = self.identities.mac_address
        return {address: mac_address(id_) for address, id_ in ids.items() if id_ not in unbound}

    def _load(self, table: rules.Table, is_whole: bool) -> None:
        before, self._table = self._table, table
        if before is not None and not is_whole:
            changes = table.since(before)
            with contextlib.suppress(Unavailable):  # somebody has been at the one before
                if changes:
                    run("nft", "-f", "-", text=changes)
                return
        run("nft", "-f", "-", text=table.whole())

    def _make(self, wanted: NodeNetwork, names: Names, is_whole: bool) -> None:
        """The interfaces are there, if not up. The gateway says at once whose they are: the agent may die
        here."""
        there = _seen(names)
        run("ip", "-batch", "-", text=links.make(wanted, names, there, self._port))
        if is_whole:
            run("ip", "link", "set", names.gateway, "alias", self._owner)
        had_tunnel, self._has_tunnel, self._is_new = self._has_tunnel, True, False
        if not (links.remote(wanted) and wanted.transport is Transport.WIREGUARD):
            return
        if there.links.get(names.tunnel) not in links.kinds(wanted, self._port)["tunnel"]:
            try:
                tunnel.make(names.tunnel)
                self._is_new = True
            except Unavailable as error:  # tasks of this host still have each other
                if had_tunnel:
                    log.warning("no_way_to_other_hosts cause=%s", error)
                self._has_tunnel = False

    def _connect(self, wanted: NodeNetwork, names: Names, made: Made) -> None:
        # Also if no peer has a key: the tunnel must forget the peers that were removed.
        if wanted.transport is Transport.WIREGUARD and (
            links.remote(wanted) or names.tunnel in _seen(names).links
        ):
            written = {} if self._is_new else made.endpoints
            text = wg.configuration(wanted, self._key(), self._port, written)
            tunnel.configure(names.tunnel, text)
            made = msgspec.structs.replace(made, endpoints=wg.endpoints(wanted))
            self._disk.replace(MADE, msgspec.json.encode(made))
        run("ip", "-batch", "-", text=links.connect(wanted, names, _seen(names)))
        run("bridge", "-batch", "-", text=links.forwarding(wanted, names))
        host.set_up(names)
        # Before Linux 5.14 the lowest address of a subnet, which the probe has, is a broadcast address.
        lowest = probe_address(wanted.range, wanted.number)
        attempt("ip", "route", "del", "broadcast", lowest, "table", "local")

    def _take_down(self) -> None:
        with self._busy:
            made = self._made()
            self._applied = self._names = None
            if made.number:
                self._remove(Names(made.interface, made.number))
                self._disk.delete(MADE)

    def _remove_forgotten(self, names: Names) -> None:
        """What the node made that had this data directory before it was emptied: it would have our port."""
        for number in ip_output.made_by(self._owner, names.interface, run(*ip_output.LINKS)):
            if number != names.number:
                log.info("network_removed number=%d: of the node that was here before", number)
                self._remove(Names(names.interface, number))

    def _remove(self, names: Names) -> None:
        """The gateway goes last: it says whose all this is, to who comes after an agent that died here."""
        host.accept_no_more(names)
        there = _seen(names)
        run("ip", "-batch", "-", text=links.remove(names, there))
        run("nft", "-f", "-", text=rules.drop(names.gateway))
        if names.gateway in there.links:
            run("ip", "link", "del", names.gateway)

    def _made(self) -> Made:
        data = self._disk.read(MADE)
        try:
            return msgspec.json.decode(data, type=Made) if data is not None else Made()
        except msgspec.DecodeError:
            return Made()


def _reason_against() -> str:
    """Why this host cannot take part at all. Empty: it may."""
    if os.geteuid() != 0:
        return "the agent is not running as root"
    missing = sorted({PACKAGES[program] for program in NEEDED if find(program) is None})
    return f"install {' '.join(missing)}" if missing else ""


def _was_downgraded(names: Names) -> bool:
    """Return whether an older release ran last. It may have left our network.json as it was."""
    return rules.lacks_bindings(attempt("nft", "list", "table", "inet", names.gateway).stdout)


def _seen(names: Names) -> links.Seen:
    routes = attempt(*ip_output.ROUTES).stdout  # fails when there is no table yet
    return ip_output.seen(names, run(*ip_output.LINKS), routes, run(*ip_output.RULES))


def _ways(network: NodeNetwork | None) -> tuple[object, ...]:
    """What interfaces, routes and tunnel depend on."""
    if network is None:
        return ()
    peers = [(p.number, p.address, p.port, p.public_key) for p in network.peers]
    return network.range, network.number, network.transport, network.mtu, peers


def _within_reach(wanted: NodeNetwork, has_tunnel: bool) -> NodeNetwork:
    """Peers whom no tunnel leads to are as good as down: whoever asks is refused at once."""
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
    outside = tuple(sorted(one for one in addresses if one and ":" not in one))
    peers = tuple(map(_found, wanted.peers))
    return msgspec.structs.replace(wanted, peers=peers, outside_nodes=outside)


def _found(peer: Peer) -> Peer:
    """The peer with an IP address in place of its host's name."""
    if not peer.address:
        return peer
    address = host.ip_of(peer.address) or links.NOWHERE
    if address == links.NOWHERE:
        log.warning("peer_unknown node=%s address=%s", peer.node_id, peer.address)
    return msgspec.structs.replace(peer, address=address)
