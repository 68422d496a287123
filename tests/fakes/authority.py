"""An in-memory cube.sites.core.acme_interface.CertificateAuthority."""

from collections.abc import Callable

import msgspec

from cube.model.errors import Unavailable
from cube.sites.core.acme_interface import (
    AuthorityBusy,
    CertificateOrder,
    Issued,
    OrderRefused,
    OrderStore,
    RenewalQuery,
    Revocation,
    challenge_name,
)

VALID_MS = 90 * 86_400_000
# New names under one domain (https://letsencrypt.org/docs/rate-limits/). Renewals do not count.
NAMES_MAX = 50
REFILL_MS = 202 * 60_000


class _Order(msgspec.Struct):
    name: str
    account: str
    key: str
    token: str
    stage: str = "pending"  # The stage later changes to "valid" or "invalid".


class FakeAuthority:
    """A fake ACME certificate authority.

    `ask` returns a host name's response to a challenge token, or None if there is no response. Set
    `is_away` to make the authority unreachable, and `busy_ms` to make it ask for a pause. It wants
    the certificates in `recalled` renewed at once.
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
        self.busy_ms = 0
        self.recalled: set[str] = set()
        self._refilled_at_ms: dict[str, int] = {}  # by domain

    async def renewal_times_ms(self, query: RenewalQuery) -> dict[str, int]:
        self._check_reachable()
        recalled = (name for name, pem in query.pems.items() if pem in self.recalled)
        return dict.fromkeys(recalled, self._now_ms() - 3_600_000)

    def _count(self, name: str) -> None:
        if any(one.name == name for one in self.orders.values()):
            return
        domain, now_ms = ".".join(name.split(".")[-2:]), self._now_ms()
        refilled_at_ms = max(self._refilled_at_ms.get(domain, 0), now_ms) + REFILL_MS
        if (wait_ms := refilled_at_ms - now_ms - NAMES_MAX * REFILL_MS) > 0:
            raise OrderRefused(f"too many certificates already issued for {domain}", wait_ms)
        self._refilled_at_ms[domain] = refilled_at_ms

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
            self._count(order.name)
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
        if self.busy_ms:
            raise AuthorityBusy("Service busy; retry later.", self.busy_ms)
