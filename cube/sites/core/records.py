"""Decide which A and AAAA records each site's name should have.

These rules always hold:

- Only records that the state lists as Cube's own are removed. Nothing is added to a name that has
  only foreign records, or a foreign CNAME. Records inherited from a foreign wildcard count too.
- A record is removed only if the name keeps one that leads to a node that serves, or if the site
  has been gone for FORGET_MS.
- A name that has A records keeps one, as long as a node has that address; likewise for AAAA.
  Resolvers would otherwise remember for much longer than the TTL that there is none.
- A node that failed must serve for PROBATION_MS before it is added again, unless it is needed.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from cube.model.cluster import ClusterState
from cube.model.derived import are_same
from cube.model.dns import (
    DNS_NAMES_MAX,
    DNS_SECRET,
    HOSTED_NAMES_MAX,
    RFC2136,
    DnsFailure,
    DnsName,
    DnsReport,
    Record,
    RecordType,
    Wildcard,
)
from cube.model.entry_nodes import Obstacle, obstacles
from cube.model.ids import NodeId
from cube.model.network.ingress import wildcard_of
from cube.model.network.lookups import Lookup
from cube.model.published_records import is_published, node_records
from cube.model.storage.stored_values import StoredKind, StoredRef
from cube.sites.core.certified_names import certified_names, own_names
from cube.sites.core.dns_interface import CALL_TIMEOUT_S, Change, Listing

PROBATION_MS = 60_000
NO_PROXY_MS = 15_000  # long enough for a proxy to be replaced
FORGET_MS = 300_000  # in case the site's job is submitted again
ADDRESSES_MAX = 16  # of each type, so that an answer fits in one packet
FOREIGN_MAX = 32  # foreign records remembered for each name
RFC2136_NAMES_MAX = 40  # as many as fit in CALL_TIMEOUT_S
CHECK_MS = 600_000  # between two readings of a name, to notice changes by others
# This is the longest wait after a failure, and the time until a name with foreign records is read.
RETRY_MS_MIN = 2_000
RETRY_MS_MAX = 60_000
# The previous leader's last call may still change records for this long.
SETTLE_MS = int(CALL_TIMEOUT_S * 1000) + 5_000
TEST_INTERVAL_MS = 7 * 86_400_000  # between two tests with a scratch record
FIRST_TEST_MS = 600_000  # a new leader may have a failover to deal with first
RETEST_MS = 300_000  # a failure is reported only if it is repeated after this time

_SECRET_KEY = StoredRef(StoredKind.SECRET, DNS_SECRET).key


class Addresses(NamedTuple):
    """The nodes' records, sorted. Each field includes those of the field before it."""

    proven: tuple[Record, ...] = ()  # to be added
    serving: tuple[Record, ...] = ()  # added only if the name has no other that serves
    tolerated: tuple[Record, ...] = ()  # not removed
    known: tuple[Record, ...] = ()  # may stay as the last of their type


def record_names(state: ClusterState) -> set[str]:
    """Return the names that need records: those of the sites, and those that they would hide.

    A record at `a.b.example.com` stops `*.example.com` from covering `b.example.com` (RFC 4592).
    """
    names = own_names(state).union(certified_names(state))
    parents = {name.split(".", n)[n] for name in names for n in range(1, name.count("."))}
    return names | {parent for parent in parents if wildcard_of(parent) in names}


def wanted(kept: Collection[Record], addresses: Addresses) -> set[Record]:
    """Return the records that should replace those that Cube keeps at a site's name."""
    result: set[Record] = set()
    for kind in (RecordType.A, RecordType.AAAA):
        proven, serving, tolerated, known = ([r for r in s if r.type is kind] for s in addresses)
        chosen = [record for record in tolerated if record in kept]
        chosen += [record for record in proven if record not in kept]
        chosen = chosen[:ADDRESSES_MAX]
        if not any(record in serving for record in chosen):
            chosen = (serving + chosen)[:ADDRESSES_MAX]
        result.update(chosen or [record for record in known if record in kept])
    return set(kept) if result.isdisjoint(addresses.serving) else result


def change_for(name: str, known: DnsName, addresses: Addresses | None) -> Change | None:
    """Return the change that the name needs, if any. `addresses` is None if its site is gone."""
    kept = set(known.kept)
    foreign = known.foreign
    if addresses is None:
        return Change(name, remove=known.kept) if kept else None
    if foreign and (not kept or any(record.type is RecordType.CNAME for record in foreign)):
        return None
    records = wanted(kept, addresses).difference(foreign)
    if records == kept or records.union(foreign).isdisjoint(addresses.serving):
        return None
    # The records that stay are added too, so that even a late change leaves the name an address.
    # All records of one type share their TTL, and that of foreign records must not change.
    ttl_s = known.ttl_s if foreign else 0
    return Change(name, tuple(sorted(records)), tuple(sorted(kept - records)), ttl_s)


def report_of(name: str, names: Mapping[str, DnsName], listing: Listing) -> DnsReport:
    """Return the report of a listing. After a failure, it repeats the records that were known."""
    known = names.get(name, DnsName())
    if listing.failure is not None:
        return replace(_last_report(name, known), failure=listing.failure)
    if (wildcard := listing.wildcard) is not None:
        own = names.get(wildcard.name, DnsName()).own
        foreign = tuple(record for record in wildcard.records if record not in own)[:FOREIGN_MAX]
        return DnsReport(name, wildcard=Wildcard(wildcard.name, foreign) if foreign else None)
    records = [record for record in listing.records if record.type is not RecordType.TXT]
    surplus = set([record for record in records if record not in known.own][FOREIGN_MAX:])
    return DnsReport(name, tuple(r for r in records if r not in surplus), listing.ttl_s)


def is_news(report: DnsReport, known: DnsName | None) -> bool:
    return known is None or report != _last_report(report.name, known)


def _last_report(name: str, known: DnsName) -> DnsReport:
    return DnsReport(name, known.seen, known.ttl_s, known.failure, wildcard=known.wildcard)


class _Standing(NamedTuple):
    obstacle: Obstacle | None
    since_ms: int
    is_planned: bool  # the node was drained when it last stopped serving


class RecordPlanner:
    """The leader's schedule for reading and changing records, during one term.

    All times are monotonic. A new planner knows no history, which can only delay a change.
    """

    def __init__(self, now_ms: int) -> None:
        self._settled_at_ms = now_ms + SETTLE_MS
        self._standings: dict[NodeId, _Standing] = {}
        self._addresses = Addresses()
        self._sites: set[str] = set()
        self._gone_since_ms: dict[str, int] = {}
        self._expired: set[str] = set()
        self._read_at_ms: dict[str, int] = {}  # when each name is to be read next
        self._retries: dict[str, tuple[int, int]] = {}  # the time of the next attempt, and the wait
        self._site_inputs: tuple[object, ...] = ()
        self._access: object = None
        self._lookups: Mapping[str, Lookup] = {}
        self._stale_inputs: object = None
        self._stale: list[str] = []
        self._paused_until_ms = 0  # because of the provider's rate limit
        self._test_at_ms = now_ms + FIRST_TEST_MS
        self._has_test_failed = False

    def observe(self, state: ClusterState, now_ms: int) -> None:
        """Take note of the state. Call this before the other methods, and about once a second."""
        settings = state.settings.ingress.dns
        secret = state.stored.get(_SECRET_KEY)
        if not are_same(inputs := (state.jobs, state.settings), self._site_inputs):
            self._site_inputs = inputs
            self._sites = set(filter(settings.covers, record_names(state)))
        self._gone_since_ms = {
            name: self._gone_since_ms.get(name, now_ms)
            for name in state.dns_names.keys() - self._sites - {settings.scratch_name}
        }
        self._expired = {
            n for n, at_ms in self._gone_since_ms.items() if now_ms - at_ms >= FORGET_MS
        }
        if (access := (settings, secret and secret.newest.fingerprint)) != self._access:
            self._access = access
            if settings.scratch_name in state.dns_names:
                self._test_at_ms = now_ms  # the change may be the remedy
            self._read_at_ms = {}
            self._retries = {}
        if state.lookups is not self._lookups:
            for name, earlier in self._lookups.items():
                if _has_lost_address(earlier, state.lookups.get(name)):
                    self._read_at_ms.pop(name, None)  # somebody may have deleted a record
            self._lookups = state.lookups
        if (addresses := self._judge(state, now_ms)) != self._addresses:
            self._addresses = addresses
            self._retries = {}
        stale_inputs = (addresses, self._sites, self._expired, state.dns_names)
        if stale_inputs != self._stale_inputs:
            self._stale_inputs = stale_inputs
            self._stale = [name for name, one in state.dns_names.items() if self._change(name, one)]

    def _judge(self, state: ClusterState, now_ms: int) -> Addresses:
        found = obstacles(state)
        before = self._standings
        self._standings = {
            id_: _next_standing(before.get(id_), found.get(id_), now_ms) for id_ in state.nodes
        }
        records = node_records(state.nodes)
        proven = set[Record]()
        serving = set[Record]()
        tolerated = set[Record]()
        for node_id, record in records.items():
            obstacle, since_ms, is_planned = self._standings[node_id]
            node = state.nodes[node_id]
            age_ms = now_ms - since_ms
            if obstacle is None:
                serving.add(record)
                has_failed = node.dns_until_ms and not is_planned
                if not has_failed or age_ms >= PROBATION_MS or is_published(state, node):
                    proven.add(record)
            is_passing = obstacle is Obstacle.NO_PROXY and age_ms < NO_PROXY_MS
            if is_passing or obstacle in (None, Obstacle.SUSPECT):
                tolerated.add(record)
        groups = (proven, serving, tolerated, set(records.values()))
        return Addresses(*(tuple(sorted(group)) for group in groups))

    def _change(self, name: str, known: DnsName) -> Change | None:
        if name in self._gone_since_ms and not known.kept:
            return None
        return change_for(name, known, None if name in self._expired else self._addresses)

    def forgotten(self, state: ClusterState) -> tuple[str, ...]:
        """Return the names that no site uses, and that have no records left for Cube to remove."""
        covers = state.settings.ingress.dns.covers
        names = state.dns_names
        found = tuple(
            name
            for name in sorted(self._gone_since_ms)
            if not covers(name)
            or not names[name].own
            or (name in self._expired and not names[name].kept and not names[name].failure)
        )
        for name in found:
            self._read_at_ms.pop(name, None)
            self._retries.pop(name, None)
        return found

    def due(self, state: ClusterState, now_ms: int) -> list[str]:
        """Return the names to read next. If some are known to need a change, return only those."""

        def ready(names: Iterable[str]) -> list[str]:
            return [name for name in names if self._retries.get(name, (0, 0))[0] <= now_ms]

        if now_ms < self._paused_until_ms:
            return []
        known = state.dns_names
        read = known.keys() - {state.settings.ingress.dns.scratch_name}
        new = sorted(self._sites - known.keys())[: max(0, DNS_NAMES_MAX - len(known))]
        names = ready(self._stale) or ready(
            [*new, *(name for name in sorted(read) if self._read_at_ms.get(name, 0) <= now_ms)]
        )
        is_hosted = state.settings.ingress.dns.provider != RFC2136
        return names[: HOSTED_NAMES_MAX if is_hosted else RFC2136_NAMES_MAX]

    def plan(
        self, state: ClusterState, listings: Mapping[str, Listing]
    ) -> tuple[list[DnsReport], list[Change]]:
        """Return the reports to commit, and the changes that may be made once they are committed."""
        reports = []
        changes = []
        for name, listing in listings.items():
            known = state.dns_names.get(name, DnsName())
            report = report_of(name, state.dns_names, listing)
            now = replace(known, seen=report.seen, ttl_s=report.ttl_s, wildcard=report.wildcard)
            is_planned = not listing.failure and (name in self._sites or name in state.dns_names)
            if is_planned and (change := self._change(name, now) or _new_ttl(state, name, now)):
                changes.append(change)
                # An earlier failure is over only when the change has been made.
                reports.append(replace(report, claimed=change.add, failure=known.failure))
            elif is_news(report, state.dns_names.get(name)):
                reports.append(report)
        return reports, changes

    def finish(self, state: ClusterState, listings: Mapping[str, Listing], now_ms: int) -> None:
        """Schedule the next reading of the names, given the last listing of each."""
        for name, listing in listings.items():
            known = state.dns_names.get(name, DnsName())
            if listing.retry_after_s:
                self._paused_until_ms = now_ms + listing.retry_after_s * 1000
            if listing.failure is not None:
                wait_ms = self._retries.get(name, (0, 0))[1] * 2
                wait_ms = min(max(wait_ms, RETRY_MS_MIN), RETRY_MS_MAX)
                self._retries[name] = (now_ms + wait_ms, wait_ms)
                self._read_at_ms[name] = 0
                continue
            self._retries[name] = (now_ms + RETRY_MS_MIN, 0)  # in case another program undoes it
            self._read_at_ms[name] = now_ms + (RETRY_MS_MAX if known.foreign else CHECK_MS)
            if now_ms < self._settled_at_ms:
                self._read_at_ms[name] = self._settled_at_ms

    def is_test_due(self, now_ms: int) -> bool:
        """Return True if it is time for a test, and no call for a site is waiting for a retry."""
        if now_ms < max(self._test_at_ms, self._paused_until_ms):
            return False
        return not any(wait_ms for _, wait_ms in self._retries.values())

    def finish_test(self, failure: DnsFailure | None, now_ms: int) -> bool:
        """Schedule the next test, and return True if this one's result is to be recorded."""
        is_certain = failure is None or self._has_test_failed
        self._has_test_failed = failure is not None
        self._test_at_ms = now_ms + (RETEST_MS if failure else TEST_INTERVAL_MS)
        return is_certain


def _has_lost_address(earlier: Lookup, now: Lookup | None) -> bool:
    return now is None or not set(earlier.destinations).issubset(now.destinations)


def _next_standing(before: _Standing | None, obstacle: Obstacle | None, now_ms: int) -> _Standing:
    if before is not None and before.obstacle is obstacle:
        return before
    was_planned = before is not None and before.is_planned and before.obstacle is not None
    return _Standing(obstacle, now_ms, was_planned or obstacle is Obstacle.DRAINED)


def _new_ttl(state: ClusterState, name: str, known: DnsName) -> Change | None:
    """Return a change that applies the configured TTL, if the records have a different one."""
    is_own = known.kept and all(r.type is not RecordType.CNAME for r in known.kept)
    differs = known.ttl_s not in (0, state.settings.ingress.dns.ttl_s)
    return Change(name, known.kept) if is_own and differs and not known.foreign else None
