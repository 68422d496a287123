"""A zone on a name server that accepts dynamic updates (RFC 2136), signed with a TSIG key.

dns-lexicon's own module for this is not used, because it reports success for a rejected update.
"""

import functools
import socket
from collections.abc import Sequence
from urllib.parse import urlsplit

import dns.exception
import dns.flags
import dns.message
import dns.name
import dns.query
import dns.rcode
import dns.rdata
import dns.rdataclass
import dns.rdatatype
import dns.tsig
import dns.update
from dns.rdtypes.ANY.TXT import TXT

from cube.model.dns import DnsError, Record, RecordType
from cube.sites.adapters.zones.zone import REQUEST_TIMEOUT_S, ZoneError, covering_wildcard
from cube.sites.core.dns_interface import Change, Listing

PORT = 53
OPTIONS = ("server", "key_name", "key_secret", "key_algorithm")
_ERRORS = {
    dns.rcode.REFUSED: DnsError.DENIED,
    dns.rcode.NOTAUTH: DnsError.NO_ZONE,
    dns.rcode.NOTZONE: DnsError.NO_ZONE,
}
_TSIG_ERRORS = {
    dns.tsig.PeerBadKey: "unknown key_name or key_algorithm",
    dns.tsig.PeerBadTime: "the node's and the DNS server's clocks are out of sync",
}


class DynamicZone:
    """A Zone that sends all its queries and updates over one TCP connection."""

    def __init__(self, zone: str, options: dict[str, str]) -> None:
        self._zone = zone
        try:
            self._key, host, port = _parse(options)
        except KeyError, ValueError, NotImplementedError, dns.exception.DNSException:
            raise ZoneError(DnsError.BAD_SECRET, ", ".join(OPTIONS)) from None
        try:
            self._socket = socket.create_connection((host, port), REQUEST_TIMEOUT_S)
        except OSError, UnicodeError:
            raise ZoneError(DnsError.UNREACHABLE) from None
        self._socket.setblocking(False)
        self._send(dns.update.UpdateMessage(zone))  # changes nothing, but needs the permission

    def read(self, name: str) -> Listing:
        answer = self._query(name)
        exists = functools.cache(self._exists)
        if exists(name):
            return answer
        wildcard = covering_wildcard(name, self._zone, exists, self._query)
        if wildcard is None and any(one.type is not RecordType.TXT for one in answer.records):
            raise ZoneError(DnsError.DELEGATED)  # the answer came from another zone on this server
        return Listing(wildcard=wildcard)

    def _query(self, name: str) -> Listing:
        records = []
        ttl_s = 0
        for kind in (RecordType.CNAME, RecordType.A, RecordType.AAAA, RecordType.TXT):
            reply = self._send(dns.message.make_query(name, kind.value, flags=0))
            # An empty answer names its zone, which may be a subzone on the same server.
            zones = {one.name for one in reply.authority if one.rdtype is dns.rdatatype.SOA}
            is_elsewhere = not reply.answer and zones - {dns.name.from_text(self._zone)}
            if is_elsewhere or not reply.flags & dns.flags.AA:
                raise ZoneError(DnsError.DELEGATED)
            for found in reply.answer:
                if found.name == reply.question[0].name and found.rdtype.name == kind:
                    records += [Record(kind, _value(data)) for data in found]
                    ttl_s = max(ttl_s, 0 if kind is RecordType.TXT else found.ttl)
            if records and kind is RecordType.CNAME:
                break  # other queries would follow it, and fail if it leads in a circle
        return Listing(tuple(sorted(records)), ttl_s)

    def _exists(self, name: str) -> bool:
        # Unlike a query, a prerequisite never matches a wildcard (RFC 2136 §1.1.3).
        probe = dns.update.UpdateMessage(self._zone)
        probe.present(dns.name.from_text(name))
        return self._send(probe).rcode() != dns.rcode.NXDOMAIN

    def begin(self, changes: Sequence[Change]) -> None:
        """Do nothing, because an update is complete when it is answered."""

    def change(self, change: Change) -> None:
        # The update is atomic. Deletions come first, because nothing can be added next to a CNAME.
        update = dns.update.UpdateMessage(self._zone)
        name = dns.name.from_text(change.name)
        for record in change.remove:
            update.delete(name, _data(record))
        for record in change.add:
            update.add(name, change.ttl_s, _data(record))
        self._send(update)

    def _send(self, message: dns.message.Message) -> dns.message.Message:
        message.use_tsig(self._key)
        try:
            reply = dns.query.tcp(message, "", REQUEST_TIMEOUT_S, sock=self._socket)
        except (dns.tsig.PeerError, dns.tsig.BadSignature, dns.tsig.BadTime) as error:
            why = _TSIG_ERRORS.get(type(error), "wrong key_secret")  # type: ignore[arg-type]
            raise ZoneError(DnsError.DENIED, why) from None
        except dns.exception.Timeout:
            raise ZoneError(DnsError.TIMEOUT) from None
        except OSError, EOFError, dns.exception.DNSException:
            raise ZoneError(DnsError.UNREACHABLE) from None
        if (code := reply.rcode()) not in (dns.rcode.NOERROR, dns.rcode.NXDOMAIN):
            raise ZoneError(_ERRORS.get(code, DnsError.REJECTED), dns.rcode.to_text(code))
        if not reply.had_tsig:
            raise ZoneError(DnsError.REJECTED, "the response is not signed")
        return reply


def _parse(options: dict[str, str]) -> tuple[dns.tsig.Key, str, int]:
    """Return the key, and the server's host and port."""
    server = options["server"]
    is_bare_ipv6 = server.count(":") > 1 and "[" not in server
    parts = urlsplit(f"//[{server}]" if is_bare_ipv6 else f"//{server}")
    algorithm = options.get("key_algorithm", "hmac-sha256")
    key = dns.tsig.Key(options["key_name"], options["key_secret"], algorithm)
    dns.tsig.get_context(key)  # type: ignore[no-untyped-call]  # fails for an unknown algorithm
    if not parts.hostname or options.keys() - set(OPTIONS):
        raise ValueError
    return key, parts.hostname, parts.port or PORT


def _value(data: dns.rdata.Rdata) -> str:
    if isinstance(data, TXT):
        return b"".join(data.strings).decode(errors="replace")
    return data.to_text().lower().removesuffix(".")


def _data(record: Record) -> dns.rdata.Rdata:
    if record.type is RecordType.TXT:
        return TXT(dns.rdataclass.IN, dns.rdatatype.TXT, [record.value.encode()])
    text = f"{record.value}." if record.type is RecordType.CNAME else record.value
    return dns.rdata.from_text("IN", record.type.value, text)
