"""One agent: it listens, finds its cluster, and then runs a node of it until it is told to stop.

Decides nothing that a test would want to look at: what decides is in the services and machines.
"""

from __future__ import annotations

import asyncio
import functools
import logging
from collections.abc import Callable
from contextlib import AsyncExitStack

from cube.agent.base import Base
from cube.agent.drivers import make_drivers, own_registry, permit
from cube.agent.duplicate_identity import end_of_twins
from cube.agent.host import NodeHost
from cube.agent.images import NodeImages
from cube.agent.joining import Joining
from cube.agent.keys import KeyKeeping, watch_certificates
from cube.agent.listening import ApiServer
from cube.agent.metrics import Measuring
from cube.agent.network import NodeNetworking
from cube.agent.node import Loops, Node
from cube.agent.peers import PeerDesk
from cube.agent.real_dependencies import RealOutside, make_access, make_log, make_outside
from cube.agent.registry import RegistryPort
from cube.agent.removal import until_removed
from cube.agent.runtime.diagnosis import diagnose
from cube.agent.runtime.fatal_errors import removed
from cube.agent.runtime.reloading import adopted
from cube.agent.runtime.watchdog import standing
from cube.agent.sites import sealing_certificates
from cube.agent.states import keep_state, make_state_keeper
from cube.api.app import make_app
from cube.api.call import Api, ApiSettings
from cube.cluster.adapters.http_peers import HttpPeers
from cube.config import Config
from cube.host import entropy
from cube.model.ids import ClusterId
from cube.model.security.trust import JoinToken
from cube.ports.driver import Driver
from cube.raft.log import PySyncObjLog
from cube.trust.joining.record import NodeRecord

_log = logging.getLogger(__name__)


class Agent:
    """Starts and ends with run(). What it makes here is there before its node has joined a cluster, too."""

    def __init__(self, config: Config, *, task_files_max: int = 0) -> None:
        """Raises what Base does. `task_files_max`: see ProcessSettings.files_max."""
        base = self.base = Base(config)
        self._task_files_max = task_files_max
        self._networking = NodeNetworking(base)
        self._images = NodeImages(base)
        self._keys = KeyKeeping(base)
        self._states = make_state_keeper(base)
        self._host = NodeHost(base, self._networking, self._images, self._states)
        self._measuring = Measuring(base.node_id, base.time, base.feed, entropy.new_id)
        watch_certificates(self._measuring.measures, base)
        node_tls = None if config.insecure else base.trust.tls.client
        self._remote = HttpPeers(node_tls, clock=base.time, state=self._states.digests)
        self._joining = Joining(base, self._remote)
        self._registry = RegistryPort(config)
        self._adopting: list[Callable[[Config], None]] = [self._host.adopt, self._images.adopt]
        self._raft: PySyncObjLog | None = None  # for its watchdog
        self.listens = asyncio.Event()
        self.cluster = base.cluster
        self.advertise = base.advertise
        self.http_address = base.me.http_address

    # Facts

    @property
    def name(self) -> str:
        """As the cluster calls this node."""
        return self._host.name

    @property
    def join_token(self) -> JoinToken | None:
        """Of the cluster that this very process has made."""
        return self._joining.join_token

    @property
    def standing(self) -> str:
        """What the host's service manager shows of this node."""
        return standing(self.cluster, self.name)

    @property
    def raft_turns(self) -> int | None:
        """More at each look, unless the log's thread stands still; None until it has begun."""
        return None if self._raft is None else self._raft.turns or None

    def adopt(self, said: Config) -> None:
        """What can change while a node runs is as `said` has it."""
        config = self.base.config = adopted(self.base.config, said)
        for adopt in self._adopting:
            adopt(config)
        self.base.facts_changed.set()

    # Life

    async def run(self, stop: asyncio.Event, on_ready: Callable[[Agent], None]) -> None:
        """A node of its cluster until `stop` is set; then leadership is handed over, tasks go on.
        `on_ready` is called once, when requests are answered fully. Raises Unavailable when a port
        is taken or the data directory cannot be used, and whatever a loop died of (a bug)."""
        base = self.base
        base.feed.open(asyncio.get_running_loop())
        async with AsyncExitStack() as closing:  # in the opposite order
            closing.callback(base.disk.close)
            closing.push_async_callback(self._remote.close)
            closing.push_async_callback(self._images.close)
            base.trust.show_meanwhile()
            await self._listen(closing)
            async with asyncio.TaskGroup() as group:
                life = group.create_task(self._live(closing, on_ready), name="life")
                await stop.wait()
                _log.info("stopping")
                life.cancel()

    async def _listen(self, closing: AsyncExitStack) -> None:
        """The API says why it cannot answer yet, and lets others find this node."""
        base = self.base
        peers = PeerDesk(
            base.cluster, self._joining.bootstrap_view, base.me.gossip_address, base.trust.desk,
            self._joining.seal_shared, self._states.digests, self._keys.take,
        )  # fmt: skip
        api = Api(
            base.cluster,
            peers,
            base.trust.tokens,
            sealing_certificates(base.values.seal),
            ApiSettings(image_versions=base.config.images.keep_versions),
            access=make_access(base),
            clock=base.time,
            host_clock=base.clock,
            new_id=entropy.short_id,
            blobs=self._images.blobs,
            sharing=self._images.sharing,
            measures=self._measuring.measures,
            note=self._measuring.writes.note,
            diagnose=diagnose,
        )
        app = make_app(api)
        tls = None if base.config.insecure else base.trust.tls.api_server
        web = ApiServer(app, base.config.bind, tls)
        closing.push_async_callback(web.close)
        await web.open()
        closing.push_async_callback(self._registry.close)
        await self._registry.open(app)
        self.listens.set()

    async def _live(self, closing: AsyncExitStack, on_ready: Callable[[Agent], None]) -> None:
        """Joins, and is a node from then on."""
        base = self.base
        record = await self._joining.find_cluster()
        base.readiness.not_ready("this node is catching up with its cluster")
        log, leader_clock, places = make_log(base, record)
        self._raft = log
        closing.push_async_callback(log.stop)
        await log.start()
        drivers = await self._load_drivers(record)
        outside = make_outside(
            base, self._host, log, leader_clock, self._remote, drivers, self._networking
        )
        closing.push_async_callback(outside.prober.close)
        node = Node(base.me, record, base.config, outside, base.readiness, self._measuring)
        node.gossip.subscribe(places.on_change)
        base.cluster.enter(node)
        self._adopting += [node.adopt, functools.partial(permit, drivers)]

        def ready(name: str) -> None:
            self._host.name = name
            on_ready(self)

        async with asyncio.TaskGroup() as group:
            # Also before there is a leader: it may have been removed, or its certificate have expired.
            _ = group.create_task(self._end_when_removed(node), name="removal")
            _ = group.create_task(self._networking.run(node), name="network")
            _ = group.create_task(base.trust.renewal().run(), name="certificate")
            await node.run(
                lambda: self._joining.tell_cluster(node.proposer, self._networking.founding),
                lambda: self._beside(node, outside),
                ready,
            )

    async def _load_drivers(self, record: NodeRecord) -> dict[str, Driver]:
        """On a thread: their libraries take a tenth of a second, while the log looks for a leader."""
        base, cluster_id = self.base, ClusterId(record.cluster_id or "")
        return await asyncio.to_thread(
            make_drivers, base.config, cluster_id, base.node_id, base.clock, self._task_files_max,
            own_registry(base.feed, self._registry.address, self._images.sharing),
            self._measuring.measures.engine_answered, self._networking.identities,
        )  # fmt: skip

    def _beside(self, node: Node, outside: RealOutside) -> Loops:
        """What a node's agent does that the node itself does without."""
        base = self.base
        own = self._host.facts({})
        return {
            **self._networking.loops(node),
            "keys": self._keys.run(node, outside.seal.set_keys),
            "images": self._images.upkeep.run(),
            "states": keep_state(self._states, base, node, outside.log, self._remote),
            "removals": base.trust.watch_trust(base.feed, outside.log.recheck_peers),
            "twins": end_of_twins(node.registration, base.feed, own, base.data_dir),
        }

    async def _end_when_removed(self, node: Node) -> None:
        """Raises Ended: tasks and data stay, for whoever is the host's next node."""
        await until_removed(node, self._networking)
        raise removed(self.name, self.base.records.now.cluster_name, str(self.base.data_dir))
