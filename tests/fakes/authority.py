"""An in-memory cube.sites.core.acme_interface.CertificateAuthority."""

from collections.abc import Callable

import msgspec

from cube.model.errors import Unavailable
from cube.sites.core.acme_interface import (
    CertificateOrder,
    Issued,
    OrderRefused,
    OrderStore,
    Revocation,
    challenge_name,
)

VALID_MS = 90 * 86_400_000


class _Order(msgspec.Struct):
    name: str
    account: str
    key: str
    token: str
    stage: str = "pending"  # The stage later changes to "valid" or "invalid".


class FakeAuthority:
    """A fake ACME certificate authority.

    `ask` returns a host name's response to a challenge token, or None if there is no response. Set
    `is_away` to make the authority unreachable.
    """

    def __init__(self, ask: Callable[[str, str], str | None], now_ms: Callable[[], int]) -> None:
        self._fetch_challenge = ask
        self._now_ms = now_ms
        self.txt_values: Callable[[str], list[str]] = lambda _name: []
        self.orders: dict[str, _Order] = {}
        self.accounts: list[str] = []
        self.is_away = False
        self.deactivated: set[str] = set()
        self.revoked: set[str] = set()

    async def revoke(self, revocation: Revocation) -> None:
        self._check_reachable()
        self.revoked.add(revocation.pem)

    async def order(self, order: CertificateOrder, store: OrderStore) -> Issued:
        if order.stolen_account_key:
            self._check_reachable()
            self.deactivated.add(order.stolen_account_key)
        account = order.account_key
        if account in self.deactivated:
            raise OrderRefused("the account is deactivated")
        if not account:
            account = f"account key {len(self.accounts) + 1}"
            await store.keep_account(account)
        self._check_reachable()
        if account not in self.accounts:
            self.accounts.append(account)
        url = order.order_url
        if url not in self.orders or not order.certificate_key:
            number = len(self.orders) + 1
            url = f"{order.directory}/order/{number}"
            self.orders[url] = _Order(order.name, account, f"key {number}\n", f"token-{number}")
            await store.keep_order(url, self.orders[url].key)
        found = self.orders[url]
        if found.stage == "pending":
            answer = f"{found.token}.{account}"
            await store.answer(found.token, answer)
            self._check_reachable()
            if order.dns_zone:
                is_valid = answer in self.txt_values(challenge_name(found.name))
            else:
                is_valid = self._fetch_challenge(found.name, found.token) == answer
            found.stage = (
                "valid" if is_valid and (order.dns_zone or "*" not in found.name) else "invalid"
            )
        if found.stage == "invalid":
            raise OrderRefused(f"http://{found.name}/.well-known/… does not answer as it should")
        now_ms = self._now_ms()
        return Issued(
            chain=f"chain of {url}\n", key=found.key, from_ms=now_ms, until_ms=now_ms + VALID_MS
        )

    def _check_reachable(self) -> None:
        if self.is_away:
            raise Unavailable("cannot reach the authority")
