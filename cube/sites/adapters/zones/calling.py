"""The process that reads and changes DNS records. Only provider.py starts it.

It reads the settings, the credentials and the changes from one line of JSON. It writes a line with
the listing of each name, and then an empty line. An empty change only reads the name.
"""

import signal
import sys
from collections.abc import Iterator, Sequence

import msgspec
from msgspec.structs import replace

from cube.model.dns import RFC2136, DnsError, DnsSettings, parse_options
from cube.sites.adapters.zones.zone import Zone, ZoneError
from cube.sites.core.dns_interface import CALL_TIMEOUT_S, Change, Listing
from cube.tls import disable_strict_verification


def _open(settings: DnsSettings, options: dict[str, str]) -> Zone:
    # Import only what is needed, because a failover waits for this process to start.
    if settings.provider == RFC2136:
        from cube.sites.adapters.zones.rfc2136 import DynamicZone

        return DynamicZone(settings.zone, options)
    from cube.sites.adapters.zones.hosted import HostedZone

    return HostedZone(settings, options)


def _apply(zone: Zone, change: Change) -> Listing:
    if change.add or change.remove:
        zone.change(change)
    after = zone.read(change.name)
    if set(change.add).difference(after.records) or set(change.remove).intersection(after.records):
        raise ZoneError(DnsError.NOT_APPLIED)
    return after


def _listings(
    settings: DnsSettings, credentials: bytes, changes: Sequence[Change]
) -> Iterator[dict[str, Listing]]:
    changes = [replace(one, ttl_s=one.ttl_s or settings.ttl_s) for one in changes]
    try:
        zone = _open(settings, parse_options(credentials))
        zone.begin([one for one in changes if one.add or one.remove])
    except ZoneError as error:
        yield {change.name: error.listing for change in changes}
        return
    for position, change in enumerate(changes):
        try:
            yield {change.name: _apply(zone, change)}
        except ZoneError as error:
            if error.listing.retry_after_s:  # further requests would prolong the limit
                yield {rest.name: error.listing for rest in changes[position:]}
                return
            yield {change.name: error.listing}


def main() -> None:
    # Stop even if the agent is frozen or killed, because another leader may have taken over.
    signal.alarm(int(CALL_TIMEOUT_S) + 1)
    disable_strict_verification()
    line = sys.stdin.buffer.readline()
    request = msgspec.json.decode(line, type=tuple[DnsSettings, bytes, list[Change]])
    agent, sys.stdout = sys.stdout.buffer, sys.stderr  # some providers print
    for listings in _listings(*request):
        agent.write(msgspec.json.encode(listings) + b"\n")
        agent.flush()
    agent.write(b"\n")
    agent.flush()


if __name__ == "__main__":
    main()
