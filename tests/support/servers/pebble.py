"""An ACME server for tests: Debian's `pebble` on loopback, with its own untrusted CA."""

import datetime
import http.server
import ipaddress
import json
import os
import re
import shutil
import ssl
import subprocess
import threading
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from tests.support.ports import free_ports

HOST = "127.0.0.1"
WAIT_S = 30.0


def is_installed() -> bool:
    return all(shutil.which(name) for name in ("pebble", "pebble-challtestsrv"))


class Pebble:
    """A Pebble ACME server that listens on `host` until `close()` is called.

    It resolves every domain name to `address` and validates challenges on the port given by `http`.
    If `resolver` is set, it asks the name server at that host:port instead.
    """

    def __init__(
        self,
        directory: Path,
        address: str,
        http: int,
        host: str = HOST,
        resolver: str = "",
        **more: object,
    ) -> None:
        self._log = directory / "pebble.log"
        port, management, dns, names = free_ports(4)
        self.ca_pem = write_server_certificate(directory, host)
        self.url = f"https://{host}:{port}/dir"
        self._management = f"https://{host}:{management}"
        config = {
            "listenAddress": f"{host}:{port}",
            "managementListenAddress": f"{host}:{management}",
            "certificate": str(directory / "server.pem"),
            "privateKey": str(directory / "server.key"),
            "httpPort": http,
            "tlsPort": http,
            "ocspResponderURL": "",
            "externalAccountBindingRequired": False,
            **more,
        }
        (directory / "pebble.json").write_text(json.dumps({"pebble": config}))
        self._processes: list[subprocess.Popen[bytes]] = []
        self._start(
            "pebble-challtestsrv",
            "-defaultIPv4",
            address,
            "-defaultIPv6",
            "",
            "-dns01",
            f"{HOST}:{dns}",
            "-management",
            f"{HOST}:{names}",
            "-http01",
            "",
            "-https01",
            "",
            "-tlsalpn01",
            "",
        )
        self._start(
            "pebble",
            "-config",
            str(directory / "pebble.json"),
            "-dnsserver",
            resolver or f"{HOST}:{dns}",
            environment={"PEBBLE_VA_NOSLEEP": "1", "PEBBLE_AUTHZREUSE": "0"},
        )
        self._wait()

    def _start(self, *command: str, environment: dict[str, str] | None = None) -> None:
        with self._log.open("ab") as log:
            self._processes.append(
                subprocess.Popen(
                    command,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    env={**os.environ, **(environment or {})},
                )
            )

    def _wait(self) -> None:
        deadline = time.monotonic() + WAIT_S
        while True:
            try:
                self._get(self.url)
                return
            except OSError:
                assert time.monotonic() < deadline, self.log
                time.sleep(0.05)

    def _get(self, url: str) -> str:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(cadata=self.ca_pem)
        with urllib.request.urlopen(url, timeout=5, context=context) as answer:
            text: str = answer.read().decode()
            return text

    @property
    def log(self) -> str:
        return self._log.read_text(errors="replace")

    @property
    def orders(self) -> int:
        """Return the total number of orders that the server has received."""
        return len(set(re.findall(r'Added order "([^"]+)" to the db', self.log)))

    @property
    def accounts(self) -> int:
        found = re.findall(r"There are now (\d+) accounts in memory", self.log)
        return int(found[-1]) if found else 0

    def root(self) -> str:
        """Return the root certificate of the CA with which Pebble issues certificates."""
        return self._get(f"{self._management}/roots/0")

    def status(self, serial: int) -> str:
        """Return the status (Valid or Revoked) of the certificate with this serial number."""
        found = self._get(f"{self._management}/cert-status-by-serial/{serial:032x}")
        return str(json.loads(found)["Status"])

    def close(self) -> None:
        for process in self._processes:
            process.kill()
            process.wait()


class Site:
    """An HTTP server that answers ACME challenges by calling `answer` with the token."""

    def __init__(self, answer: Callable[[str], str | None], host: str, port: int) -> None:
        self.port = port

        class ChallengeHandler(http.server.BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                body = answer(self.path.rpartition("/")[2])
                self.send_response(200 if body else 404)
                self.end_headers()
                self.wfile.write((body or "").encode())

            def log_message(self, *_: object) -> None: ...

        self._server = http.server.ThreadingHTTPServer((host, port), ChallengeHandler)
        threading.Thread(target=self._server.serve_forever, daemon=True).start()

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()


def write_server_certificate(directory: Path, host: str) -> str:
    """Write server.pem and server.key, and return the certificate of the CA that signed them.

    Like many that are made by hand, the CA lacks the key usage that RFC 5280 requires.
    """
    ca_key, key = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
    ca_name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "a private authority")])
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, host)])
    now = datetime.datetime.now(datetime.UTC)

    def builder_for(
        subject: x509.Name, public: ec.EllipticCurvePublicKey
    ) -> x509.CertificateBuilder:
        return (
            x509.CertificateBuilder(issuer_name=ca_name, subject_name=subject, public_key=public)
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - datetime.timedelta(days=1))
            .not_valid_after(now + datetime.timedelta(days=2))
            .add_extension(
                x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key()), False
            )
        )

    ca = (
        builder_for(ca_name, ca_key.public_key())
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(ca_key.public_key()), False)
        .sign(ca_key, hashes.SHA256())
    )
    names = x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address(host))])
    server = (
        builder_for(name, key.public_key())
        .add_extension(names, False)
        .sign(ca_key, hashes.SHA256())
    )
    (directory / "server.pem").write_bytes(server.public_bytes(serialization.Encoding.PEM))
    (directory / "server.key").write_bytes(
        key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        )
    )
    return ca.public_bytes(serialization.Encoding.PEM).decode()
