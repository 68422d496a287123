"""Create and inspect the X.509 certificates (ECDSA P-256) of the cluster's CA and nodes.

The module does no I/O: keys are passed as PEM strings and times as milliseconds.
"""

import datetime
import functools
import hashlib
import ipaddress
from collections.abc import Sequence

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from cube.model.errors import BadPacket
from cube.model.ids import ClusterId
from cube.model.security.rotation import NodeKeyFacts, ca_id
from cube.model.security.trust import (
    CA_CERTIFICATE_DAYS,
    NODE_CERTIFICATE_MS,
    PEM_CHARS_MAX,
    VALID_BEFORE_ISSUE_MS,
    CertificateIdentity,
    NodeCertificate,
    node_uri,
    parse_node_uri,
)
from cube.trust.adapters import tickets

NAMES_MAX = 16  # maximum number of host names and addresses in a certificate
# number of cached peer certificates; every request needs its peer's certificate
PEER_CACHE_SIZE = 1_024
_DAY_MS = 86_400_000
# start of 2026; a clock that shows an earlier time has not been set
_RELEASED_MS = 1_767_225_600_000


def make_key() -> str:
    """Return a new private key as unencrypted PEM. Callers must encrypt it or store it with mode 0600."""
    return key_pem(ec.generate_private_key(ec.SECP256R1()))


def key_pem(key: PrivateKeyTypes) -> str:
    """Encode a key as unencrypted PEM, without any other text that its file may have had."""
    return key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    ).decode()


def make_ca(cluster_id: ClusterId, key_pem: str, now_ms: int) -> str:
    """Return a self-signed CA certificate that lasts 20 years and cannot sign other CAs.

    The certificate is valid from 1970, and stays valid even if it was created with a wrong clock
    that is later corrected. Each CA of a cluster has a different name, so that a peer that trusts
    two CAs can pick the right one.
    """
    key = _key(key_pem)
    subject_key = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
    name = _name(f"Cube CA {cluster_id[:36]} {subject_key.digest.hex()[:8]}")
    builder = _certificate_builder(
        name, name, key.public_key(), 0, max(now_ms, _RELEASED_MS) + CA_CERTIFICATE_DAYS * _DAY_MS
    ).add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
    builder = builder.add_extension(usage(is_ca=True), critical=True)
    builder = builder.add_extension(subject_key, critical=False)
    return _pem(builder.sign(key, hashes.SHA256()))


def make_request(key_pem: str) -> str:
    """Return a certificate signing request for the key.

    The request only proves possession of the key. The issuer decides the node's identity.
    """
    builder = x509.CertificateSigningRequestBuilder().subject_name(_name("Cube node"))
    request = builder.sign(_key(key_pem), hashes.SHA256())
    return request.public_bytes(serialization.Encoding.PEM).decode()


def issue(
    ca_pem: str,
    ca_key_pem: str,
    request_pem: str,
    identity: CertificateIdentity,
    names: Sequence[str],
    now_ms: int,
) -> str:
    """Issue a node certificate that is valid for 90 days.

    `names` are the host names and addresses at which HTTPS clients can reach the node. Raise
    BadPacket if the request is invalid.
    """
    public_key = _requested_key(request_pem)
    ca = _certificate(ca_pem)
    ca_key = _key(ca_key_pem)
    assert ca.public_key() == ca_key.public_key(), "the CA's key is another's"
    alternatives: list[x509.GeneralName] = [x509.UniformResourceIdentifier(node_uri(identity))]
    if len(names) > NAMES_MAX:
        raise BadPacket(f"too many names for one certificate: {len(names)}")
    alternatives += [_general_name(name) for name in names]
    builder = (
        _certificate_builder(
            _name(identity.node_id),
            ca.subject,
            public_key,
            max(0, now_ms - VALID_BEFORE_ISSUE_MS),
            now_ms + NODE_CERTIFICATE_MS,
        )
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(usage(is_ca=False), critical=True)
        .add_extension(
            x509.ExtendedKeyUsage(
                [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
            ),
            critical=False,
        )
        .add_extension(x509.SubjectAlternativeName(alternatives), critical=False)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public_key), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key()), critical=False
        )
    )
    return _pem(builder.sign(ca_key, hashes.SHA256()))


def fingerprint(certificate_pem: str) -> str:
    """Return the SHA-256 hash of the DER-encoded certificate, in hex.

    Raise BadPacket if the certificate is invalid.
    """
    der = _certificate(certificate_pem).public_bytes(serialization.Encoding.DER)
    return hashlib.sha256(der).hexdigest()


def read_node_certificate(certificate_pem: str) -> NodeCertificate:
    """Parse a node certificate without verifying it.

    Raise BadPacket if the certificate does not identify a node.
    """
    certificate = _certificate(certificate_pem)
    try:
        extension = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
    except (x509.ExtensionNotFound, ValueError) as error:
        raise BadPacket("the certificate has no node name") from error
    identity = identity_of(extension.value.get_values_for_type(x509.UniformResourceIdentifier))
    return NodeCertificate(
        cluster_id=identity.cluster_id,
        node_id=identity.node_id,
        role=identity.role,
        serial=certificate.serial_number,
        fingerprint=fingerprint(certificate_pem),
        not_before_ms=_ms(certificate.not_valid_before_utc),
        not_after_ms=_ms(certificate.not_valid_after_utc),
    )


def expires_at_ms(certificate_pem: str) -> int:
    """Return the expiry time of any certificate. Raise BadPacket if it is invalid."""
    return _ms(_certificate(certificate_pem).not_valid_after_utc)


def covers_hosts(certificate_pem: str, names: Sequence[str]) -> bool:
    """Return True if the certificate covers all of these hosts.

    Raise BadPacket if the certificate is invalid.
    """
    certificate = _certificate(certificate_pem)
    extension = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
    return set(map(_general_name, names)) <= set(extension.value)


@functools.lru_cache(PEER_CACHE_SIZE)
def read_peer(certificate_der: bytes) -> tuple[CertificateIdentity, str]:
    """Return the node identity and public key hash in a peer's certificate.

    Raise BadPacket if the certificate is invalid.
    """
    try:
        certificate = x509.load_der_x509_certificate(certificate_der)
        extension = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
    except (x509.ExtensionNotFound, ValueError) as error:
        raise BadPacket("the certificate has no node name") from error
    uris = extension.value.get_values_for_type(x509.UniformResourceIdentifier)
    return identity_of(uris), _key_hash(certificate)


@functools.lru_cache(PEER_CACHE_SIZE)
def is_issued_by(certificate_der: bytes, ca_pem: str) -> bool:
    """Return True if the certificate was signed with this CA's key."""
    try:
        x509.load_der_x509_certificate(certificate_der).verify_directly_issued_by(
            _certificate(ca_pem)
        )
    except InvalidSignature, ValueError, TypeError, BadPacket:
        return False
    return True


def certificate_facts(certificate_pem: str, ca_pems: Sequence[str]) -> NodeKeyFacts:
    """Return the key hash of a node's certificate, and the CA that issued the certificate.

    Raise BadPacket if the certificate is invalid.
    """
    certificate = _certificate(certificate_pem)
    der = certificate.public_bytes(serialization.Encoding.DER)
    issuers = (ca_id(pem) for pem in ca_pems if is_issued_by(der, pem))
    return NodeKeyFacts(certificate_key=_key_hash(certificate), ca=next(issuers, ""))


def _key_hash(certificate: x509.Certificate) -> str:
    key = certificate.public_key().public_bytes(
        serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
    )
    return hashlib.sha256(key).hexdigest()


def identity_of(uris: Sequence[str]) -> CertificateIdentity:
    """Return the identity of the node named in a certificate's URIs.

    Raise BadPacket unless the URIs name exactly one node.
    """
    if len(uris) != 1:
        raise BadPacket(f"the certificate has {len(uris)} node names, expected 1")
    try:
        return parse_node_uri(uris[0])
    except ValueError as error:
        raise BadPacket(str(error)) from error


def verify_issued(certificate_pem: str, ca_pem: str, key_pem: str) -> None:
    """Raise BadPacket unless the certificate is for this key and was issued by this CA.

    A joining node checks its new certificate before storing it.
    """
    certificate = _certificate(certificate_pem)
    if certificate.public_key() != _key(key_pem).public_key():
        raise BadPacket("the certificate does not match the key")
    try:
        certificate.verify_directly_issued_by(_certificate(ca_pem))
    except (InvalidSignature, ValueError, TypeError) as error:
        raise BadPacket("the certificate was not issued by this cluster's CA") from error


def node_of(certificate_pem: str) -> CertificateIdentity:
    """Return the node identity in a certificate. Raise BadPacket if the certificate is invalid."""
    found = read_node_certificate(certificate_pem)
    return CertificateIdentity(found.cluster_id, found.role, found.node_id)


class X509Certificates:
    """The X.509 implementation of cube.ports.trust.Certificates."""

    make_ca = staticmethod(make_ca)
    make_key = staticmethod(make_key)
    make_request = staticmethod(make_request)
    fingerprint = staticmethod(fingerprint)
    token_key = staticmethod(tickets.token_key)
    verify_issued = staticmethod(verify_issued)
    node_of = staticmethod(node_of)
    issue = staticmethod(issue)


def _certificate_builder(
    subject: x509.Name,
    issuer: x509.Name,
    public_key: ec.EllipticCurvePublicKey,
    from_ms: int,
    until_ms: int,
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(public_key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(_time(from_ms))
        .not_valid_after(_time(until_ms))
    )


def usage(*, is_ca: bool) -> x509.KeyUsage:
    """Return the key usage extension: certificate signing for CAs and authentication for others."""
    return x509.KeyUsage(
        digital_signature=not is_ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        encipher_only=False,
        decipher_only=False,
    )


def _general_name(name: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(name))
    except ValueError:
        pass
    try:
        return x509.DNSName(name)
    except ValueError as error:
        raise BadPacket("invalid host name") from error


def _requested_key(request_pem: str) -> ec.EllipticCurvePublicKey:
    """Return the public key of a signing request. Raise BadPacket if the request is invalid."""
    if len(request_pem) > PEM_CHARS_MAX:
        raise BadPacket("the signing request is too long")
    try:
        request = x509.load_pem_x509_csr(request_pem.encode())
        key = request.public_key()
        is_signed = request.is_signature_valid
    except (ValueError, TypeError, InvalidSignature) as error:
        raise BadPacket("not a signing request") from error
    if not isinstance(key, ec.EllipticCurvePublicKey) or not isinstance(key.curve, ec.SECP256R1):
        raise BadPacket("the signing request must use a P-256 key")
    if not is_signed:
        raise BadPacket("the signing request has an invalid signature")
    return key


def _certificate(pem: str) -> x509.Certificate:
    if len(pem) > PEM_CHARS_MAX:
        raise BadPacket("the certificate is too long")
    try:
        return x509.load_pem_x509_certificate(pem.encode())
    except ValueError as error:
        raise BadPacket("not a certificate") from error


def _key(pem: str) -> ec.EllipticCurvePrivateKey:
    try:
        key = serialization.load_pem_private_key(pem.encode(), password=None)
    except ValueError, TypeError:
        # The original exception may quote the private key.
        raise BadPacket("not a private key") from None
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise BadPacket("unsupported private key type")
    return key


def _name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text[:64])])


def _pem(certificate: x509.Certificate) -> str:
    return certificate.public_bytes(serialization.Encoding.PEM).decode()


def _time(at_ms: int) -> datetime.datetime:
    return datetime.datetime.fromtimestamp(at_ms // 1000, datetime.UTC)


def _ms(at: datetime.datetime) -> int:
    return int(at.timestamp()) * 1000
