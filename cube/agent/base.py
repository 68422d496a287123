"""The components that an agent has from startup, before its node joins a cluster."""

import asyncio
import socket
from pathlib import Path

import cube
from cube.agent.cluster_view import ClusterView
from cube.agent.trust import NodeTrust
from cube.cluster.cluster_clock import ClusterClock
from cube.cluster.readiness import Readiness
from cube.cluster.state_feed import StateFeed
from cube.config import Config
from cube.host import entropy
from cube.host.file_disk import FileDisk
from cube.host.system_clock import SystemClock
from cube.model.cluster import ClusterState
from cube.model.ids import NodeId
from cube.model.parsing.addresses import join_address
from cube.ports.cluster import JoinRequest
from cube.sites.adapters.zones.provider import ProcessDnsProvider
from cube.trust.adapters.envelope import open_envelope, seal_envelope
from cube.trust.joining.keyring import Keyring
from cube.trust.joining.record import NodeRecord, Records
from cube.trust.stored_values import StoredValues


class Base:
    """The shared components of an agent that do not depend on cluster membership.

    `me` holds this node's identity and addresses, and `cluster` is the API's view of the node.
    Components set `facts_changed` when the node has new information about itself to report to the
    cluster.
    """

    def __init__(self, config: Config) -> None:
        """Lock the data directory and load the node's record.

        Raise Unavailable if the directory cannot be locked, BadPacket if the record is damaged, and
        BadConfig if a secret file is unusable.
        """
        bind = config.bind
        self.config = config
        self.advertise = bind.advertise or bind.address
        self.local_address = config.local_address or self.advertise
        self.data_dir = Path(config.node.data_dir)
        self.disk = FileDisk(self.data_dir)
        raft_address = join_address(self.advertise, bind.raft)
        fresh = NodeRecord(node_id=NodeId(entropy.new_id()), raft_address=raft_address)
        self.records = Records(self.disk, fresh)
        self.keyring = Keyring(self.disk)
        self.node_id = self.records.now.node_id
        self.me = JoinRequest(
            node_id=self.node_id,
            name=config.node.name or socket.gethostname(),
            raft_address=raft_address,
            gossip_address=join_address(self.advertise, bind.gossip),
            http_address=join_address(self.advertise, bind.http),
            version=cube.__version__,
        )
        self.clock = SystemClock()
        self.time = ClusterClock(self.node_id, self.clock)
        self.feed = StateFeed()
        self.readiness = Readiness()
        self.cluster = ClusterView(self.node_id, self.feed, self.readiness)
        self.facts_changed = asyncio.Event()
        self.trust = NodeTrust(
            config=config,
            disk=self.disk,
            keyring=self.keyring,
            node_id=self.node_id,
            clock=self.time,
            cluster=self.cluster,
        )
        self.values = StoredValues(self.state, self.keyring, open_envelope, seal_envelope)
        self.dns = ProcessDnsProvider(self.values.kept)

    def state(self) -> ClusterState:
        return self.feed.state
