"""Certificates of sites: those that users bring, and the cluster's own, which nobody else vouches for.

These are not by the CA of the nodes: `cube` takes whoever has a certificate of that one for a node of the
cluster, and a site's key is in the hands of a container. Their authority follows from the cluster key, so
that every node makes the very same certificates: there is nothing to agree on, and nothing to keep.
"""

from __future__ import annotations

import datetime
import functools
import hashlib
import hmac
import re

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from cube.model.errors import BadPacket
from cube.sites.core.proxy_config import Certificate
from cube.trust.adapters.authority import usage

KEPT = 1_024  # certificates that are not made again at each look
NAMED_MAX = 3  # names in a sentence
_DAY_MS = 86_400_000
# A new certificate each month, good for three: it begins a month ago, for clocks that are behind.
PERIOD_MS, PERIODS = 30 * _DAY_MS, 4
CA_FROM_MS, CA_YEARS = 1_735_689_600_000, 50  # 2025: the same for every node and at any time
# The order of P-256's group.
_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
_CERTIFICATE = re.compile(rb"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----\s*")
_KEY = re.compile(rb"-----BEGIN ([A-Z]+ )?PRIVATE KEY-----[^-]+-----END ([A-Z]+ )?PRIVATE KEY-----")


class X509SiteCertificates:
    """cube.sites.core.proxy_interface.SiteCertificates."""

    def make(self, key: bytes, host: str, now_ms: int) -> Certificate:
        return _made(key, host, now_ms // PERIOD_MS)

    def read(self, pem: bytes, host: str) -> Certificate:
        return read(pem, host)


@functools.lru_cache(KEPT)
def _made(secret: bytes, host: str, period: int) -> Certificate:
    ca_key, ca = _authority(secret)
    key = _key(secret, f"site {host}")
    first = (period - 1) * PERIOD_MS
    builder = _begin(host, ca.subject, key, first, first + PERIODS * PERIOD_MS)
    builder = (
        builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(usage(is_ca=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(host)]), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key()), critical=False
        )
    )
    made = builder.sign(ca_key, hashes.SHA256(), ecdsa_deterministic=True)
    return Certificate(_pem(made) + _pem(ca), _key_pem(key))


@functools.lru_cache(2)  # while the cluster key is replaced there are two
def _authority(secret: bytes) -> tuple[ec.EllipticCurvePrivateKey, x509.Certificate]:
    key = _key(secret, "site authority")
    digest = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
    name = f"Cube sites {digest.digest.hex()[:8]}"
    until_ms = CA_FROM_MS + CA_YEARS * 365 * _DAY_MS
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    builder = _begin(name, subject, key, CA_FROM_MS, until_ms)
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
    builder = builder.add_extension(usage(is_ca=True), critical=True)
    builder = builder.add_extension(digest, critical=False)
    return key, builder.sign(key, hashes.SHA256(), ecdsa_deterministic=True)


def _key(secret: bytes, purpose: str) -> ec.EllipticCurvePrivateKey:
    """The same for the same purpose; nobody without the secret can tell it."""
    digest = hmac.new(secret, f"cube {purpose}".encode(), hashlib.sha512).digest()
    return ec.derive_private_key(int.from_bytes(digest, "big") % (_ORDER - 1) + 1, ec.SECP256R1())


def _begin(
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
    """See cube.sites.core.proxy_interface.SiteCertificates. What is said of a key never quotes it."""
    chain, found = _CERTIFICATE.findall(pem), _KEY.search(pem)
    if not chain:
        raise BadPacket("it has no certificate: BEGIN CERTIFICATE")
    if found is None:
        raise BadPacket("it has no private key without a password: BEGIN PRIVATE KEY")
    try:
        certificates = [x509.load_pem_x509_certificate(one) for one in chain]
    except ValueError:
        raise BadPacket("a certificate in it is damaged") from None
    try:
        key = serialization.load_pem_private_key(found[0], password=None)
    except (ValueError, TypeError):
        raise BadPacket("its private key is damaged, or has a password") from None
    if certificates[0].public_key() != key.public_key():
        raise BadPacket("its key does not belong to its first certificate")
    names = _names(certificates[0])
    if host not in names and f"*.{host.partition('.')[2]}" not in names:
        told = ", ".join(names[:NAMED_MAX]) or "nobody"
        raise BadPacket(f"its first certificate is for {told}, not for {host}")
    text = "".join(one.public_bytes(serialization.Encoding.PEM).decode() for one in certificates)
    return Certificate(text, _key_pem(key))


def _key_pem(key: PrivateKeyTypes) -> str:
    """Encode the key anew, so that no text from a user's file, such as a PEM header, is passed on."""
    return key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    ).decode()


def _names(certificate: x509.Certificate) -> list[str]:
    """Of hosts, in lower case, perhaps with `*.` before them. Raises BadPacket."""
    try:
        found = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
    except x509.ExtensionNotFound:
        return []
    except ValueError:
        raise BadPacket("a certificate in it is damaged") from None
    return [name.lower() for name in found.value.get_values_for_type(x509.DNSName)]


def _pem(certificate: x509.Certificate) -> str:
    return certificate.public_bytes(serialization.Encoding.PEM).decode()


def _time(at_ms: int) -> datetime.datetime:
    return datetime.datetime.fromtimestamp(at_ms // 1000, datetime.UTC)
