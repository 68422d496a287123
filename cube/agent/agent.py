"""The agent opens its ports, finds its cluster and runs a node until it is stopped.

This module only wires components together. Logic that needs testing belongs in the services and
state machines.
"""

import asyncio
import functools
import logging
from collections.abc import Callable
from contextlib import AsyncExitStack

import cube
from cube.agent.base import Base
from cube.agent.cluster_backups import cluster_backup_loops
from cube.agent.drivers import make_drivers, own_registry, permit
from cube.agent.host import NodeHost
from cube.agent.images import NodeImages
from cube.agent.joining import Joining
from cube.agent.keys import KeyManager, watch_certificates
from cube.agent.listening import ApiServer
from cube.agent.metrics import NodeTelemetry
from cube.agent.network import NodeNetworking
from cube.agent.node import Loops, Node
from cube.agent.notifications import keep_notifying
from cube.agent.peers import PeerRequestHandler
from cube.agent.real_dependencies import RealOutside, make_access, make_log, make_outside
from cube.agent.registry import RegistryPort
from cube.agent.removal import exit_on_duplicate_identity, until_removed
from cube.agent.runtime.diagnosis import diagnose
from cube.agent.runtime.fatal_errors import removed
from cube.agent.runtime.reloading import adopted
from cube.agent.runtime.watchdog import service_status
from cube.agent.sites import sealing_certificates
from cube.agent.volumes import NodeVolumes
from cube.api.app import make_app
from cube.api.call import Api, ApiSettings
from cube.api.handlers.cluster.raft_snapshot import encoded
from cube.cluster.adapters.http_peers import HttpPeers
from cube.cluster.state_digests import StateDigests
from cube.cluster.state_repair import RepairDependencies, StateRepair
from cube.config import Config
from cube.host import entropy
from cube.host.file_disk import write_atomically
from cube.host.machine import is_on_file_server
from cube.model.cluster import ClusterState
from cube.model.encoding.saved_state import encode_head
from cube.model.errors import Unavailable
from cube.model.ids import ClusterId
from cube.model.security.trust import JoinToken
from cube.notify.adapters.sender import ProcessSender
from cube.ports.driver import Driver
from cube.ports.remote import RemoteNodes
from cube.raft.log import PySyncObjLog
from cube.statemachine.divergence import REPLACED_STATE_FILE
from cube.trust.adapters import port_tests
from cube.trust.joining.call_back import CallBackService
from cube.trust.joining.record import NodeRecord
from cube.volumes.core.transfer import FIRST_BYTE

_log = logging.getLogger(__name__)


class Agent:
    """An agent process, which lives for a single call to run().

    The components that the constructor builds are usable before the node has joined a cluster.
    """

    def __init__(self, config: Config, *, task_files_max: int = 0) -> None:
        """Build the agent's components. Errors raised by `Base` propagate.

        `task_files_max` is the default soft limit on open files for process tasks (see
        ProcessSettings.files_max).
        """
        base = self.base = Base(config)
        self._task_files_max = task_files_max
        self._networking = NodeNetworking(base)
        self._images = NodeImages(base)
        self._volumes = NodeVolumes(base)
        self._keys = KeyManager(base)
        self._states = _make_state_repair(base)
        self._host = NodeHost(base, self._networking, self._images, self._states)
        self._measuring = NodeTelemetry(base.node_id, base.time, base.feed, entropy.new_id)
        watch_certificates(self._measuring.measures, base)
        node_tls = None if config.insecure else base.trust.tls.client
        self._remote = HttpPeers(node_tls, clock=base.time, state=self._states.digests)
        self._joining = Joining(base, self._remote)
        self._registry = RegistryPort(config)
        self._sender = ProcessSender(base.values.kept)
        self._config_listeners: list[Callable[[Config], None]] = [
            self._host.adopt,
            self._images.adopt,
        ]
        # keep a reference so that the watchdog can monitor the Raft thread
        self._raft: PySyncObjLog | None = None
        self.is_guarding: Callable[[], bool] = lambda: False  # see announce_restart
        self.listens = asyncio.Event()
        self.cluster = base.cluster
        self.advertise = base.advertise
        self.http_address = base.me.http_address

    # Status reporting

    @property
    def name(self) -> str:
        """Return this node's name in the cluster."""
        return self._host.name

    @property
    def join_token(self) -> JoinToken | None:
        """Return the join token if this process created the cluster, or None otherwise."""
        return self._joining.join_token

    @property
    def service_status(self) -> dict[str, str]:
        """Return the node's status for the host's service manager."""
        return service_status(self.cluster, self.name)

    @property
    def raft_turns(self) -> int | None:
        """Return the Raft thread's iteration count, or None if the thread has not started.

        The count keeps increasing unless the thread is stuck.
        """
        return None if self._raft is None else self._raft.turns or None

    def adopt(self, new_config: Config) -> None:
        """Apply the reloaded settings that can be changed without a restart."""
        config = self.base.config = adopted(self.base.config, new_config)
        for adopt in self._config_listeners:
            adopt(config)
        self.base.facts_changed.set()

    # Startup and shutdown

    async def prepare_for_host_shutdown(self) -> None:
        """Stop the tasks whose data would otherwise be left behind. See cube.volumes.shutdown."""
        if self._volumes.shutdown is not None:
            await self._volumes.shutdown.prepare()

    async def run(self, stop: asyncio.Event, on_ready: Callable[[Agent], None]) -> None:
        """Run the node until `stop` is set, then hand over leadership and leave the tasks running.

        `on_ready` is called once, when the API is fully available. Raise Unavailable if a port is
        in use or the data directory is unusable. An exception in a background loop is a bug and
        propagates.
        """
        base = self.base
        base.feed.open(asyncio.get_running_loop())
        async with AsyncExitStack() as exit_stack:  # callbacks run in reverse order
            exit_stack.callback(base.disk.close)
            exit_stack.push_async_callback(self._remote.close)
            exit_stack.push_async_callback(self._images.close)
            exit_stack.push_async_callback(self._volumes.close)
            base.trust.use_temporary_certificate()
            await self._listen(exit_stack)
            async with asyncio.TaskGroup() as group:
                life = group.create_task(self._join_and_run(exit_stack, on_ready), name="life")
                await stop.wait()
                _log.info("stopping")
                await self._networking.floating.leave()
                life.cancel()

    async def _listen(self, exit_stack: AsyncExitStack) -> None:
        """Start the API, so that peers can find this node and clients can see why it is not ready."""
        base = self.base
        call_backs = CallBackService(
            me=base.me,
            screen=base.trust.enrolment.screen,
            test=functools.partial(port_tests.silent_ports, own=base.config.bind.address),
        )
        peers = PeerRequestHandler(
            cluster=base.cluster,
            bootstrap_view=self._joining.bootstrap_view,
            gossip_address=base.me.gossip_address,
            enrolment=base.trust.enrolment,
            seal_shared=self._joining.seal_shared,
            digests=self._states.digests,
            take_key=self._keys.take,
            call_backs=None if base.config.insecure else call_backs,
        )
        api = Api(
            cluster=base.cluster,
            peers=peers,
            tokens=base.trust.tokens,
            seal=sealing_certificates(base.values.seal),
            read_secret=base.values.kept,
            hide=base.values.hide,
            is_on_file_server=is_on_file_server,
            settings=ApiSettings(image_versions=base.config.images.keep_versions),
            access=make_access(base),
            clock=base.time,
            host_clock=base.clock,
            new_id=entropy.short_id,
            blobs=self._images.blobs,
            volumes=self._volumes if self._volumes.has_docker else None,
            measures=self._measuring.measures,
            note=self._measuring.writes.note,
            note_use=self._measuring.writes.note_use,
            diagnose=diagnose,
            sender=self._sender,
            dns=base.dns,
            traffic=self._networking.traffic,
        )
        app = make_app(api)
        tls = None if base.config.insecure else base.trust.tls.api_server
        others = {
            FIRST_BYTE: self._volumes.transfers.admit,
            port_tests.FIRST_BYTE: self._joining.answers.admit,
        }
        web = ApiServer(
            app,
            base.config.bind,
            tls,
            also_at=base.config.users_address,
            other_protocols=others,
            is_private=base.config.private,
        )
        exit_stack.push_async_callback(web.close)
        await web.open()
        exit_stack.push_async_callback(self._registry.close)
        await self._registry.open(app)
        self.listens.set()

    async def _join_and_run(
        self, exit_stack: AsyncExitStack, on_ready: Callable[[Agent], None]
    ) -> None:
        """Join the cluster and run the node."""
        base = self.base
        record = await self._joining.find_cluster()
        base.readiness.not_ready("this node is catching up with its cluster")
        log, leader_clock, places = make_log(base, record)
        self._raft = log
        exit_stack.push_async_callback(log.stop)
        await log.start()
        drivers = await self._load_drivers(record)
        outside = make_outside(
            base=base,
            host=self._host,
            log=log,
            leader_clock=leader_clock,
            remote=self._remote,
            drivers=drivers,
            networking=self._networking,
        )
        exit_stack.push_async_callback(outside.prober.close)
        node = Node(
            me=base.me,
            record=record,
            config=base.config,
            outside=outside,
            readiness=base.readiness,
            measuring=self._measuring,
        )
        node.gossip.subscribe(places.on_change)
        base.cluster.enter(node)
        self.is_guarding = node.enforces_project_leases
        self._config_listeners += [node.adopt, functools.partial(permit, drivers)]

        def ready(name: str) -> None:
            self._host.name = name
            on_ready(self)

        async with asyncio.TaskGroup() as group:
            # These loops start before a leader is known, because a node that was removed or whose
            # certificate has expired may never find a leader.
            _ = group.create_task(self._exit_when_removed(node), name="removal")
            _ = group.create_task(self._networking.run(node), name="network")
            _ = group.create_task(base.trust.renewal().run(), name="certificate")
            notifying = functools.partial(keep_notifying, base, self._sender)
            _ = group.create_task(node.supervisor.keep_running("notify", notifying), name="notify")
            await node.run(
                lambda: self._joining.initialize_cluster(
                    node.proposer, self._networking.initial_settings
                ),
                lambda: self._extra_loops(node, outside),
                ready,
            )

    async def _load_drivers(self, record: NodeRecord) -> dict[str, Driver]:
        """Load the drivers in a thread, so that their imports (0.1 s) run during leader discovery."""
        base = self.base
        cluster_id = ClusterId(record.cluster_id or "")
        return await asyncio.to_thread(
            make_drivers,
            config=base.config,
            cluster_id=cluster_id,
            node_id=base.node_id,
            clock=base.clock,
            files_max=self._task_files_max,
            registry=own_registry(
                base.feed,
                self._registry.address,
                self._registry.password,
                self._images.blobs,
                self._volumes.archives_of_others,
            ),
            on_answer=self._measuring.measures.engine_answered,
            identities=self._networking.identities,
            is_adopted=self._volumes.is_adopted,
        )

    def _extra_loops(self, node: Node, outside: RealOutside) -> Loops:
        """Return the background loops that the agent runs in addition to the node's own."""
        base = self.base
        own = self._host.facts({})
        return {
            **self._networking.loops(node),
            **self._volumes.loops(node, outside),
            **cluster_backup_loops(
                base, node, self._images.blobs, self._volumes.backups.repository
            ),
            "keys": self._keys.run(node, outside.seal.set_keys),
            "images": self._images.upkeep.run(),
            "states": _run_state_repair(self._states, base, node, outside.log, self._remote),
            "removals": base.trust.watch_trust(base.feed, outside.log.recheck_peers),
            "twins": exit_on_duplicate_identity(node.registration, base.feed, own, base.data_dir),
        }

    async def _exit_when_removed(self, node: Node) -> None:
        """Wait until this node is removed from the cluster, then raise Ended.

        Tasks and data are left in place for the next node that runs on this host.
        """
        await until_removed(node, self._networking)
        raise removed(self.name, self.base.records.now.cluster_name, str(self.base.data_dir))


def _make_state_repair(base: Base) -> StateRepair:
    """Create the service that repairs this node's state if it differs from the other nodes' states.

    The service saves the replaced state to a file that `cube raft snapshot inspect` can read.
    """

    def keep(state: ClusterState) -> str:
        path = base.disk.path(REPLACED_STATE_FILE)
        header, pieces = encoded(state, base.time.now_ms(), cube.__version__)
        try:
            write_atomically(path, encode_head(header) + b"".join(pieces))
        except OSError as error:
            raise Unavailable(f"cannot write {path}: {error.strerror}") from error
        return str(path)

    digests = StateDigests(base.node_id, base.feed, base.time)
    return StateRepair(digests=digests, feed=base.feed, clock=base.time, disk=base.disk, keep=keep)


async def _run_state_repair(
    keeper: StateRepair, base: Base, node: Node, log: PySyncObjLog, remote: RemoteNodes
) -> None:
    """Run the state comparison and repair loop until cancelled."""
    transfer_leadership = functools.partial(node.voter_loop.transfer, None)
    await keeper.run(
        RepairDependencies(log, remote, transfer_leadership, log.compact, base.facts_changed.set)
    )
