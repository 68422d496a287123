"""Helpers for unit/cli/cluster/test_cli_restore.py, which other tests use too."""

from pathlib import Path

import msgspec

from cube.agent.offline.recovery import replayed
from cube.api.handlers.cluster.raft_snapshot import encoded
from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.encoding.saved_state import encode_head, signed
from cube.model.ids import ClusterId
from cube.model.security.trust import NodeKeys
from cube.raft.offline import read_contents
from cube.trust.adapters.authority import X509Certificates
from cube.trust.adapters.envelope import seal_envelope
from cube.trust.joining.certificates import CA_KEY_PURPOSE
from cube.trust.joining.keyring import first_gossip_key
from tests.support.builders import START_MS, World, job_spec
from tests.support.data_dirs import KEYS

CERTIFICATES = X509Certificates()


def a_world(keys: NodeKeys = KEYS, *, has_ca: bool = False) -> World:
    """Return a cluster with two nodes, three tasks, an encrypted gossip key and optionally a CA."""
    world = World()
    gossip_key = first_gossip_key(keys, seal_envelope)
    if has_ca:
        ca_key = CERTIFICATES.make_key()
        world.do(
            c.InitTrust(
                ca_certificate_pem=CERTIFICATES.make_ca(ClusterId("cluster-1"), ca_key, START_MS),
                ca_key_sealed=seal_envelope(keys.cluster_key, CA_KEY_PURPOSE, ca_key.encode()),
                join_token_hash=b"h" * 32,
                gossip_key=gossip_key,
            )
        )
    else:
        world.do(c.InstallGossipKey(gossip_key))
    world.running(job_spec("shop", web={"count": 3}))
    return world


def save(path: Path, state: ClusterState, key: bytes | None = KEYS.cluster_key) -> Path:
    header, pieces = encoded(state, START_MS, "0.1.0", pause=lambda _: None)
    path.write_bytes(encode_head(signed(header, key) if key else header) + b"".join(pieces))
    return path


def restored_state(directory: Path) -> tuple[ClusterState, ClusterState]:
    """Return the restored state before and after the initial log entries are applied."""
    contents = read_contents(directory / "raft")
    before = replayed(msgspec.structs.replace(contents, entries=()))
    return before, replayed(contents)
