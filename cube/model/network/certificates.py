"""Public TLS certificates for sites, obtained through ACME.

The whole cluster shares one certificate for each host name.
"""

import enum

import msgspec

from cube.model.prose import Prose

LETS_ENCRYPT = "https://acme-v02.api.letsencrypt.org/directory"
OFF = "off"
# Names of internal secrets, which no job can reference.
ACCOUNT = "acme/account"
ORDER = "acme/order"

CHALLENGE_LIFETIME_MS = 600_000  # much longer than a CA needs to validate a challenge
# ample, since ACME orders run one at a time and have one or two challenges each
CHALLENGES_MAX = 16
TXT_VALUES_MAX = 8  # per name; an order needs one, and it is deleted before the next order
TOKEN_CHARS_MAX = 256
ANSWER_CHARS_MAX = 512
CERTIFICATES_MAX = 1_000  # maximum number of host names; same as the limit on secrets
NAME_CHARS_MAX = 253
CA_CHARS_MAX = 32_768  # long enough for a few CA certificates


class CertificateSettings(msgspec.Struct, frozen=True):
    """Cluster-wide settings for ordering site certificates over ACME.

    `acme` is the certificate authority's directory URL, or `off`. `email` is an optional contact
    address. `acme_ca` holds the PEM certificates that verify the ACME server; if it is empty, the
    host's trust store is used.
    """

    email: str = ""
    acme: str = LETS_ENCRYPT
    acme_ca: str = ""


class CertificateStage(enum.StrEnum):
    WAITING = "waiting"  # the host name does not point to this cluster
    ORDERING = "ordering"
    FAILED = "failed"  # the order is retried at `retry_at_ms`
    VALID = "valid"


class SiteCertificate(msgspec.Struct, frozen=True, kw_only=True):
    """The status of one host name's certificate, written and timestamped by the leader.

    `from_ms` and `until_ms` give the validity period of the current certificate, even during a
    renewal, and are 0 if there is no certificate. `authority` is the issuer's directory URL.
    """

    name: str
    stage: CertificateStage
    message: Prose = ""  # why the order is waiting or has failed
    since_ms: int = 0  # when the current stage began
    failures: int = 0  # consecutive failed orders
    retry_at_ms: int = 0
    from_ms: int = 0
    until_ms: int = 0
    authority: str = ""
    # number of times the private key was reported stolen; ACME orders that began before a theft are
    # rejected
    thefts: int = 0
    by_dns: bool = False  # whether the last order is validated through DNS instead of HTTP
    # the values of the challenges' TXT records that Cube must delete; only NoteTxtRecords sets them
    txt_values: tuple[str, ...] = ()


class Challenge(msgspec.Struct, frozen=True):
    """An ACME HTTP challenge that every node answers until `until_ms`.

    A request for /.well-known/acme-challenge/TOKEN receives `answer`.
    """

    token: str
    answer: str
    until_ms: int
