"""Tests for site certificates, both cluster-generated and user-supplied."""

import ssl

import pytest
from cryptography import x509

from cube.model.errors import BadPacket
from cube.sites.adapters.site_certificates import PERIOD_MS, PERIODS, X509SiteCertificates
from cube.trust.adapters.authority import read_node_certificate
from tests.support.site_certificates import signed

KEY = b"k" * 32
NOW_MS = 1_800_000_000_000
MAKER = X509SiteCertificates()


def test_generated_certificate_is_deterministic_and_renewed_well_before_expiry() -> None:
    certificate = MAKER.make(KEY, "shop.org", NOW_MS)
    assert X509SiteCertificates().make(KEY, "shop.org", NOW_MS + 1) == certificate
    assert MAKER.make(KEY, "shop.org", NOW_MS + PERIOD_MS) != certificate
    assert MAKER.make(b"x" * 32, "shop.org", NOW_MS).key != certificate.key
    leaf, ca = x509.load_pem_x509_certificates(certificate.chain.encode())
    leaf.verify_directly_issued_by(ca)
    until_ms = leaf.not_valid_after_utc.timestamp() * 1000
    assert leaf.not_valid_before_utc.timestamp() * 1000 <= NOW_MS - PERIOD_MS
    assert until_ms >= NOW_MS + (PERIODS - 2) * PERIOD_MS


def test_generated_certificate_is_signed_by_its_ca_and_is_valid_only_for_its_host() -> None:
    certificate = MAKER.make(KEY, "shop.org", NOW_MS)
    leaf, ca = x509.load_pem_x509_certificates(certificate.chain.encode())
    store = x509.verification.Store([ca])
    builder = x509.verification.PolicyBuilder().store(store).time(leaf.not_valid_before_utc)
    builder.build_server_verifier(x509.DNSName("shop.org")).verify(leaf, [])
    with pytest.raises(x509.verification.VerificationError):
        builder.build_server_verifier(x509.DNSName("blog.org")).verify(leaf, [])


def test_site_certificate_is_not_accepted_as_a_node_certificate() -> None:
    with pytest.raises(BadPacket):
        read_node_certificate(MAKER.make(KEY, "shop.org", NOW_MS).chain)


def test_user_pem_file_is_read_with_key_and_certificate_in_either_order() -> None:
    pem = signed("shop.org", "www.shop.org")
    certificate, key_header, key = pem.partition(b"-----BEGIN PRIVATE KEY")
    found = MAKER.read(key_header + key + b"\n" + certificate, "www.shop.org")
    assert found == MAKER.read(pem, "shop.org")
    assert ssl.PEM_cert_to_DER_cert(found.chain)
    assert "PRIVATE" not in repr(found)
    assert MAKER.read(signed("*.shop.org"), "www.shop.org").key


def test_unusable_user_certificate_is_rejected_with_a_reason() -> None:
    pem = signed("shop.org")
    certificate, key_header, key = pem.partition(b"-----BEGIN PRIVATE KEY")
    other_key = key_header + signed("shop.org").partition(key_header)[2]
    for data, reason in (
        (b"", "no certificate"),
        (certificate, "no unencrypted private key"),
        (certificate + other_key, "does not match"),
        (certificate.replace(b"MII", b"MIJ", 1) + key_header + key, "certificates is malformed"),
        (certificate + key_header + key.replace(b"MIG", b"MIH", 1), "private key is malformed"),
        (signed("a.org", "b.org"), "is for a.org, b.org, not for shop.org"),
        (signed("*.org"), "is for *.org, not for a.shop.org"),
    ):
        host = "a.shop.org" if "a.shop" in reason else "shop.org"
        with pytest.raises(BadPacket, match=reason.replace("*", r"\*")):
            MAKER.read(data, host)
