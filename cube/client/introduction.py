"""The first question to a cluster: which CA vouches for its nodes. Nothing is told to whoever answers."""

from __future__ import annotations

import hashlib
import http.client
import ssl

import msgspec

from cube.client.causes import cause_of
from cube.client.dialling import dial
from cube.client.errors import NO_HTTPS, NoAgent
from cube.client.transport import Address
from cube.model.parsing.addresses import join_address
from cube.tls import greet, stranger_context

CA_PATH = "/v1/internal/ca"
CA_BYTES_MAX = 64 << 10
TIMEOUT_S = 10.0
FINGERPRINT_CHARS = 64  # SHA-256 in hex


class Introduction(msgspec.Struct, frozen=True):
    """`ca_pem` is empty where agents run with --insecure: they speak plain HTTP."""

    address: str
    ca_pem: str


def introduce(address: Address) -> Introduction:
    """What the agent there says of itself. Nobody has checked it yet. Raises NoAgent."""
    where = join_address(address.host, address.port)
    if address.scheme == "http":
        return Introduction(f"http://{where}", "")
    try:
        return Introduction(f"https://{where}", _ask_ca(address))
    except (OSError, ValueError, http.client.HTTPException) as error:
        cause = cause_of(error, address.host, address.port, is_tls=True, has_ca=True)
        if cause == NO_HTTPS and not address.scheme:
            return Introduction(f"http://{where}", "")
        raise NoAgent([(f"https://{where}", cause)]) from None


def fingerprint(ca_pem: str) -> str:
    """SHA-256 of its DER in hex, as join tokens have it. Raises ValueError for what is no certificate."""
    return hashlib.sha256(ssl.PEM_cert_to_DER_cert(ca_pem.strip())).hexdigest()


def read_fingerprint(text: str) -> str:
    """As it is written with colons or spaces, or in a join token. Raises ValueError."""
    words = text.strip().lower().removeprefix("sha256:").removeprefix("cube-1-").partition("-")[0]
    digits = words.replace(":", "").replace(" ", "")
    if len(digits) != FINGERPRINT_CHARS or set(digits) - set("0123456789abcdef"):
        raise ValueError(f"expected {FINGERPRINT_CHARS} hex digits")
    return digits


def shown(digits: str) -> str:
    """In groups that a person can compare."""
    return " ".join(digits[at : at + 8] for at in range(0, len(digits), 8))


def _ask_ca(address: Address) -> str:
    """Raises OSError, ValueError, HTTPException."""
    context = stranger_context()
    dialled = dial([(address.host, address.port)], TIMEOUT_S)
    if dialled.connection is None:
        raise dialled.failures[0]
    connection = http.client.HTTPSConnection(address.host, address.port, context=context)
    try:
        connection.sock = greet(context, dialled.connection, address.host)
        connection.request("GET", CA_PATH)
        answer = connection.getresponse()
        text = answer.read(CA_BYTES_MAX).decode("ascii")
    finally:
        connection.close()
    if answer.status != 200:
        raise ValueError(f"it answered {answer.status}: no agent, or one that is in no cluster yet")
    _ = fingerprint(text)
    return text
