"""Tests for the CA and tokens that the first node of a cluster creates."""

import asyncio
from pathlib import Path

import pytest

from cube.api.security.auth import CallerKind, identify
from cube.host import entropy
from cube.host.file_disk import FileDisk
from cube.model import commands as c
from cube.model.encoding import codec
from cube.model.ids import ClusterId, CommandId, NodeId
from cube.model.outcome import Done, Rejected, RejectReason
from cube.model.security.join_tokens import JOIN_LIFETIME_MS
from cube.model.security.trust import (
    NodeKeys,
    format_api_token,
    format_join_token,
    parse_join_token,
    secret_hash,
    shared_join_secret,
)
from cube.ports.trust import EnrolGrant, EnrolRefusal, EnrolRequest
from cube.statemachine.snapshot import dump
from cube.trust.adapters.authority import X509Certificates, read_node_certificate
from cube.trust.adapters.envelope import open_envelope, seal_envelope
from cube.trust.adapters.tickets import token_key
from cube.trust.adapters.tls import NodeTls
from cube.trust.admission import Admission
from cube.trust.joining.bootstrap import NewTrust, make_trust
from cube.trust.joining.certificates import EnrolmentService
from tests.fakes.clock import FakeClock
from tests.fakes.cluster import FakeCluster
from tests.fakes.keys import keyring
from tests.support.builders import Machine

CLUSTER, FIRST = ClusterId("cluster-1"), NodeId("first")
CERTIFICATES = X509Certificates()
KEYS = NodeKeys(cluster_key=entropy.secret(32), gossip_keys=(entropy.secret(32),))


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    return tmp_path / "data"


def bootstrap_trust(directory: Path, join_secret: bytes | None = None) -> NewTrust:
    disk = FileDisk(directory)
    try:
        return make_trust(
            cluster_id=CLUSTER,
            node_id=FIRST,
            names=["127.0.0.1"],
            keys=KEYS,
            disk=disk,
            authority=CERTIFICATES,
            seal_envelope=seal_envelope,
            random_bytes=entropy.secret,
            now_ms=FakeClock().now_ms(),
            join_secret=join_secret,
        )
    finally:
        disk.close()


def test_bootstrap_writes_node_files_and_puts_the_ca_in_the_log(directory: Path) -> None:
    new_trust = bootstrap_trust(directory)
    machine = Machine()
    assert machine.do(new_trust.command) == Done()
    assert NodeTls(directory, CLUSTER).client is not None
    assert {p.stat().st_mode & 0o777 for p in directory.iterdir()} == {0o600}
    certificate = (directory / "node.crt").read_text()
    assert read_node_certificate(certificate).node_id == FIRST
    CERTIFICATES.verify_issued(
        certificate, machine.state.trust.ca_certificate_pem, (directory / "node.key").read_text()
    )


def test_bootstrap_tokens_authenticate_the_operator_and_admit_a_node(directory: Path) -> None:
    new_trust = bootstrap_trust(directory)
    machine = Machine("n1")
    machine.do(new_trust.command)
    assert new_trust.operator_token is not None
    header = f"Bearer {format_api_token(new_trust.operator_token)}"
    assert identify(header, None, machine.state.trust, 0).kind is CallerKind.OPERATOR
    [record] = machine.state.trust.tokens.values()
    assert record.key == token_key(new_trust.operator_token.secret)
    token = parse_join_token(format_join_token(new_trust.join_token))
    admission = Admission(FakeCluster(machine), "node:n1", FakeClock())
    service = EnrolmentService(
        state=lambda: machine.state,
        keyring=keyring(KEYS),
        certificates=CERTIFICATES,
        open_envelope=open_envelope,
        clock=FakeClock(),
        admission=admission,
    )
    assert token.fingerprint == CERTIFICATES.fingerprint(service.ca())
    request = CERTIFICATES.make_request(CERTIFICATES.make_key())
    enrol_request = EnrolRequest(node_id=NodeId("n2"), secret=token.secret, request_pem=request)
    assert isinstance(asyncio.run(service.enrol("h", enrol_request)), EnrolGrant)
    machine.now_ms += JOIN_LIFETIME_MS
    machine.do(c.Noop())
    assert isinstance(asyncio.run(service.enrol("h", enrol_request)), EnrolRefusal)


def test_shared_join_secret_admits_any_number_of_nodes_for_an_hour(directory: Path) -> None:
    new_trust = bootstrap_trust(directory, join_secret=shared_join_secret(b"shared"))
    machine = Machine()
    machine.do(new_trust.command)
    machine.now_ms += 3_500_000
    for number in range(300):
        use = c.UseJoinToken(secret_hash(new_trust.join_token.secret), NodeId(f"n{number}"))
        assert machine.do(use) == Done()
    machine.now_ms += 100_000
    late = c.UseJoinToken(secret_hash(new_trust.join_token.secret), NodeId("late"))
    assert machine.do(late) == Rejected(RejectReason.REFUSED, "this join token has expired")


def test_bootstrap_leaves_no_plaintext_secret_in_log_or_snapshot(directory: Path) -> None:
    new_trust = bootstrap_trust(directory)
    assert new_trust.operator_token is not None
    machine = Machine()
    machine.do(new_trust.command)
    machine.do(c.Noop())
    secrets = [
        KEYS.cluster_key, KEYS.gossip_keys[0], new_trust.join_token.secret, new_trust.operator_token.secret,
        b"PRIVATE KEY",
    ]  # fmt: skip
    written = [
        codec.encode_command(c.Command(CommandId("x"), new_trust.command)),
        dump(machine.state),
        repr(new_trust).encode(),
        repr(machine.state.trust).encode(),
    ]
    for secret in secrets:
        for form in (secret, secret.hex().encode()):
            assert all(form not in data for data in written)


def test_bootstrap_retried_after_a_crash_writes_consistent_files(directory: Path) -> None:
    first, second = bootstrap_trust(directory), bootstrap_trust(directory)
    assert first.command.ca_certificate_pem != second.command.ca_certificate_pem
    assert (directory / "ca.crt").read_text() == second.command.ca_certificate_pem
    assert NodeTls(directory, CLUSTER).server is not None
