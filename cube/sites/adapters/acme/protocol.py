"""The messages between the agent and the certificate ordering process, one JSON line each.

The process first receives a Request. When it sends KeepAccount, KeepOrder or Answer, the agent
stores the data in the cluster and then replies with an empty line.
"""

import msgspec

from cube.sites.core.acme_interface import CertificateOrder, Issued, RenewalQuery, Revocation

Request = CertificateOrder | Revocation | RenewalQuery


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


class Advised(msgspec.Struct, frozen=True, tag="advised"):
    renew_at_ms: dict[str, int]


class Refused(msgspec.Struct, frozen=True, tag="refused"):
    message: str
    retry_after_ms: int = 0


class Disturbed(msgspec.Struct, frozen=True, tag="disturbed"):
    """A transient failure: the order was not rejected and can be retried later."""

    message: str
    retry_after_ms: int = 0


ProcessMessage = KeepAccount | KeepOrder | Answer | Done | Revoked | Advised | Refused | Disturbed
