"""Certificates of sites: the cluster's own, and those that users bring."""

from __future__ import annotations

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


def test_every_node_makes_the_same_one_and_a_new_one_long_before_it_ends() -> None:
    one = MAKER.make(KEY, "shop.org", NOW_MS)
    assert X509SiteCertificates().make(KEY, "shop.org", NOW_MS + 1) == one
    assert MAKER.make(KEY, "shop.org", NOW_MS + PERIOD_MS) != one
    assert MAKER.make(b"x" * 32, "shop.org", NOW_MS).key != one.key
    leaf, ca = x509.load_pem_x509_certificates(one.chain.encode())
    leaf.verify_directly_issued_by(ca)
    until_ms = leaf.not_valid_after_utc.timestamp() * 1000
    assert leaf.not_valid_before_utc.timestamp() * 1000 <= NOW_MS - PERIOD_MS
    assert until_ms >= NOW_MS + (PERIODS - 2) * PERIOD_MS


def test_it_is_good_for_clients_that_trust_the_authority() -> None:
    one = MAKER.make(KEY, "shop.org", NOW_MS)
    leaf, ca = x509.load_pem_x509_certificates(one.chain.encode())
    store = x509.verification.Store([ca])
    builder = x509.verification.PolicyBuilder().store(store).time(leaf.not_valid_before_utc)
    builder.build_server_verifier(x509.DNSName("shop.org")).verify(leaf, [])
    with pytest.raises(x509.verification.VerificationError):
        builder.build_server_verifier(x509.DNSName("blog.org")).verify(leaf, [])


def test_nobody_is_a_node_with_it() -> None:
    with pytest.raises(BadPacket):
        read_node_certificate(MAKER.make(KEY, "shop.org", NOW_MS).chain)


def test_a_file_of_a_user_is_read_in_any_order() -> None:
    pem = signed("shop.org", "www.shop.org")
    certificate, mark, key = pem.partition(b"-----BEGIN PRIVATE KEY")
    found = MAKER.read(mark + key + b"\n" + certificate, "www.shop.org")
    assert found == MAKER.read(pem, "shop.org")
    assert ssl.PEM_cert_to_DER_cert(found.chain)
    assert "PRIVATE" not in repr(found)
    assert MAKER.read(signed("*.shop.org"), "www.shop.org").key


def test_what_cannot_be_used_is_refused_with_the_reason() -> None:
    pem = signed("shop.org")
    certificate, mark, key = pem.partition(b"-----BEGIN PRIVATE KEY")
    other_key = mark + signed("shop.org").partition(mark)[2]
    for data, why in (
        (b"", "no certificate"),
        (certificate, "no private key"),
        (certificate + other_key, "does not belong"),
        (certificate.replace(b"MII", b"MIJ", 1) + mark + key, "damaged"),
        (certificate + mark + key.replace(b"MIG", b"MIH", 1), "its private key is damaged"),
        (signed("a.org", "b.org"), "is for a.org, b.org, not for shop.org"),
        (signed("*.org"), "is for *.org, not for a.shop.org"),
    ):
        host = "a.shop.org" if "a.shop" in why else "shop.org"
        with pytest.raises(BadPacket, match=why.replace("*", r"\*")):
            MAKER.read(data, host)
