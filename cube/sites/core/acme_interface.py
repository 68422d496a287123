"""The interfaces for ordering public certificates: a certificate authority and a host name check."""

from typing import Protocol

import msgspec

from cube.model.errors import Unavailable


class CertificateOrder(msgspec.Struct, frozen=True, kw_only=True, tag="order"):
    """An order for a certificate for one host name.

    `account_key` is in PEM format, or is empty if there is no account yet. `order_url` and
    `certificate_key` identify an order that another leader started, and are empty for a new order.
    """

    name: str
    directory: str
    email: str = ""
    # CA to trust when connecting to the ACME server; if empty, the host's trust store is used
    ca_pem: str = ""
    account_key: str = ""
    order_url: str = ""
    certificate_key: str = ""
    # The key of a compromised account to deactivate before ordering. An attacker could otherwise
    # use the account's authorizations to get certificates.
    stolen_account_key: str = ""
    dns_zone: str = ""  # the name's zone if it is validated through DNS, or "" for HTTP
    # Ask for validation even if a name server seems to lack the record. This host may see another
    # copy of the zone than the authority does.
    is_overdue: bool = False

    def __repr__(self) -> str:
        return f"CertificateOrder({self.name}, {self.directory})"


def challenge_name(name: str) -> str:
    """Return the name of the TXT record for a host name. A wildcard shares it with its domain."""
    return f"_acme-challenge.{name.removeprefix('*.')}"


class Revocation(msgspec.Struct, frozen=True, kw_only=True, tag="revocation"):
    """A request to revoke a certificate whose key was stolen.

    `pem` contains the key followed by the chain.
    """

    directory: str
    ca_pem: str = ""
    pem: str

    def __repr__(self) -> str:
        return f"Revocation({self.directory})"


class RenewalQuery(msgspec.Struct, frozen=True, kw_only=True, tag="renewal"):
    """A request for the times at which the authority wants certificates renewed (RFC 9773).

    `pems` maps each host name to its key followed by its chain.
    """

    directory: str
    ca_pem: str = ""
    pems: dict[str, str]

    def __repr__(self) -> str:
        return f"RenewalQuery({self.directory})"


class Issued(msgspec.Struct, frozen=True, kw_only=True):
    """An issued certificate and its key, in PEM format. `chain` starts with the leaf certificate."""

    chain: str
    key: str
    from_ms: int
    until_ms: int

    def __repr__(self) -> str:
        return f"Issued({self.until_ms})"


class OrderRefused(Exception):
    """Raised when the authority rejects an order or cannot validate the name.

    Retrying immediately would only use up the rate limit. `retry_after_ms` is the delay that the
    authority requested, or 0.
    """

    def __init__(self, message: str, retry_after_ms: int = 0) -> None:
        super().__init__(message)
        self.retry_after_ms = retry_after_ms


class AuthorityBusy(Unavailable):
    """Raised when the authority asks for a short pause, after which the order can be resumed."""

    def __init__(self, message: str, retry_after_ms: int) -> None:
        super().__init__(message)
        self.retry_after_ms = retry_after_ms


class OrderStore(Protocol):
    """Storage for the intermediate data of an order.

    Each method returns once the cluster has committed the data, so that another leader can resume
    the order. On failure, the methods raise Unavailable, which aborts the order.
    """

    async def keep_account(self, key_pem: str) -> None: ...

    async def keep_order(self, url: str, key_pem: str) -> None: ...

    async def answer(self, token: str, answer: str) -> None:
        """Make every node serve `answer` for the challenge `token`, or put it in a TXT record.

        Raise OrderRefused if the record cannot be created.
        """
        ...


class CertificateAuthority(Protocol):
    """A client that orders and revokes certificates, and asks when to renew them."""

    async def order(self, order: CertificateOrder, store: OrderStore) -> Issued:
        """Order a certificate and return it within `ORDER_TIMEOUT_S`. Cancellation stops all work.

        Raise OrderRefused if the order is rejected. Raise Unavailable if the authority is
        unreachable or too slow; the order can then be resumed.
        """
        ...

    async def revoke(self, revocation: Revocation) -> None:
        """Revoke a certificate within `ORDER_TIMEOUT_S`. May raise OrderRefused or Unavailable."""
        ...

    async def renewal_times_ms(self, query: RenewalQuery) -> dict[str, int]:
        """Return the advised renewal times by host name. May raise OrderRefused or Unavailable."""
        ...


ORDER_TIMEOUT_S = 300.0


class NameCheckResult(msgspec.Struct, frozen=True):
    """The result of checking whether a host name points to this cluster.

    If `is_answered` is False, there was no response. The name may still work from the internet,
    because some routers do not let a host reach its own public address. `is_private` means that the
    name has no address that the internet could reach.
    """

    leads_here: bool
    message: str = ""
    is_answered: bool = True
    is_private: bool = False


class NameChecker(Protocol):
    async def check(self, name: str, token: str, answer: str) -> NameCheckResult:
        """Fetch the challenge from each of the name's addresses, as an authority would.

        This method never raises an exception, and it returns within `NAME_CHECK_TIMEOUT_S`.
        """
        ...


NAME_CHECK_TIMEOUT_S = 15.0
