"""The DNS provider's settings and credentials, and the records that Cube keeps there."""

import enum
import math
import re
from typing import assert_never

import msgspec

# The slash keeps jobs from using this secret. Only operators can set it.
DNS_SECRET = "dns/credentials"
RFC2136 = "rfc2136"  # the provider for name servers that accept dynamic updates, such as BIND
PROVIDER = re.compile(r"[a-z][a-z0-9]{0,31}")
_LABEL = r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?"
ZONE = re.compile(rf"(?=.{{1,253}}$){_LABEL}(\.{_LABEL})*")
TTL_S_MIN = 1
TTL_S_MAX = 600
# The lowest TTLs that some hosted providers accept, from their API descriptions.
PROVIDER_TTLS_S_MIN = {"cloudflare": 60, "digitalocean": 30, "hetzner": 60}
# Hetzner changes the names of one call side by side, each in up to 17 s (dns-lexicon's recordings).
# Other hosted providers change them in turn, and are assumed to need two seconds for each.
HOSTED_NAMES_MAX = 10  # in one call
HOSTED_CALL_MS = 20_000
DNS_NAMES_MAX = 1_000  # same as the limit on certificates
_OPTION = re.compile(r"[A-Za-z][A-Za-z0-9_-]{0,63}")


class DnsSettings(msgspec.Struct, frozen=True):
    """The zone in which Cube may change records. `provider` is empty if it may change none.

    `provider` is RFC2136 or the name of one of dns-lexicon's providers.
    """

    provider: str = ""
    zone: str = ""
    ttl_s: int = 60  # the lowest that most hosted providers accept

    @property
    def scratch_name(self) -> str:
        """Return the name of the weekly test's record. The state lists it only while that fails."""
        return f"cube-weekly-test.{self.zone}"

    def change_ms(self, names: int) -> int:
        """Return how long the provider may need to change this many names."""
        if self.provider == RFC2136:
            return 0
        if self.provider == "hetzner":
            return math.ceil(names / HOSTED_NAMES_MAX) * HOSTED_CALL_MS
        return names * HOSTED_CALL_MS // HOSTED_NAMES_MAX

    def covers(self, name: str) -> bool:
        """Return True if Cube may change the records of this lower-case name."""
        return bool(self.provider) and f".{name}".endswith(f".{self.zone}")


class RecordType(enum.StrEnum):
    A = "A"
    AAAA = "AAAA"
    CNAME = "CNAME"
    TXT = "TXT"


class Record(msgspec.Struct, frozen=True, order=True):
    """A DNS record's type and value.

    `value` is an address in canonical form, a lower-case name without a final dot, or unquoted text.
    """

    type: RecordType
    value: str

    def __str__(self) -> str:
        return f"{self.type} {self.value}"


def address_record(address: str) -> Record:
    return Record(RecordType.AAAA if ":" in address else RecordType.A, address)


class DnsError(enum.StrEnum):
    NO_PROVIDER = "no_provider"
    UNKNOWN_PROVIDER = "unknown_provider"
    NO_LIBRARY = "no_library"
    NO_SECRET = "no_secret"
    BAD_SECRET = "bad_secret"  # `detail` lists the provider's options
    DENIED = "denied"
    NO_ZONE = "no_zone"
    DELEGATED = "delegated"
    UNREACHABLE = "unreachable"
    TIMEOUT = "timeout"
    REJECTED = "rejected"
    NOT_APPLIED = "not_applied"
    CRASHED = "crashed"


class DnsFailure(msgspec.Struct, frozen=True):
    """The reason why records could not be read or changed.

    `detail` is a status such as `HTTP 403` or `REFUSED`. It never holds a library's or a provider's
    own text, which could quote the credentials.
    """

    error: DnsError
    detail: str = ""

    def __str__(self) -> str:
        status = f" ({self.detail})" if self.detail else ""
        match self.error:
            case DnsError.NO_PROVIDER:
                return "no DNS provider is set"
            case DnsError.UNKNOWN_PROVIDER:
                return f"unknown DNS provider{status}"
            case DnsError.NO_LIBRARY:
                return f"the DNS provider needs a library that is not installed{status}"
            case DnsError.NO_SECRET:
                return f"the secret {DNS_SECRET} is not set"
            case DnsError.BAD_SECRET:
                return (
                    f"the secret {DNS_SECRET} has a missing, unknown or invalid option; "
                    f"the provider's options are {self.detail}"
                )
            case DnsError.DENIED:
                return f"the DNS provider does not accept the credentials for this zone{status}"
            case DnsError.NO_ZONE:
                return f"the DNS provider does not have this zone{status}"
            case DnsError.DELEGATED:
                return "the name is delegated to other name servers"
            case DnsError.UNREACHABLE:
                return f"the DNS provider cannot be reached{status}"
            case DnsError.TIMEOUT:
                return "the DNS provider did not respond in time"
            case DnsError.REJECTED:
                return f"the DNS provider rejected the request{status}"
            case DnsError.NOT_APPLIED:
                return "the DNS provider accepted the change, but did not apply it"
            case DnsError.CRASHED:
                return "the process that calls the DNS provider failed"
            case _:
                assert_never(self.error)


def parse_options(value: bytes) -> dict[str, str]:
    """Parse the credentials, which are lines of OPTION=VALUE. Blank lines and comments are ignored.

    Raise ValueError with a message that never quotes them.
    """
    try:
        lines = [line.strip() for line in value.decode("utf-8-sig").split("\n")]
    except UnicodeDecodeError:
        raise ValueError("must be UTF-8 text") from None
    options = {}
    for number, line in enumerate(lines, 1):
        if not line or line.startswith("#"):
            continue
        key, _, text = (part.strip() for part in line.partition("="))
        if not _OPTION.fullmatch(key) or not text.strip("=") or not text.isprintable():
            raise ValueError(f"line {number} is not OPTION=VALUE, as in auth_token=abc")
        is_quoted = len(text) > 1 and text[0] == text[-1] and text[0] in "'\""
        options[key.lower().replace("-", "_")] = text[1:-1] if is_quoted else text
    return options


class Wildcard(msgspec.Struct, frozen=True):
    """The A, AAAA and CNAME records of a wildcard, such as `*.example.com`."""

    name: str
    records: tuple[Record, ...]


def hidden_from(wildcard: str, name: str) -> str:
    """Return the domain that a wildcard stops covering once `name` has a record (RFC 4592 §2.2).

    A record at `a.b.example.com` hides `b.example.com`, and all names below it, from `*.example.com`.
    """
    return ".".join(name.split(".")[-len(wildcard.split(".")) :])


class DnsName(msgspec.Struct, frozen=True):
    """The A, AAAA and CNAME records of a site's name, and their ownership.

    `seen` holds the records that the provider last listed. `own` holds those that Cube may delete:
    those that it has created or is about to create, and those that an operator has handed over.

    If the name has no records, `wildcard` holds the foreign ones that it inherits. Cube adds records
    only after an operator has copied that value to `overridden`.
    """

    own: tuple[Record, ...] = ()
    seen: tuple[Record, ...] = ()
    ttl_s: int = 0
    failure: DnsFailure | None = None
    wildcard: Wildcard | None = None
    overridden: Wildcard | None = None

    @property
    def kept(self) -> tuple[Record, ...]:
        """Return the existing records that Cube owns."""
        return tuple(record for record in self.seen if record in self.own)

    @property
    def foreign_wildcard(self) -> str:
        """Return the name of the wildcard that the foreign records belong to, or ""."""
        return self.wildcard.name if self.wildcard and self.wildcard != self.overridden else ""

    @property
    def foreign(self) -> tuple[Record, ...]:
        if self.wildcard and self.foreign_wildcard:
            return self.wildcard.records
        return tuple(record for record in self.seen if record not in self.own)


class DnsReport(msgspec.Struct, frozen=True):
    """The records that the leader found at a name, and those that it is about to add."""

    name: str
    seen: tuple[Record, ...] = ()
    ttl_s: int = 0
    failure: DnsFailure | None = None
    claimed: tuple[Record, ...] = ()
    wildcard: Wildcard | None = None


class RecordDnsNames(msgspec.Struct, frozen=True, tag="dns_names"):
    """The leader's command before and after each change of records.

    It is rejected if the term or the settings have changed, and the leader then changes nothing.
    """

    term: int
    settings: DnsSettings
    reports: tuple[DnsReport, ...] = ()
    forgotten: tuple[str, ...] = ()


class TakeOverRecords(msgspec.Struct, frozen=True, tag="dns_take_over"):
    """An operator's permission to take over names. Each must list all its foreign records."""

    names: dict[str, tuple[Record, ...]]
