"""What the agent and the process that orders a certificate say to each other: a line of JSON each.

The process gets a Request, and an empty line after each Keep… and Answer, once the cluster has it.
"""

from __future__ import annotations

import msgspec

from cube.sites.core.acme_interface import CertificateOrder, Issued, Revocation

LINE_BYTES_MAX = 1 << 20  # a chain has a few KiB


Request = CertificateOrder | Revocation


class KeepAccount(msgspec.Struct, frozen=True, tag="account"):
    key_pem: str


class KeepOrder(msgspec.Struct, frozen=True, tag="order"):
    url: str
    key_pem: str


class Answer(msgspec.Struct, frozen=True, tag="answer"):
    token: str
    answer: str


class Done(msgspec.Struct, frozen=True, tag="done"):
    issued: Issued


class Revoked(msgspec.Struct, frozen=True, tag="revoked"):
    pass


class Refused(msgspec.Struct, frozen=True, tag="refused"):
    message: str
    retry_after_ms: int = 0


class Disturbed(msgspec.Struct, frozen=True, tag="disturbed"):
    """Nobody has said no; later again."""

    message: str


Said = KeepAccount | KeepOrder | Answer | Done | Revoked | Refused | Disturbed
