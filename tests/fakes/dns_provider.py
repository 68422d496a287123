"""A fake DnsProvider. tests/contract/sites/test_dns_provider.py compares it with the real one."""

from collections.abc import Callable, Sequence

from cube.model.dns import DnsError, DnsFailure, DnsSettings, Record, RecordType
from cube.sites.adapters.zones.zone import covering_wildcard
from cube.sites.core.dns_interface import Change, Listing


class FakeDnsProvider:
    """A zone in memory.

    While `failure` is set, every call fails. `after_change` runs after each name has been changed.
    """

    def __init__(self, zone: str = "example.test") -> None:
        self.zone = zone
        self.records: dict[str, set[Record]] = {}
        self.ttls_s: dict[str, int] = {}
        self.failure: DnsFailure | None = None
        self.retry_after_s = 0  # comes with `failure`
        self.is_read_only = False
        self.changes: list[Change] = []
        self.calls = 0
        self.after_change: Callable[[], None] = lambda: None

    def values(self, name: str) -> list[str]:
        return sorted(record.value for record in self.records.get(name, ()))

    async def read(self, settings: DnsSettings, names: Sequence[str]) -> dict[str, Listing]:
        self.calls += 1
        return {name: self._listing(settings, name) for name in names}

    async def change(self, settings: DnsSettings, changes: Sequence[Change]) -> dict[str, Listing]:
        if self.is_read_only:
            return {one.name: Listing(failure=DnsFailure(DnsError.DENIED)) for one in changes}
        for change in changes:
            if self._listing(settings, change.name).failure is None:
                self.changes.append(change)
                before = self.records.get(change.name, set())
                self.records[change.name] = before.difference(change.remove).union(change.add)
                if any(record.type is not RecordType.TXT for record in change.add):
                    self.ttls_s[change.name] = change.ttl_s or settings.ttl_s
                self.after_change()
        return await self.read(settings, [change.name for change in changes])

    def _listing(self, settings: DnsSettings, name: str) -> Listing:
        if not settings.provider:
            return Listing(failure=DnsFailure(DnsError.NO_PROVIDER))
        if settings.zone != self.zone or not settings.covers(name):
            return Listing(failure=DnsFailure(DnsError.NO_ZONE))
        if self.failure is not None:
            return Listing(failure=self.failure, retry_after_s=self.retry_after_s)
        if self.records.get(name):
            return self._own(name)
        owners = {owner for owner, records in self.records.items() if records}
        return Listing(wildcard=covering_wildcard(name, self.zone, owners.__contains__, self._own))

    def _own(self, name: str) -> Listing:
        records = tuple(sorted(self.records[name]))
        has_ttl = any(record.type is not RecordType.TXT for record in records)
        return Listing(records, self.ttls_s.get(name, 300) if has_ttl else 0)
