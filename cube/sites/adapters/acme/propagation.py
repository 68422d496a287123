"""Wait until all of a zone's name servers have a challenge's TXT record.

A certificate authority may ask any of them, and counts a missing record as a failure. They are asked
directly, because a resolver would cache the record's absence. Only `ordering` imports this module.
"""

import contextlib
import time
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import dns.exception
import dns.flags
import dns.message
import dns.query
import dns.rdatatype
import dns.resolver

WAIT_S = 60.0
# the time that a change gets to spread if no server can be asked, as when port 53 is blocked
BLIND_WAIT_S = 20.0
QUERY_TIMEOUT_S = 3.0
POLL_INTERVAL_S = 1.0
SERVERS_MAX = 8


class Server(NamedTuple):
    name: str
    address: str
    port: int


def name_servers(zone: str) -> list[Server]:
    """Return an address for each of the zone's name servers that the host's resolver knows."""
    found = []
    with contextlib.suppress(dns.exception.DNSException, OSError):
        resolver = dns.resolver.get_default_resolver()
        resolver.lifetime = QUERY_TIMEOUT_S
        for name in sorted(map(str, resolver.resolve(f"{zone}.", "NS")))[:SERVERS_MAX]:
            for kind in ("A", "AAAA"):
                with contextlib.suppress(dns.exception.DNSException):
                    address = str(resolver.resolve(name, kind)[0])
                    found.append(Server(name.removesuffix("."), address, resolver.port))
                    break
    return found


def await_record(servers: list[Server], name: str, value: str, limit_s: float = WAIT_S) -> str:
    """Wait for the record. Return the name of a server that still lacks it at the limit, or "".

    A server that has never answered is ignored, since the authority will hardly reach it either.
    """
    started_s = time.monotonic()
    answers: dict[Server, bool] = {}
    with ThreadPoolExecutor(SERVERS_MAX) as pool:
        while True:
            pending = [server for server in servers if not answers.get(server)]
            found = pool.map(lambda server: _has_record(server, name, value), pending)
            answers |= {s: has for s, has in zip(pending, found, strict=True) if has is not None}
            lacking = [server.name for server, has in answers.items() if not has]
            waited_s = time.monotonic() - started_s
            if waited_s >= limit_s or (not lacking and (answers or waited_s >= BLIND_WAIT_S)):
                return min(lacking, default="")
            time.sleep(POLL_INTERVAL_S)


def _has_record(server: Server, name: str, value: str) -> bool | None:
    """Return whether the server has the record, or None if it gives no authoritative answer."""
    query = dns.message.make_query(name, "TXT", flags=0)
    try:
        reply, _ = dns.query.udp_with_fallback(query, server.address, QUERY_TIMEOUT_S, server.port)
    except dns.exception.DNSException, OSError, EOFError:
        return None
    if not reply.flags & dns.flags.AA:
        return None
    records = (one for found in reply.answer if found.rdtype == dns.rdatatype.TXT for one in found)
    return any(b"".join(one.strings) == value.encode() for one in records)
