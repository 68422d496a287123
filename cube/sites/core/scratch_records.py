"""Check that the DNS provider lets Cube change records, before a host's death depends on it."""

from cube.model.dns import DnsFailure, DnsSettings, address_record
from cube.sites.core.dns_interface import Change, DnsProvider

# These addresses are reserved for documentation (RFC 5737). A TXT record would not do, because some
# credentials may change nothing else.
_FIRST, _SECOND = address_record("192.0.2.1"), address_record("192.0.2.2")


async def try_writes(provider: DnsProvider, settings: DnsSettings, name: str) -> DnsFailure | None:
    """Create, change and delete a scratch record at `name`, and return the first failure."""
    failure = None
    for change in Change(name, (_FIRST,)), Change(name, (_SECOND,), (_FIRST,)):
        failure = failure or (await provider.change(settings, [change]))[name].failure
    cleaned = await provider.change(settings, [Change(name, remove=(_FIRST, _SECOND))])
    return failure or cleaned[name].failure
