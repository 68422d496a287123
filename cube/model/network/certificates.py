"""Public certificates of sites: one for each host name, for the whole cluster, ordered over ACME."""

from __future__ import annotations

import enum

import msgspec

LETS_ENCRYPT = "https://acme-v02.api.letsencrypt.org/directory"
OFF = "off"
# Secrets of the cluster's own: no job can name them.
ACCOUNT, ORDER = "acme/account", "acme/order"

CHALLENGE_LIFETIME_MS = 600_000  # much longer than an authority takes to ask
CHALLENGES_MAX = 16  # one order at a time, for one name, has one or two
TOKEN_CHARS_MAX = 256
ANSWER_CHARS_MAX = 512
CERTIFICATES_MAX = 1_000  # names: as many as there may be secrets
NAME_CHARS_MAX = 253
CA_CHARS_MAX = 32_768  # a few certificates


class CertificateSettings(msgspec.Struct, frozen=True):
    """Agreed by all nodes. `acme`: the directory URL of the authority, or `off`. `email`: whom it may write
    to; empty: nobody. `acme_ca`: PEM, whom to believe to be the authority; empty: those that the host
    believes."""

    email: str = ""
    acme: str = LETS_ENCRYPT
    acme_ca: str = ""


class CertificateStage(enum.StrEnum):
    WAITING = "waiting"  # the name does not lead here
    ORDERING = "ordering"
    FAILED = "failed"  # ordered again at `retry_at_ms`
    VALID = "valid"


class SiteCertificate(msgspec.Struct, frozen=True, kw_only=True):
    """How far the certificate of one host name is. Writer: the leader. Times are the leader's clock.

    `from_ms`, `until_ms`: of the certificate that there is, also while the next one is ordered; 0: there is
    none. `authority`: the directory URL that it is from."""

    name: str
    stage: CertificateStage
    message: str = ""  # why it waits or has failed
    since_ms: int = 0  # in this stage
    failures: int = 0  # in a row
    retry_at_ms: int = 0
    from_ms: int = 0
    until_ms: int = 0
    authority: str = ""
    thefts: int = 0  # rises with each theft, so that an order that began earlier is refused


class Challenge(msgspec.Struct, frozen=True):
    """Whoever asks any node for /.well-known/acme-challenge/TOKEN gets `answer`, until `until_ms`."""

    token: str
    answer: str
    until_ms: int
