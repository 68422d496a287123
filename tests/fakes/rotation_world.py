"""A socket-free cluster for testing CA rotation.

Each node has its own disk and its own state, built from a prefix of a shared log. Certificates are
plain strings.
"""

import contextlib

import msgspec

from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.errors import BadPacket, Unavailable
from cube.model.ids import ClusterId, CommandId, NodeId
from cube.model.levels import LEVEL
from cube.model.outcome import Outcome, Rejected
from cube.model.security.rotation import NodeKeyFacts, ca_id
from cube.model.security.trust import NodeKeys, key_id
from cube.model.storage.stored_values import StoredKind
from cube.statemachine.apply import apply
from cube.statemachine.handlers.rotation import rejection_reason
from cube.trust.adapters.authority import X509Certificates
from cube.trust.adapters.envelope import open_envelope, seal_envelope
from cube.trust.ca_rotation import CaRotations, key_recipients
from cube.trust.joining.keyring import Keyring, first_gossip_key, rotation_step
from cube.trust.joining.token_issuer import KeyringTokenIssuer
from cube.trust.stored_values import StoredValues
from tests.fakes.clock import FakeClock
from tests.fakes.disk import FakeDisk
from tests.support.builders import START_MS, facts
from tests.support.invariants import violations

OLD_KEY, OLD_CA = b"0" * 32, "old ca\n"
NAMES = ("a", "b", "c")


class PlaceholderCertificates(X509Certificates):
    """An X509Certificates whose keys and CAs are readable placeholder strings."""

    def __init__(self) -> None:
        self._count = 0

    def make_key(self) -> str:
        self._count += 1
        return f"key {self._count}"

    def make_ca(self, cluster_id: ClusterId, key_pem: str, now_ms: int) -> str:
        return f"ca of {key_pem}\n"


class Killed(Exception):
    """The exception that simulates a crash between two disk writes."""


class Disk(FakeDisk):
    """A disk that raises Killed after `dies_after` more writes."""

    dies_after: int | None = None

    def replace(self, name: str, data: bytes) -> None:
        if self.dies_after is not None:
            if self.dies_after == 0:
                raise Killed
            self.dies_after -= 1
        super().replace(name, data)


class World:
    """A three-node cluster whose committed entries are in `log`.

    `secrets` maps each secret's name to its latest value and the number of times that it changed.
    """

    def __init__(self) -> None:
        self.log: list[c.Entry] = []
        self.states = [ClusterState()]  # the cluster state after each entry, by log index
        self.random = 0
        self.authority = PlaceholderCertificates()
        self.secrets: dict[str, tuple[bytes, int]] = {}
        self.on_its_way: list[tuple[c.StoreVersion, bytes]] = []
        keys = NodeKeys(cluster_key=OLD_KEY, gossip_keys=(b"g" * 32,))
        self.commit(c.InitCluster(ClusterId("cluster"), "test", level=LEVEL))
        self.commit(
            c.InitTrust(
                OLD_CA,
                seal_envelope(OLD_KEY, "ca-key", b"old key"),
                b"h" * 32,
                first_gossip_key(keys, seal_envelope),
            )
        )
        self.nodes = {name: Member(self, name, keys) for name in NAMES}
        self.leader = "a"
        self.down = ""
        for node in self.nodes.values():
            node.register()

    @property
    def state(self) -> ClusterState:
        return self.states[-1]

    def commit(self, body: c.Body) -> Outcome:
        index = len(self.states)
        command = c.Command(CommandId(f"c{index}"), body)
        entry = c.Entry(index, 1, START_MS + index, command)
        step = apply(self.state, entry)
        self.log.append(entry)
        self.states.append(step.state)
        return step.outcome

    def store(self, body: c.StoreVersion, value: bytes) -> None:
        outcome = self.commit(body)
        if isinstance(outcome, Rejected):
            assert "the cluster key has just been replaced" in outcome.message
            return
        before, changes = self.secrets.get(body.name, (b"", 0))
        self.secrets[body.name] = (value, changes + (value != before))

    def round(self, *, leads: bool = True, is_lost: bool = False) -> None:
        """Run the pending rotation work on every live node, then run the leader's rotation loop once."""
        for node in self.nodes.values():
            if node.name != self.down:
                node.catch_up()
                node.follow()
                node.register()
                self.check()
        if not leads:
            return
        self.nodes[self.leader].lead(is_lost=is_lost)
        self.check()

    def random_bytes(self, length: int) -> bytes:
        self.random += 1
        return self.random.to_bytes(length, "big")

    def check(self) -> None:
        """Assert that the state is consistent and that all nodes accept each other."""
        assert violations(self.state) == []
        for node in self.nodes.values():
            for other in self.nodes.values():
                assert node.admits(other) == "", f"{node.name} refuses {other.name}"


class Member:
    """A node that has applied the log up to index `applied`."""

    def __init__(self, world: World, name: str, keys: NodeKeys) -> None:
        self.world, self.name, self.id = world, name, NodeId(f"id-{name}")
        self.disk = Disk()
        Keyring(self.disk).take(keys)
        self.disk.files["ca.crt"] = msgspec.json.encode((OLD_CA,))
        # a placeholder certificate is just the name of the CA that issued it
        self.disk.files["node.crt"] = OLD_CA.encode()
        self.applied = len(world.states) - 1
        self.start()

    def start(self) -> None:
        """Start or restart the node, discarding everything that was only in memory."""
        self.disk.dies_after = None
        self.keyring = Keyring(self.disk)
        self.values = StoredValues(lambda: self.state, self.keyring, open_envelope, seal_envelope)
        self.tokens = KeyringTokenIssuer(
            state=lambda: self.state,
            keyring=self.keyring,
            certificates=self.world.authority,
            seal_envelope=seal_envelope,
            random_bytes=self.world.random_bytes,
        )
        self.rotations = CaRotations(
            node_id=self.id,
            state=lambda: self.state,
            keyring=self.keyring,
            files=self,
            values=self.values,
            tokens=self.tokens,
            open_envelope=open_envelope,
            clock=FakeClock(),
        )

    @property
    def state(self) -> ClusterState:
        return self.world.states[self.applied]

    def catch_up(self) -> None:
        self.applied = len(self.world.states) - 1

    # Implementation of trust.ca_rotation.NodeFiles

    def trusted_cas(self) -> tuple[str, ...]:
        return msgspec.json.decode(self.disk.files["ca.crt"], type=tuple[str, ...])

    def trust_cas(self, certificate_pems: tuple[str, ...]) -> None:
        self.disk.replace("ca.crt", msgspec.json.encode(certificate_pems))

    def is_certified_by(self, ca_certificate_pem: str) -> bool:
        return self.issuer == ca_certificate_pem

    def certify(self) -> None:
        ca, sealed = self.state.trust.signing_ca
        assert any(opens(key, "ca-key", sealed) for key in self.keyring.known.cluster_keys)
        self.disk.replace("node.crt", ca.encode())

    # Behavior visible to other nodes

    @property
    def issuer(self) -> str:
        return self.disk.files["node.crt"].decode()

    def admits(self, other: Member) -> str:
        if other.issuer not in self.trusted_cas():
            return "a certificate of an unknown CA"
        return rejection_reason(
            self.state, other.id, f"key of {other.name}", other.issuer.__eq__, self.trusted_cas
        )

    def register(self) -> None:
        shown = NodeKeyFacts(
            certificate_key=f"key of {self.name}",
            ca=ca_id(self.issuer),
            cluster_keys=tuple(map(key_id, self.keyring.known.cluster_keys)),
        )
        outcome = self.world.commit(c.RegisterNode(facts(self.name, keys=shown)))
        assert not isinstance(outcome, Rejected), outcome

    # Methods that advance the simulation

    def follow(self, dies_after: int | None = None) -> None:
        """Update this node's files to match the rotation's current phase.

        If `dies_after` is set, the node crashes after that many disk writes. It then restarts with
        an old state and catches up later.
        """
        self.disk.dies_after = dies_after
        try:
            self.rotations._follow()
        except Killed:
            self.applied = 0
            self.start()
            return
        self.disk.dies_after = None

    def lead(self, *, is_lost: bool = False) -> None:
        """Run one iteration of the rotation loop on the leader and on the other nodes."""
        self.catch_up()
        rotation = self.state.trust.rotation
        if rotation is None:
            return
        leader = self.world.nodes[self.world.leader].id
        for node in self.world.nodes.values():
            key = node.rotations._key_of(rotation)
            nodes = self.state.nodes.values()
            for lacking in key_recipients(nodes, rotation, node.id, leader) if key else ():
                if self.world.down in (node.name, lacking.name):
                    continue
                assert key is not None
                with contextlib.suppress(Unavailable):  # the node has not seen the rotation yet
                    self.world.nodes[lacking.name].rotations.take(key)
        has_key = self.rotations._key_of(rotation) is not None
        step = (
            self.rotations._step()
            if has_key or not is_lost
            else self.rotations._restart_with_new_key(rotation)
        )
        if step is None:
            trust = self.state.trust
            up = [node for node in self.world.nodes.values() if node.name != self.world.down]
            applied = [node.applied for node in up]  # count only live nodes, as gossip would
            step = rotation_step(trust, applied)
        if step is not None:
            self.world.commit(step)

    def set_secret(self, name: str, value: bytes) -> None:
        self.world.store(self.sealed(name, value), value)

    def sealed(self, name: str, value: bytes) -> c.StoreVersion:
        data, fingerprint = self.values.seal(name, value)
        return c.StoreVersion(StoredKind.SECRET, name, data, len(value), fingerprint)


def opens(key: bytes, purpose: str, envelope: bytes) -> bool:
    try:
        open_envelope(key, purpose, envelope)
    except BadPacket:
        return False
    return True
