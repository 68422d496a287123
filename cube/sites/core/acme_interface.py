"""What ordering public certificates needs of the world: an authority, and the way to a host name."""

from __future__ import annotations

from typing import Protocol

import msgspec


class CertificateOrder(msgspec.Struct, frozen=True, kw_only=True, tag="order"):
    """For a host name. `account_key`: PEM; empty: there is no account yet. `order_url`, `certificate_key`:
    of an order that another leader began; empty: a new one."""

    name: str
    directory: str
    email: str = ""
    ca_pem: str = ""  # whom to believe to be the authority; empty: those that the host believes
    account_key: str = ""
    order_url: str = ""
    certificate_key: str = ""
    # The key of an account to deactivate first: its authorizations would let a thief get certificates.
    stolen_account_key: str = ""

    def __repr__(self) -> str:
        return f"CertificateOrder({self.name}, {self.directory})"


class Revocation(msgspec.Struct, frozen=True, kw_only=True, tag="revocation"):
    """A certificate whose key was stolen. `pem` has the key, followed by the chain."""

    directory: str
    ca_pem: str = ""
    pem: str

    def __repr__(self) -> str:
        return f"Revocation({self.directory})"


class Issued(msgspec.Struct, frozen=True, kw_only=True):
    """PEM. `chain` begins with the certificate itself."""

    chain: str
    key: str
    from_ms: int
    until_ms: int

    def __repr__(self) -> str:
        return f"Issued({self.until_ms})"


class OrderRefused(Exception):
    """The authority has said no, or the name did not answer it: asking again at once would only use up
    what it allows. `retry_after_ms`: what it asks for; 0: nothing."""

    def __init__(self, message: str, retry_after_ms: int = 0) -> None:
        super().__init__(message)
        self.retry_after_ms = retry_after_ms


class OrderStore(Protocol):
    """What an order needs on its way. Each returns once it is agreed by the cluster, so that another
    leader can go on from there. They raise Unavailable, which ends the order."""

    async def keep_account(self, key_pem: str) -> None: ...

    async def keep_order(self, url: str, key_pem: str) -> None: ...

    async def answer(self, token: str, answer: str) -> None:
        """The name answers so, wherever it leads."""
        ...


class CertificateAuthority(Protocol):
    async def order(self, order: CertificateOrder, store: OrderStore) -> Issued:
        """A certificate; ends within ORDER_S. When it is cancelled nothing goes on. Raises OrderRefused;
        and Unavailable when the authority cannot be asked, or was not ready in time: the order can be gone
        on with."""
        ...

    async def revoke(self, revocation: Revocation) -> None:
        """Revoke a certificate, within ORDER_S. Raises OrderRefused, Unavailable."""
        ...


ORDER_S = 300.0


class Reached(msgspec.Struct, frozen=True):
    """Whether a name leads to this cluster. `is_answered` False: nobody says that it does not; from outside
    it may, where a router does not let a host reach its own public address."""

    leads_here: bool
    message: str = ""
    is_answered: bool = True


class NameLooks(Protocol):
    async def look(self, name: str, token: str, answer: str) -> Reached:
        """Asks the name for the challenge, as an authority would, at each of its addresses. Raises
        nothing; ends within LOOK_S."""
        ...


LOOK_S = 15.0
