"""Creates TLS certificates for a Docker engine and its clients."""

from __future__ import annotations

import datetime
import ipaddress
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID


def make_certificates(directory: Path) -> None:
    """Write a CA and certificate/key pairs to `directory`, named as in Docker's documentation.

    The CA (`ca`) signs the engine's certificate (`server`) and the client's certificate (`cert`).
    The certificate `other` is signed by an untrusted CA.
    """
    issued: dict[str, tuple[x509.Certificate, ec.EllipticCurvePrivateKey]] = {}
    for name, issuer in (
        ("ca", "ca"),
        ("server", "ca"),
        ("cert", "ca"),
        ("strange", "strange"),
        ("other", "strange"),
    ):
        key = ec.generate_private_key(ec.SECP256R1())
        subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
        issued_by, signer = (subject, key) if issuer == name else (
            issued[issuer][0].subject, issued[issuer][1]
        )  # fmt: skip
        now = datetime.datetime.now(datetime.UTC)
        alternative = x509.SubjectAlternativeName(
            [x509.IPAddress(ipaddress.ip_address("127.0.0.1"))]
        )
        certificate = (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(issued_by)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - datetime.timedelta(days=1))
            .not_valid_after(now + datetime.timedelta(days=1))
            .add_extension(
                x509.BasicConstraints(ca=issuer == name, path_length=None), critical=True
            )
            .add_extension(alternative, critical=False)
            .sign(signer, hashes.SHA256())
        )
        issued[name] = certificate, key
        key_name = "key" if name == "cert" else f"{name}-key"
        pem = serialization.Encoding.PEM
        (directory / f"{name}.pem").write_bytes(certificate.public_bytes(pem))
        (directory / f"{key_name}.pem").write_bytes(
            key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
        )
