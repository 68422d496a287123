"""Handlers for /v1/dns, the DNS records of the sites."""

import msgspec

from cube.api import query
from cube.api.bodies import read_json
from cube.api.call import Call, Reply
from cube.model.dns import Record, TakeOverRecords
from cube.model.outcome import Done
from cube.model.views.answers import Page
from cube.model.views.dns import DnsNameView, RecordsTakenOver
from cube.sites.core.record_status import name_views


class TakeOverBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The names to take over, each with its `foreign` records as GET /v1/dns lists them."""

    names: dict[str, tuple[Record, ...]]


async def list_dns_names(call: Call) -> Reply[Page[DnsNameView]]:
    """List the names of the sites, with their DNS records."""
    hidden = call.state.settings.ingress.dashboard_site if call.identity.app else ""
    views = [one for one in name_views(call.state) if one.name != hidden]
    page, following = query.sorted_page(views, lambda one: one.name, call.query)
    return call.json(Page(tuple(page), following, call.state.index))


async def take_over_records(call: Call) -> Reply[RecordsTakenOver]:
    """Let Cube replace DNS records that it did not create. This fails if they have changed."""
    body, data = await read_json(call, TakeOverBody)
    proposed = await call.propose(TakeOverRecords(body.names), data)
    assert isinstance(proposed.outcome, Done), proposed.outcome
    return call.json(RecordsTakenOver(proposed.outcome.changed, proposed.index))
