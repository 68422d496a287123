"""Track the DNS records that Cube owns, and how long they send visitors to a drained node."""

from msgspec.structs import replace

from cube.model.cluster import Node
from cube.model.dns import (
    DNS_NAMES_MAX,
    TTL_S_MAX,
    DnsName,
    Record,
    RecordDnsNames,
    TakeOverRecords,
)
from cube.model.entry_nodes import entry_nodes
from cube.model.outcome import Done, Outcome, Rejected, RejectReason, stale_term
from cube.model.published_records import SPREAD_MS, is_published, node_records
from cube.statemachine.actors import announce
from cube.statemachine.draft import Draft

REMOVAL_MS_MAX = 120_000  # how long a drain waits for the provider to remove an address


def change(draft: Draft, body: RecordDnsNames | TakeOverRecords) -> Outcome:
    return _record(draft, body) if isinstance(body, RecordDnsNames) else _take_over(draft, body)


def _take_over(draft: Draft, body: TakeOverRecords) -> Outcome:
    names = dict(draft.dns_names)
    for name, records in sorted(body.names.items()):
        known = names.get(name)
        if known is None or not draft.settings.ingress.dns.covers(name):
            return Rejected(RejectReason.NOT_FOUND, f"{name} is not a site's name in the DNS zone")
        if set(records) != set(known.foreign):
            return Rejected(RejectReason.CONFLICT, f"the records of {name} have changed")
        if known.foreign_wildcard:
            names[name] = replace(known, overridden=known.wildcard)
            announce(draft, "dns_taken_over", name, f"from the wildcard {known.foreign_wildcard}")
        elif records:
            names[name] = replace(known, own=tuple(sorted({*known.own, *records})))
            announce(draft, "dns_taken_over", name, ", ".join(map(str, known.foreign)))
    draft.dns_names = names
    return Done(changed=names != draft.base.dns_names)


def _record(draft: Draft, body: RecordDnsNames) -> Outcome:
    if body.term != draft.term:
        return stale_term(body.term, draft.term)
    if body.settings != draft.settings.ingress.dns:
        return Rejected(RejectReason.CONFLICT, "the DNS settings have changed")
    names = {name: one for name, one in draft.dns_names.items() if name not in body.forgotten}
    of_nodes = node_records(draft.base.nodes)
    added = set[Record]()
    removed = set[Record]()
    for report in body.reports:
        before = names.get(report.name, DnsName())
        # A call that timed out may still add a node's address, so those claims outlast a listing.
        own = set(before.own).intersection([*report.seen, *of_nodes.values()]).union(report.claimed)
        # A take-over is used up once the name has records, so deleting them gives the name back.
        overridden = before.overridden if before.overridden == report.wildcard else None
        after = DnsName(
            own=tuple(sorted(own)),
            seen=report.seen,
            ttl_s=report.ttl_s,
            failure=report.failure,
            wildcard=report.wildcard,
            overridden=overridden,
        )
        names[report.name] = after
        _announce(draft, report.name, before, after)
        added |= set(after.kept).difference(before.kept)
        removed |= set(before.kept).difference(after.kept) if after.kept else set()
    if len(names) > DNS_NAMES_MAX:
        return Rejected(RejectReason.LIMIT, f"too many DNS names; the limit is {DNS_NAMES_MAX}")
    draft.dns_names = dict(sorted(names.items()))
    left = {record for one in names.values() for record in one.kept}
    for node in draft.every_node():
        record = of_nodes.get(node.id)
        until_ms = node.dns_until_ms
        if record in removed:
            until_ms = max(_expiry_ms(draft), until_ms if record in left else 0)
        elif record in added and node.drain_deadline_ms is None:
            until_ms = 0
        if until_ms != node.dns_until_ms:
            draft.put_node(replace(node, dns_until_ms=until_ms), "dns")
    return Done()


def _announce(draft: Draft, name: str, before: DnsName, after: DnsName) -> None:
    if before.kept != after.kept:
        values = ", ".join(record.value for record in after.kept)
        announce(draft, "dns_changed", name, f"points to {values}" if values else "removed")


def _expiry_ms(draft: Draft) -> int:
    """Return the time by which resolvers have forgotten a record that is removed now."""
    ttl_s = max((one.ttl_s for one in draft.base.dns_names.values() if one.kept), default=0)
    ttl_s = min(max(ttl_s, draft.settings.ingress.dns.ttl_s), TTL_S_MAX)
    return draft.now_ms + ttl_s * 1000 + SPREAD_MS


def with_drain(draft: Draft, node: Node) -> Node:
    """Return a node whose drain has just begun or ended, with the right `dns_until_ms`.

    There is nothing to wait for if its address will stay, as the last one or another node's.
    """
    if not is_published(draft.base, node):
        return node
    of_nodes = node_records(draft.base.nodes)
    others = {of_nodes.get(one.id) for one in entry_nodes(draft.base) if one.id != node.id}
    record = of_nodes.get(node.id)
    is_replaced = record is None or any(one and one.type is record.type for one in others)
    is_leaving = node.drain_deadline_ms is not None and is_replaced and record not in others
    return replace(node, dns_until_ms=_expiry_ms(draft) + REMOVAL_MS_MAX if is_leaving else 0)
