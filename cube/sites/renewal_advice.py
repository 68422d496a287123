"""Ask the certificate authority when it wants each certificate renewed (RFC 9773).

An authority asks for an early renewal before it revokes certificates. Its advice is not stored, so a
new leader asks again.
"""

from collections.abc import Callable, Sequence

from cube.model.cluster import ClusterState
from cube.model.errors import Unavailable
from cube.model.storage.stored_values import CERT
from cube.sites.core.acme_interface import CertificateAuthority, OrderRefused, RenewalQuery
from cube.sites.core.certificates import is_renewable

FIRST_MS = 600_000  # a new leader may have a failover to deal with first
INTERVAL_MS = 6 * 3_600_000  # as Let's Encrypt asks
NAMES_MAX = 50  # in one query, because orders wait meanwhile


class RenewalAdvice:
    """The advice that one leader has got. `read_secret` returns a secret's text."""

    def __init__(
        self, authority: CertificateAuthority, read_secret: Callable[[str], str], now_ms: int
    ) -> None:
        self._authority = authority
        self._read_secret = read_secret
        self._ask_at_ms = now_ms + FIRST_MS
        self._unasked: Sequence[str] = ()
        self.renew_at_ms: dict[str, int] = {}

    async def refresh(self, state: ClusterState, names: Sequence[str], now_ms: int) -> bool:
        """Make the next query, or return False if none is due. May raise Unavailable."""
        if now_ms >= self._ask_at_ms:
            self._ask_at_ms = now_ms + INTERVAL_MS
            self._unasked = [name for name in names if is_renewable(state, name)]
            self.renew_at_ms = {name: at for name, at in self.renew_at_ms.items() if name in names}
        asked, self._unasked = self._unasked[:NAMES_MAX], self._unasked[NAMES_MAX:]
        if not asked:
            return False
        settings = state.settings.certificates
        pems = {name: self._read_secret(f"{CERT}{name}") for name in asked}
        query = RenewalQuery(directory=settings.acme, ca_pem=settings.acme_ca, pems=pems)
        try:
            self.renew_at_ms |= await self._authority.renewal_times_ms(query)
        except OrderRefused as refusal:
            raise Unavailable(str(refusal)) from None
        return True
