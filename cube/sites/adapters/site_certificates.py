"""Read user-provided site certificates, and create default ones that browsers do not trust.

The default certificates are not signed by the node CA. That would be unsafe, because a site's key
is exposed to a container, and `cube` treats any holder of a certificate from the node CA as a
cluster node. Their CA is derived from the cluster key instead. Every node therefore creates
identical certificates, without any coordination or storage.
"""

import datetime
import functools
import hashlib
import hmac
import re

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from cube.model.errors import BadPacket
from cube.model.network.ingress import wildcard_of
from cube.sites.core.proxy_config import Certificate
from cube.trust.adapters.authority import key_pem, usage

CACHE_SIZE = 1_024  # size of the cache of generated certificates
NAMED_MAX = 3  # maximum host names listed in an error message
_DAY_MS = 86_400_000
# A new certificate is created every month and is valid for three more months. It is backdated by a
# month to allow for slow clocks.
PERIOD_MS = 30 * _DAY_MS
PERIODS = 4
# a fixed start date (2025) keeps the CA identical on all nodes
CA_FROM_MS = 1_735_689_600_000
CA_YEARS = 50
# The order of the P-256 group.
_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
_CERTIFICATE = re.compile(rb"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----\s*")
_KEY = re.compile(rb"-----BEGIN ([A-Z]+ )?PRIVATE KEY-----[^-]+-----END ([A-Z]+ )?PRIVATE KEY-----")


class X509SiteCertificates:
    """The X.509 implementation of cube.sites.core.proxy_interface.SiteCertificates."""

    def make(self, key: bytes, host: str, now_ms: int) -> Certificate:
        return _make_certificate(key, host, now_ms // PERIOD_MS)

    def read(self, pem: bytes, host: str) -> Certificate:
        return read(pem, host)


@functools.lru_cache(CACHE_SIZE)
def _make_certificate(secret: bytes, host: str, period: int) -> Certificate:
    ca_key, ca = _authority(secret)
    key = _derive_key(secret, f"site {host}")
    first = (period - 1) * PERIOD_MS
    builder = _new_builder(host, ca.subject, key, first, first + PERIODS * PERIOD_MS)
    builder = (
        builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(usage(is_ca=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(host)]), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key()), critical=False
        )
    )
    certificate = builder.sign(ca_key, hashes.SHA256(), ecdsa_deterministic=True)
    return Certificate(_pem(certificate) + _pem(ca), key_pem(key))


@functools.lru_cache(2)  # cache two results, because there are two cluster keys during key rotation
def _authority(secret: bytes) -> tuple[ec.EllipticCurvePrivateKey, x509.Certificate]:
    key = _derive_key(secret, "site authority")
    digest = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
    name = f"Cube sites {digest.digest.hex()[:8]}"
    until_ms = CA_FROM_MS + CA_YEARS * 365 * _DAY_MS
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    builder = _new_builder(name, subject, key, CA_FROM_MS, until_ms)
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
    builder = builder.add_extension(usage(is_ca=True), critical=True)
    builder = builder.add_extension(digest, critical=False)
    return key, builder.sign(key, hashes.SHA256(), ecdsa_deterministic=True)


def _derive_key(secret: bytes, purpose: str) -> ec.EllipticCurvePrivateKey:
    """Derive a private key for `purpose` deterministically from the secret."""
    digest = hmac.new(secret, f"cube {purpose}".encode(), hashlib.sha512).digest()
    return ec.derive_private_key(int.from_bytes(digest, "big") % (_ORDER - 1) + 1, ec.SECP256R1())


def _new_builder(
    name: str, issuer: x509.Name, key: ec.EllipticCurvePrivateKey, from_ms: int, until_ms: int
) -> x509.CertificateBuilder:
    serial = hashlib.sha256(f"{name} {from_ms}".encode()).digest()[:16]
    return (
        x509.CertificateBuilder()
        .subject_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name[:64])]))
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(int.from_bytes(serial, "big") >> 1 | 1)
        .not_valid_before(_time(from_ms))
        .not_valid_after(_time(until_ms))
    )


def read(pem: bytes, host: str) -> Certificate:
    """Parse and validate a user's certificate chain and private key for `host`.

    Error messages never quote the key. See cube.sites.core.proxy_interface.SiteCertificates.
    """
    chain = _CERTIFICATE.findall(pem)
    found = _KEY.search(pem)
    if not chain:
        raise BadPacket("no certificate found (expected BEGIN CERTIFICATE)")
    if found is None:
        raise BadPacket("no unencrypted private key found (expected BEGIN PRIVATE KEY)")
    try:
        certificates = [x509.load_pem_x509_certificate(entry) for entry in chain]
    except ValueError:
        raise BadPacket("one of the certificates is malformed") from None
    try:
        key = serialization.load_pem_private_key(found[0], password=None)
    except ValueError, TypeError:
        raise BadPacket("the private key is malformed or encrypted") from None
    if certificates[0].public_key() != key.public_key():
        raise BadPacket("the private key does not match the first certificate")
    names = _names(certificates[0])
    if host not in names and wildcard_of(host) not in names:
        listed_names = ", ".join(names[:NAMED_MAX]) or "no host name"
        raise BadPacket(f"the first certificate is for {listed_names}, not for {host}")
    text = "".join(
        entry.public_bytes(serialization.Encoding.PEM).decode() for entry in certificates
    )
    return Certificate(text, key_pem(key))


def expiry_ms(pem: bytes) -> int:
    """Return when the first certificate in the file expires, or 0 if there is none."""
    found = _CERTIFICATE.search(pem)
    try:
        certificate = x509.load_pem_x509_certificate(found[0] if found else b"")
    except ValueError:
        return 0
    return max(1, int(certificate.not_valid_after_utc.timestamp() * 1000))


def _names(certificate: x509.Certificate) -> list[str]:
    """Return the certificate's host names, including wildcards, in lower case.

    Raise BadPacket if the certificate is damaged.
    """
    try:
        extension = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
    except x509.ExtensionNotFound:
        return []
    except ValueError:
        raise BadPacket("one of the certificates is malformed") from None
    return [name.lower() for name in extension.value.get_values_for_type(x509.DNSName)]


def _pem(certificate: x509.Certificate) -> str:
    return certificate.public_bytes(serialization.Encoding.PEM).decode()


def _time(at_ms: int) -> datetime.datetime:
    return datetime.datetime.fromtimestamp(at_ms // 1000, datetime.UTC)
