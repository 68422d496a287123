"""The client's methods for the sites' DNS records."""

from collections.abc import Sequence

import msgspec

from cube.client.base import BaseClient
from cube.model.views.answers import Page
from cube.model.views.dns import DnsNameView, RecordsTakenOver


class DnsClient(BaseClient):
    """The part of Client that manages DNS records."""

    def dns_names(self) -> list[DnsNameView]:
        return self._all("/v1/dns", Page[DnsNameView])

    def take_over_records(self, names: Sequence[DnsNameView]) -> RecordsTakenOver:
        body = {"names": {one.name: msgspec.to_builtins(one.foreign) for one in names}}
        return self._write_json("POST", "/v1/dns/take-over", RecordsTakenOver, body)
