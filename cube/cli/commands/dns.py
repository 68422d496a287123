"""The `cube dns` commands, and the wait for a drained node's address to leave the DNS."""

import math
import time

import click

from cube.cli.confirm import announce_and_confirm, yes_option
from cube.cli.context import Settings, command, group
from cube.cli.exits import CONFLICT, NOT_FOUND, TIMED_OUT, CommandError, clean
from cube.cli.output import listing, note, print_json_result, table
from cube.client.client import Client
from cube.model.dns import hidden_from
from cube.model.units import format_duration, plural
from cube.model.views.dns import DnsNameView, DnsStatus

POLL_S = 0.5


@group("dns")
def dns() -> None:
    """Manage the DNS records of sites.

    To enable DNS management, run `cube cluster settings dns_provider=NAME`.
    """


@command("ls")
def dns_ls(settings: Settings) -> None:
    """List site names and the DNS records that Cube manages for them."""
    names = listing(settings, settings.client, "/v1/dns", settings.client.dns_names)
    if names is None:
        return
    table(["NAME", "ADDRESSES", "STATUS"], [_row(one) for one in names])
    if any(one.status is DnsStatus.FOREIGN for one in names):
        note("to let Cube replace records that it did not create: cube dns take-over NAME")


def _row(one: DnsNameView) -> list[str]:
    status = f"{one.status}: {one.message}" if one.message else one.status.value
    return [one.name, ", ".join(record.value for record in one.records) or "–", status]


@command("take-over")
@click.argument("names", metavar="NAME...", nargs=-1, required=True)
@yes_option
def dns_take_over(settings: Settings, names: tuple[str, ...], yes: bool) -> None:
    """Let Cube replace the A, AAAA and CNAME records that a site's name has or inherits."""
    client = settings.client
    known = {one.name: one for one in client.dns_names()}
    chosen = []
    for name in dict.fromkeys(name.lower().removesuffix(".") for name in names):
        if (one := known.get(name)) is None:
            raise CommandError(NOT_FOUND, f"there is no site named {name}", hint="cube dns ls")
        if one.foreign:
            chosen.append(one)
        elif one.records:
            note(f"Cube already manages all records of {name}")
        else:
            raise CommandError(CONFLICT, f"cannot take over {name}", one.message, "cube dns ls")
    if chosen:
        lines = [line for one in chosen for line in _describe_foreign(one)]
        lines.append("Cube will point each name at the nodes that serve sites instead")
        lines.append("Cube will delete a name's records when its site is removed")
        whose = chosen[0].name if len(chosen) == 1 else plural(len(chosen), "name")
        action = f"take over the DNS records of {whose}{settings.at_cluster}"
        announce_and_confirm(action, lines, yes=yes)
    print_json_result(settings, client.take_over_records(chosen))
    note("next: cube dns ls")


def _describe_foreign(one: DnsNameView) -> list[str]:
    records = ", ".join(map(str, one.foreign))
    if not one.wildcard:
        return [f"Cube will delete the existing records for {one.name}: {records}"]
    hidden = hidden_from(one.wildcard, one.name)
    return [
        f"{one.name} inherits {records} from the wildcard record {one.wildcard}",
        f"that record stays, but will no longer cover {hidden} or any name below it",
    ]


def wait_for_visitors(client: Client, node_id: str, timeout_s: float | None) -> None:
    """Wait until DNS no longer sends visitors to a draining node. The cluster bounds the wait."""
    shown = None
    started_at = time.monotonic()
    while (node := client.node(node_id)).draining and node.dns_wait:
        if timeout_s is not None and time.monotonic() - started_at > timeout_s:
            what = f"timed out: DNS may still send visitors to {node.name}"
            raise CommandError(TIMED_OUT, what, hint="cube dns ls")
        if shown is not node.in_dns:
            shown = node.in_dns
            left = format_duration(math.ceil(node.dns_wait) * 1000)
            note(
                f"  removing {node.name} from the DNS records"
                if node.in_dns
                else f"  waiting {left} for the DNS records of {node.name} to expire"
            )
        time.sleep(POLL_S)
    if node.draining and node.in_dns:
        failures = (one.message for one in client.dns_names() if one.status is DnsStatus.FAILED)
        why = clean(next(failures, "no other node can take its place"))
        note(f"warning: DNS records still point to {node.name}: {why}")


for item in (dns_ls, dns_take_over):
    dns.add_command(item)
