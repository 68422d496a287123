"""Tests that rotating the CA and cluster key locks out an attacker who has stolen them.

The rotation must not cause downtime.
"""

import contextlib
import http.client
import json
import re
import socket
import ssl
import threading
import time
import urllib.request
from copy import copy as shallow_copy
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from cube.agent.offline.recovery import replayed
from cube.host.file_disk import FileDisk
from cube.model.errors import BadPacket
from cube.model.ids import ClusterId, NodeId
from cube.model.security.trust import CertificateIdentity, NodeKeys, NodeRole
from cube.raft.offline import read_contents
from cube.raft.transport.links import HELLO_DEADLINE_S
from cube.trust.adapters.authority import issue, make_key, make_request
from cube.trust.adapters.envelope import open_envelope
from cube.trust.joining.certificates import CA_KEY_PURPOSE
from cube.trust.joining.keyring import Keyring
from tests.e2e.harness import Node, TestCluster, task_identity, wait_for
from tests.support.trust.rig import status_of

pytestmark = [pytest.mark.e2e, pytest.mark.promise("P6")]

JOB = """
name = "keeps"
type = "service"
[groups.web]
count = 4
driver = "process"
command = ["sh", "-c", "echo value=$PASSWORD; exec sleep 100000"]
env = { PASSWORD = { secret = "password" } }
"""
ONCE = """
name = "reads"
type = "batch"
[groups.a]
driver = "process"
command = ["sh", "-c", "test \\"$OLD$NEW\\" = first0"]
env = { OLD = { secret = "password" }, NEW = { secret = "load-0" } }
"""


@pytest.fixture
def secure(cluster: TestCluster) -> TestCluster:
    cluster.is_secure = True
    return cluster


class Thief:
    """An attacker who has a copy of a node's data directory."""

    def __init__(self, node: Node, directory: Path) -> None:
        state = replayed(read_contents(node.directory / "raft"))
        self.ca, self.cluster_id = state.trust.ca_certificate_pem, ClusterId(state.cluster_id)
        self.keys = json.loads((node.directory / "keys.json").read_bytes())
        keys = Keyring(disk := FileDisk(node.directory)).known
        disk.close()
        self.known: NodeKeys = keys
        sealed = state.trust.ca_key_sealed
        self.ca_key = open_envelope(keys.cluster_key, CA_KEY_PURPOSE, sealed).decode()
        self.chain = ""
        self._directory = directory
        directory.mkdir()

    def disguised(self, disguise: str) -> Thief:
        """Return an attacker whose certificates conceal that they come from the stolen CA.

        The certificates do not give that CA's exact name as their direct issuer, but they still
        pass TLS verification.
        """
        ca = x509.load_pem_x509_certificate(self.ca.encode())
        thief, name = shallow_copy(self), ca.subject
        # The path_length=0 constraint does not apply to an intermediate that has the same name as
        # the CA.
        if disguise == "intermediate":
            thief.ca_key = make_key()
        else:  # OpenSSL compares names case-insensitively
            name = x509.Name(
                x509.NameAttribute(attribute.oid, str(attribute.value).upper())
                for attribute in name
            )
        signer, key = (
            serialization.load_pem_private_key(pem.encode(), None)
            for pem in (self.ca_key, thief.ca_key)
        )
        assert isinstance(signer, ec.EllipticCurvePrivateKey)
        assert isinstance(key, ec.EllipticCurvePrivateKey)
        builder = x509.CertificateBuilder(
            ca.subject, name, key.public_key(), 1, ca.not_valid_before_utc, ca.not_valid_after_utc
        )
        for extension in (
            x509.BasicConstraints(ca=True, path_length=0),
            x509.SubjectKeyIdentifier.from_public_key(key.public_key()),
            x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()),
        ):
            builder = builder.add_extension(extension, critical=False)
        certificate = builder.sign(signer, hashes.SHA256())
        thief.ca = certificate.public_bytes(serialization.Encoding.PEM).decode()
        thief.chain = thief.ca if disguise == "intermediate" else ""
        return thief

    def context(self, node_id: str) -> ssl.SSLContext:
        """Return a TLS context that impersonates the node and does not verify the server."""
        key, identity = (
            make_key(),
            CertificateIdentity(self.cluster_id, NodeRole.NODE, NodeId(node_id)),
        )
        now_ms = int(time.time() * 1000)
        certificate = issue(
            self.ca, self.ca_key, make_request(key), identity, ["127.0.0.1"], now_ms
        )
        path = self._directory / f"{node_id}.pem"
        path.write_text(certificate + self.chain + key)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        context.load_cert_chain(path)
        return context

    def gets(self, node: Node, node_id: str) -> int:
        """Return the HTTP status of a request made as `node_id`, or 0 if TLS rejects it."""
        try:
            return status_of(f"https://{node.address}/v1/nodes", self.context(node_id))
        except OSError:
            return 0

    def is_hung_up_on(self, node: Node, node_id: str) -> bool:
        """Return True if the Raft port closes the connection before the handshake timeout expires."""
        context = self.context(node_id)
        with socket.create_connection((node.host, node.raft), 10) as plain:
            plain.settimeout(HELLO_DEADLINE_S / 2)
            try:
                with context.wrap_socket(plain) as connection:
                    return connection.recv(1) == b""
            except TimeoutError:
                return False
            except ssl.SSLError, ConnectionError:
                return True


class Load:
    """A background thread that writes secrets through two nodes until stop() is called."""

    def __init__(self, cluster: TestCluster, *nodes: Node) -> None:
        self.acknowledged: list[str] = []
        self._nodes, self._cluster = nodes, cluster
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        number = 0
        while not self._stopped.is_set():
            if self.put(f"load-{number}", str(number).encode(), self._nodes[number % 2]):
                self.acknowledged.append(f"load-{number}")
                number += 1

    def put(self, name: str, value: bytes, node: Node) -> dict[str, object] | None:
        assert node.trusted is not None
        token = (node.trusted / "operator-token").read_text().strip()
        request = urllib.request.Request(
            f"https://{node.address}/v1/secrets/{name}",
            value,
            method="PUT",
            headers={
                "Authorization": f"Bearer {token}",
                "Content-Type": "application/octet-stream",
            },
        )
        try:
            context = ssl.create_default_context(cafile=node.trusted / "ca.crt")
            with urllib.request.urlopen(request, timeout=15, context=context) as answer:
                response: dict[str, object] = json.load(answer)
                return response
        except OSError:
            return None

    def stop(self) -> None:
        self._stopped.set()
        self._thread.join()


def phase(node: Node) -> str | None:
    response = node.try_get("/v1/cluster/ca")
    return None if response is None else response["phase"]


def test_ca_rotation_immediately_locks_out_stolen_node_credentials_without_disrupting_tasks(
    secure: TestCluster, tmp_path: Path
) -> None:
    secure.form(4)
    first, second, suspect, stolen = secure.nodes
    for node in (suspect, stolen):
        secure.cube("node", "cordon", node.name)
    secure.cube("secret", "set", "password", "-", stdin=b"first")
    secure.run("-", stdin=JOB.encode())
    before = {task_identity(task) for task in secure.serving("keeps", 4)}
    secure.cube("raft", "transfer", suspect.name, code=None)
    stolen.kill()
    wait_for("it is declared down", lambda: "down" in secure.cube("node", "ls").stdout)
    thief = Thief(stolen, tmp_path / "thief")
    living = first.get("/v1/status")["node"]["id"]
    gone = next(n["id"] for n in first.get("/v1/nodes")["items"] if n["name"] == stolen.name)
    stderr = secure.cube("node", "rm", stolen.name).stderr
    assert "cube cluster rotate-ca" in stderr
    # With the CA key, the attacker can use any node id except those of current and removed nodes.
    assert thief.gets(second, "another") == 200
    assert not thief.is_hung_up_on(second, "another")
    assert [thief.gets(second, id_) for id_ in (living, gone)] == [403, 403]
    assert thief.is_hung_up_on(second, living)

    load = Load(secure, first, second)
    try:
        secure.cube(
            "cluster", "rotate-ca", "--yes", "--detach", "--reason", "n4 was stolen", at=second
        )
        suspect.kill()
        # The CA rotation cannot finish while a node is dead, but the attacker is already locked
        # out.
        wait_for("n1 has applied it", lambda: phase(first))
        for node in (first, second):
            assert [thief.gets(node, id_) for id_ in ("another", living, gone)] == [403] * 3
            assert thief.is_hung_up_on(node, "another")
            disguised = [thief.disguised(how) for how in ("intermediate", "other case")]
            assert [item.gets(node, "another") for item in disguised] == [403, 403]
        wait_for(
            "it is known who holds it up", lambda: "waiting for n3" in secure.cube("status").stdout
        )
        assert (
            "n4 was stolen" in secure.cube("cluster", "rotate-ca", "--timeout", "1s", code=8).stderr
        )
        assert "being replaced" in secure.cube("cluster", "join-token", "--rotate", code=7).stderr
        secure.start(suspect)
        wait_for("all know the new CA", lambda: phase(first) in ("certify", ""), 120)
        suspect.kill()
        secure.start(suspect)
        secure.cube("cluster", "rotate-ca", "--timeout", "3m", timeout_s=200)
    finally:
        load.stop()

    # Tasks and secret values are unchanged.
    assert {task_identity(task) for task in secure.serving("keeps", 4)} == before
    stored_secrets = {item["name"]: item for item in first.get("/v1/secrets?limit=1000")["items"]}
    assert len(load.acknowledged) > 5
    for name in (*load.acknowledged, "password"):
        assert stored_secrets[name]["version"] == 1, name
    again = load.put("password", b"first", second)
    assert again is not None and again["changed"] is False
    secure.cube("run", "-", stdin=ONCE.encode())

    # The attacker can neither connect to a node nor decrypt any stored value.
    for node in (first, second, suspect):
        assert [thief.gets(node, id_) for id_ in ("another", living, gone)] == [0] * 3
        assert thief.is_hung_up_on(node, living)
        keys = json.loads((node.directory / "keys.json").read_bytes())
        assert not {json.dumps(key) for key in all_keys(keys)} & {
            json.dumps(key) for key in all_keys(thief.keys)
        }
        assert (node.directory / "ca.crt").read_text().count("BEGIN") == 1
    secure.start(stolen)
    wait_for("it tries", lambda: "not_ready" in stolen.log.read_text())
    token = secure.cube_json("cluster", "join-token", "--rotate")["token"]
    secure.token = token
    late = secure.start(secure.add("late"), first)
    wait_for("a new node joins with a new token", late.is_ready)
    assert not stolen.is_ready()
    assert len(first.get("/v1/nodes")["items"]) == 4
    for node in secure.running():
        node.terminate()
    state = replayed(read_contents(first.directory / "raft"))
    for stored in state.stored.values():
        for version in stored.versions:
            assert not version.former_fingerprint
            with pytest.raises(BadPacket):
                open_envelope(thief.known.cluster_key, stored.ref.key, version.data)
    with pytest.raises(BadPacket):
        open_envelope(thief.known.cluster_key, CA_KEY_PURPOSE, state.trust.ca_key_sealed)


def all_keys(keys: dict[str, object]) -> list[object]:
    """Return all keys in a parsed keys.json as a flat list."""
    found: list[object] = []
    for value in keys.values():
        found += value if isinstance(value, list) else [value]
    return found


def test_all_keys_are_replaced_when_compromised_node_is_removed(
    secure: TestCluster, tmp_path: Path
) -> None:
    secure.form(3)
    gone, survivor, third = secure.nodes  # only the first node stores an operator token
    for name in ("password", "other"):
        secure.cube("secret", "set", name, "-", stdin=b"first")
    for node in (survivor, third):
        secure.cube("node", "cordon", node.name)
    secure.run("-", stdin=JOB.replace("count = 4", "count = 1").encode())
    secure.voters(3)
    assert secure.leader() is gone  # the compromised node keeps running but does not cooperate
    gone_id = gone.get("/v1/status")["node"]["id"]
    old_keys = json.loads((gone.directory / "keys.json").read_bytes())["gossip_keys"]
    self_removal = secure.cube(
        "node", "rm", gone.name, "--compromised", "--yes", at=gone, code=None
    )
    assert "--addr set to another node" in self_removal.stderr
    copy = tmp_path / "copy.crt"  # a remote user's copy of the CA certificate
    copy.write_bytes((gone.directory / "ca.crt").read_bytes())
    token = (gone.directory / "operator-token").read_text().strip()
    token_file = tmp_path / "token"
    token_file.write_text(token)
    user = ("--cacert", str(copy), "--token-file", str(token_file))
    added = secure.cube_json("token", "create", "--role", "operator")["token"]
    on_disk = {
        found.decode()
        for path in gone.directory.rglob("*")
        if path.is_file()
        for found in re.findall(rb"cube_[0-9a-f]{8}_[0-9a-f]{64}", path.read_bytes())
    }
    assert token in on_disk
    nothing = tmp_path / "nothing"
    stderr = secure.cube(
        *user,
        "node",
        "rm",
        gone.name,
        "--compromised",
        "--yes",
        at=survivor,
        data_dir=nothing,
        timeout_s=200,
    ).stderr
    gone.kill()
    for node in (survivor, third):
        keys = json.loads((node.directory / "keys.json").read_bytes())["gossip_keys"]
        assert set(keys).isdisjoint(old_keys)
    assert gone_id not in secure.cube(*user, "-o", "json", "node", "ls", data_dir=nothing).stdout
    for sentence in (
        "secrets of jobs that ran on the node: password\n",
        "every node can decrypt them: other\n",
        "sending the new keys to n2, n3",
        f"added the cluster's new CA to {copy}",
        "replaced the CA",
        "cube events --topic audit",
    ):
        assert sentence in stderr
    assert "no nodes" not in secure.cube(*user, "node", "ls", data_dir=nothing).stdout
    assert copy.read_text().strip() == (survivor.directory / "ca.crt").read_text().strip()
    assert re.search(r"nodes that joined in the last 30 days:\n  n[23] at", stderr)
    for stolen in (*on_disk, added):
        secure.cube("--cacert", str(copy), "--token", stolen, "node", "ls", code=6)
    # A user who missed the whole rotation gets instructions for updating the CA.
    copy.write_text(replayed(read_contents(gone.directory / "raft")).trust.ca_certificate_pem)
    refused = secure.cube(*user, "node", "ls", data_dir=nothing, code=7).stderr
    assert "copy ca.crt from a node's data directory" in refused


def test_one_request_locks_out_a_stolen_leader_although_its_client_and_its_node_go_away(
    secure: TestCluster, tmp_path: Path
) -> None:
    secure.form(3)
    stolen, contacted, third = secure.nodes
    secure.voters(3)
    assert secure.leader() is stolen
    old_ca = (stolen.directory / "ca.crt").read_text()
    old_token = (stolen.directory / "operator-token").read_text().strip()
    path = f"/v1/nodes/{stolen.name}?compromised=1"
    headers = {"Authorization": f"Bearer {old_token}", "Idempotency-Key": "only-the-client-knows"}

    def send(node: Node) -> http.client.HTTPSConnection:
        context = ssl.create_default_context(cafile=node.directory / "ca.crt")
        connection = http.client.HTTPSConnection(node.address, timeout=30, context=context)
        connection.request("DELETE", path, headers=headers)
        return connection

    send(contacted).close()
    wait_for("the rotation begins", lambda: (third.directory / "ca.crt").read_text() != old_ca)
    stolen.kill()
    thief = Thief(stolen, tmp_path / "thief")
    contacted.kill()
    secure.start(contacted)
    wait_for(
        "the old CA is gone",
        lambda: all(old_ca not in (n.directory / "ca.crt").read_text() for n in (contacted, third)),
        120,
    )
    assert thief.gets(third, "another") == 0

    with contextlib.closing(send(third)) as retry:
        token = json.load(retry.getresponse())["theft"]["token"]["token"]
    user = ("--cacert", str(third.directory / "ca.crt"), "--token")
    secure.cube(*user, old_token, "node", "ls", at=third, code=6)
    assert stolen.name not in secure.cube(*user, token, "node", "ls", at=third).stdout.split()


def test_cluster_restored_from_mid_rotation_snapshot_finishes_ca_rotation(
    secure: TestCluster, tmp_path: Path
) -> None:
    """The snapshot is restored with a keys.json from before the rotation. That file lacks the new
    key, so the cluster must generate another.
    """
    secure.form(2)
    first, down = secure.nodes
    secure.cube("secret", "set", "password", "-", stdin=b"first")
    secure.cube("secret", "set", "load-0", "-", stdin=b"0")
    down.kill()
    keys, saved = tmp_path / "keys.json", str(tmp_path / "saved")
    keys.write_bytes((first.directory / "keys.json").read_bytes())
    secure.cube("cluster", "rotate-ca", "--yes", "--detach")
    secure.cube("raft", "snapshot", "save", saved)
    first.kill()
    new = secure.add("new")
    new.trusted = new.directory
    secure.cube(
        "raft",
        "snapshot",
        "restore",
        saved,
        "--data-dir",
        str(new.directory),
        "--keys",
        str(keys),
        "--bind",
        new.host,
        "--raft",
        str(new.raft),
        at=new,
    )
    secure.start(new)
    wait_for("it leads alone", new.is_ready)
    wait_for("the rotation is over", lambda: phase(new) == "", 90)
    secure.cube("run", "-", stdin=ONCE.encode(), at=new)
