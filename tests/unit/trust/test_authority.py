"""Tests for the certificates that the cluster CA issues and the signing requests that it rejects."""

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519
from hypothesis import given
from hypothesis import strategies as st

from cube.model.errors import BadPacket
from cube.model.ids import ClusterId, NodeId
from cube.model.security.trust import CertificateIdentity, NodeRole
from cube.trust.adapters.authority import (
    NAMES_MAX,
    fingerprint,
    issue,
    make_ca,
    make_key,
    make_request,
    read_node_certificate,
    verify_issued,
)

NOW_MS = 1_800_000_000_000
DAY_MS = 86_400_000
CLUSTER = ClusterId("5f0c2f3e-0000-4000-8000-000000000001")
IDENTITY = CertificateIdentity(
    CLUSTER, NodeRole.NODE, NodeId("7d1b7a52-0000-4000-8000-000000000002")
)
CA_KEY = make_key()
CA = make_ca(CLUSTER, CA_KEY, NOW_MS)
NODE_KEY = make_key()
REQUEST = make_request(NODE_KEY)


def issued(**changes: object) -> str:
    values: dict[str, object] = {"names": ["127.0.0.1", "n1.example"], "now_ms": NOW_MS}
    return issue(CA, CA_KEY, REQUEST, IDENTITY, **(values | changes))  # type: ignore[arg-type]


def test_ca_is_valid_for_twenty_years_and_cannot_issue_intermediates() -> None:
    """The CA must be usable even if it was created while the clock was years ahead or behind."""
    certificate = x509.load_pem_x509_certificate(CA.encode())
    constraints = certificate.extensions.get_extension_for_class(x509.BasicConstraints)
    assert constraints.critical
    assert (constraints.value.ca, constraints.value.path_length) == (True, 0)
    assert certificate.not_valid_before_utc.timestamp() == 0
    assert certificate.not_valid_after_utc.timestamp() * 1000 == NOW_MS + 20 * 365 * DAY_MS
    unset = x509.load_pem_x509_certificate(make_ca(CLUSTER, CA_KEY, 5_000).encode())
    assert unset.not_valid_after_utc.year == 2045
    certificate.verify_directly_issued_by(certificate)
    assert isinstance(certificate.public_key(), ec.EllipticCurvePublicKey)
    assert len(fingerprint(CA)) == 64
    assert fingerprint(make_ca(CLUSTER, CA_KEY, NOW_MS)) != fingerprint(CA)


def test_node_certificate_contains_identity_and_validity_period() -> None:
    certificate = issued()
    found = read_node_certificate(certificate)
    assert (found.cluster_id, found.node_id, found.role) == (
        IDENTITY.cluster_id, IDENTITY.node_id, IDENTITY.role,
    )  # fmt: skip
    assert (found.not_before_ms, found.not_after_ms) == (
        NOW_MS - 365 * DAY_MS, NOW_MS + 90 * DAY_MS,
    )  # fmt: skip
    assert found.renew_at_ms() == NOW_MS + 45 * DAY_MS
    assert found.fingerprint == fingerprint(certificate)
    verify_issued(certificate, CA, NODE_KEY)


def test_node_certificate_cannot_sign_other_certificates() -> None:
    certificate = x509.load_pem_x509_certificate(issued().encode())
    constraints = certificate.extensions.get_extension_for_class(x509.BasicConstraints)
    usage = certificate.extensions.get_extension_for_class(x509.KeyUsage).value
    assert not constraints.value.ca
    assert usage.digital_signature and not usage.key_cert_sign


def test_identity_and_ca_flag_in_a_signing_request_are_ignored() -> None:
    key = ec.generate_private_key(ec.SECP256R1())
    forged = (
        x509.CertificateSigningRequestBuilder()
        .subject_name(x509.Name([]))
        .add_extension(
            x509.SubjectAlternativeName([x509.UniformResourceIdentifier("cube://c/node/leader")]),
            critical=False,
        )
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .sign(key, hashes.SHA256())
    )
    pem = forged.public_bytes(serialization.Encoding.PEM).decode()
    certificate = issue(CA, CA_KEY, pem, IDENTITY, [], NOW_MS)
    assert read_node_certificate(certificate).node_id == IDENTITY.node_id
    parsed = x509.load_pem_x509_certificate(certificate.encode())
    assert not parsed.extensions.get_extension_for_class(x509.BasicConstraints).value.ca


def requests_with_other_key_types() -> list[str]:
    found = []
    for key in (ed25519.Ed25519PrivateKey.generate(), ec.generate_private_key(ec.SECP384R1())):
        builder = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([]))
        algorithm = None if isinstance(key, ed25519.Ed25519PrivateKey) else hashes.SHA256()
        request = builder.sign(key, algorithm)
        found.append(request.public_bytes(serialization.Encoding.PEM).decode())
    return found


def damaged() -> str:
    """Return a signing request whose signature does not match its public key."""
    der = bytearray(
        x509.load_pem_x509_csr(REQUEST.encode()).public_bytes(serialization.Encoding.DER)
    )
    der[-1] ^= 1
    request = x509.load_der_x509_csr(bytes(der))
    return request.public_bytes(serialization.Encoding.PEM).decode()


@pytest.mark.parametrize(
    "pem", ["", "x", CA, NODE_KEY, "x" * 20_000, *requests_with_other_key_types(), damaged()]
)
def test_invalid_signing_request_is_rejected(pem: str) -> None:
    with pytest.raises(BadPacket):
        issue(CA, CA_KEY, pem, IDENTITY, [], NOW_MS)


@pytest.mark.parametrize("names", [["näme"], ["x"] * (NAMES_MAX + 1)])
def test_host_names_are_rejected_if_they_are_not_ascii_or_there_are_too_many(
    names: list[str],
) -> None:
    with pytest.raises(BadPacket):
        issued(names=names)


@given(st.text(max_size=300))
def test_parsing_arbitrary_text_as_a_certificate_raises_a_bad_packet_error(text: str) -> None:
    for read in (read_node_certificate, fingerprint):
        with pytest.raises(BadPacket):
            read(text)


def test_ca_certificate_is_not_accepted_as_a_node_certificate() -> None:
    with pytest.raises(BadPacket, match="has no node name"):
        read_node_certificate(CA)


def test_joining_node_rejects_certificate_for_another_key_or_from_another_ca() -> None:
    with pytest.raises(BadPacket, match="does not match the key"):
        verify_issued(issued(), CA, make_key())
    other_key = make_key()
    with pytest.raises(BadPacket, match="was not issued"):
        verify_issued(issued(), make_ca(CLUSTER, other_key, NOW_MS), NODE_KEY)


def test_errors_do_not_contain_private_key_material() -> None:
    with pytest.raises(BadPacket) as found:
        make_ca(CLUSTER, CA_KEY[:-60], NOW_MS)
    assert CA_KEY[40:60] not in str(found.value)
    assert found.value.__cause__ is None
