"""Fetch a cluster's CA certificate on first contact, without sending any credentials."""

import hashlib
import http.client
import ssl

import msgspec

from cube.client.causes import cause_of
from cube.client.errors import NoAgent, Unreachable
from cube.client.transport import Address, dial_agents
from cube.model.parsing.addresses import join_address
from cube.tls import tls_handshake, unauthenticated_context

CA_PATH = "/v1/internal/ca"
CA_BYTES_MAX = 64 << 10
TIMEOUT_S = 10.0
FINGERPRINT_CHARS = 64  # SHA-256 in hex


class Introduction(msgspec.Struct, frozen=True):
    """A cluster's address and CA. `ca_pem` is empty for --insecure agents, which use plain HTTP."""

    address: str
    ca_pem: str


def introduce(address: Address) -> Introduction:
    """Fetch the unverified CA from the agent at `address`. Raise NoAgent on failure."""
    host_port = join_address(address.host, address.port)
    if address.scheme == "http":
        return Introduction(f"http://{host_port}", "")
    url = address.ssh or f"https://{host_port}"
    try:
        return Introduction(url, _fetch_ca(address))
    except (OSError, ValueError, http.client.HTTPException) as error:
        cause = cause_of(
            error, address.host, address.port, is_tls=True, has_ca=True, is_direct=not address.ssh
        )
        if cause is Unreachable.NO_HTTPS and not address.scheme:
            return Introduction(f"http://{host_port}", "")
        raise NoAgent([(url, cause)]) from None


def fingerprint(ca_pem: str) -> str:
    """Return the hex SHA-256 of a certificate's DER form, as used in join tokens.

    Raise ValueError if the text is not a certificate.
    """
    return hashlib.sha256(ssl.PEM_cert_to_DER_cert(ca_pem.strip())).hexdigest()


def read_fingerprint(text: str) -> str:
    """Parse a fingerprint, which may contain colons or spaces, or extract it from a join token.

    Raise ValueError if the input is invalid.
    """
    value = text.strip().lower().removeprefix("sha256:").removeprefix("cube-1-").partition("-")[0]
    digits = value.replace(":", "").replace(" ", "")
    if len(digits) != FINGERPRINT_CHARS or set(digits) - set("0123456789abcdef"):
        raise ValueError(f"expected {FINGERPRINT_CHARS} hex digits")
    return digits


def format_fingerprint(digits: str) -> str:
    """Split a fingerprint into groups of eight digits, so that it is easy to compare."""
    return " ".join(digits[start : start + 8] for start in range(0, len(digits), 8))


def _fetch_ca(address: Address) -> str:
    """Download an agent's CA certificate. May raise OSError, ValueError or HTTPException."""
    context = unauthenticated_context()
    dialled = dial_agents([address], lambda: context, TIMEOUT_S)
    if dialled.connection is None:
        raise dialled.failures[0]
    connection = http.client.HTTPSConnection(address.host, address.port, context=context)
    try:
        connection.sock = dialled.connection
        if not address.ssh:
            connection.sock = tls_handshake(context, dialled.connection, address.host)
        connection.request("GET", CA_PATH)
        answer = connection.getresponse()
        text = answer.read(CA_BYTES_MAX).decode("ascii")
    finally:
        connection.close()
    if answer.status != 200:
        raise ValueError(
            f"the server returned status {answer.status}: it is not an agent, or has not joined a "
            "cluster yet"
        )
    _ = fingerprint(text)
    return text
