"""The `cube service` commands, which show the DNS names and addresses of groups."""

import difflib
import re
from collections.abc import Sequence
from typing import NamedTuple

import click

from cube.cli.context import Settings, command, group
from cube.cli.exits import NOT_FOUND, CommandError, clean
from cube.cli.output import listing, note, out, raw, table
from cube.client.client import Client
from cube.model.units import plural, whole_number
from cube.model.views.services import ServiceView

SUGGESTIONS_MAX = 3
_URL = re.compile(r"(?:[a-z][a-z0-9+.-]*://)?(?:[^@/]*@)?([^:/]+)(?::([0-9]{1,5}))?(?:/.*)?", re.I)


@group("service")
def service() -> None:
    """Show the names, addresses and published ports of services."""


@command("ls")
@click.argument("job", required=False, metavar="[JOB]")
def service_ls(settings: Settings, job: str | None) -> None:
    """List services. Each group of a job is one service.

    Tasks in the same job can use a service's short name, such as db for db.shop. ADDRESS stays the
    same as long as the job exists.
    """
    client = settings.client
    if job:
        client.job(job)  # Report an error for an unknown job instead of printing an empty list.
    name = job or ""
    services = listing(settings, client, "/v1/services", lambda: client.services(name), job=name)
    if services is None:
        return
    wide = settings.output == "wide"
    header = ["SERVICE", "ADDRESS", "HEALTHY", "PUBLISHED", *(["NETWORKS", "ENDPOINTS"] * wide)]
    rows = [_row(ports, wide=wide) for ports in by_group(services)]
    if rows:
        table(header, rows)
        _print_sites(services)
    else:
        note("no services. next: cube run FILE")


def _print_sites(services: Sequence[ServiceView]) -> None:
    sites = [
        [clean(cell) for cell in (site.name, f"{entry.group}.{entry.job}", site.certificate)]
        for entry in services
        for site in entry.sites
    ]
    if sites:
        out("")
        table(["SITE", "SERVICE", "CERTIFICATE"], sites)


def by_group(services: Sequence[ServiceView]) -> list[list[ServiceView]]:
    """Group the per-port service entries by job and task group.

    Each task group forms one service.
    """
    found: dict[tuple[str, str], list[ServiceView]] = {}
    for entry in services:
        found.setdefault((entry.job, entry.group), []).append(entry)
    return list(found.values())


def _row(ports: Sequence[ServiceView], *, wide: bool) -> list[str]:
    first = ports[0]
    published = [
        f"{entry.published}/udp" if entry.protocol == "udp" else str(entry.published)
        for entry in ports
        if entry.published
    ]
    row = [
        f"{first.group}.{first.job}",
        first.vip or "–",
        f"{first.healthy}/{first.count}",
        " ".join(published) or "–",
    ]
    if wide:
        endpoints = [endpoint.address for entry in ports for endpoint in entry.endpoints]
        row += [" ".join(first.networks), " ".join(endpoints) or "–"]
    return [clean(cell) for cell in row]


class NameQuery(NamedTuple):
    """A parsed service name.

    `word` is `tasks`, a slot number, or empty for the service's own address. If `job` is empty, the
    name is relative to the job of the task that looks it up. `port` is 0 if no port was given.
    """

    word: str
    services: list[ServiceView]
    job: str
    port: int


def read_name(text: str, services: Sequence[ServiceView]) -> NameQuery:
    """Parse a service name and find the services that it refers to.

    Accepted forms are `db`, `db.shop`, `tasks.db.shop.cube`, `shop.db.5432`, `db:5432`, and URLs
    that contain one of these.
    """
    match = _URL.fullmatch(text.strip())
    name, port = (match[1], int(match[2] or 0)) if match else (text, 0)
    name = name.lower().removesuffix(".").removesuffix(".cube")
    for word, rest in (("", name), _split(name)):
        job_part = rest.rpartition(".")
        short_matches = [entry for entry in services if rest in entry.names]
        if short_matches:
            return NameQuery(word, _first_port_per_group(short_matches), "", port)
        matches = [
            entry for entry in services if entry.job == job_part[2] and job_part[0] in entry.names
        ]
        if matches:
            return NameQuery(word, _first_port_per_group(matches), job_part[2], port)
    # Fall back to the order used in task names: JOB.GROUP or JOB.GROUP.PORT.
    job, _, rest = name.partition(".")
    group_name, _, last = rest.partition(".")
    matches = [entry for entry in services if entry.job == job and entry.group == group_name]
    if (number := whole_number(last)) is not None:
        port = number
    elif last:
        matches = []
    return NameQuery("", _first_port_per_group(matches), job, port)


def _split(name: str) -> tuple[str, str]:
    word, _, rest = name.partition(".")
    return (word, rest) if word == "tasks" or whole_number(word) is not None else ("", name)


def _first_port_per_group(services: Sequence[ServiceView]) -> list[ServiceView]:
    return [ports[0] for ports in by_group(services)]


@command("resolve")
@click.argument("name", metavar="NAME")
def service_resolve(settings: Settings, name: str) -> None:
    """Show the addresses that a task gets when it looks up NAME.

    Examples of NAME are db, db.shop, tasks.db and 0.db.shop. For programs outside the cluster, use
    JOB.GROUP.PORT, such as shop.db.5432, to print the address of that port for each healthy task.
    """
    client = settings.client
    services = client.services()
    exact = next((entry for entry in services if entry.name == name and entry.port), None)
    if settings.output == "json":
        raw(client.read_raw(f"/v1/services/{exact.name if exact else name}"))
        return
    if exact is not None:
        for endpoint in exact.endpoints:
            out(endpoint.address)
        _explain(exact, exact.job, services)
        return
    query = read_name(name, services)
    if not query.services:
        raise _unknown_service_error(name, services)
    for found in query.services:
        _resolve(client, found, query)
        _explain(found, query.job, services)


def _resolve(client: Client, found: ServiceView, query: NameQuery) -> None:
    """Print the addresses that the query resolves to, one per line."""
    addresses = [found.vip] if found.vip else []
    if query.word or found.names_tasks:
        tasks = [task for task in client.tasks(found.job, found.group) if task.desired == "run"]
        if query.word in ("", "tasks"):
            tasks = [
                task for task in tasks if task.state == "running" and task.health != "unhealthy"
            ]
        else:
            tasks = [task for task in tasks if task.slot == int(query.word)]
        addresses = [task.ip for task in tasks if task.ip] or ([] if query.word else addresses)
    for address in addresses:
        out(f"{address}:{query.port}" if query.port else address)
    if query.word and not addresses and found.vip:
        note(f"no address: {found.group}.{found.job} has no such task; see cube ps {found.job}")


def _explain(found: ServiceView, job: str, services: Sequence[ServiceView]) -> None:
    """Print the service's health, and explain which tasks can resolve its name.

    `job` is the job named in the query, if any.
    """
    full = f"{found.group}.{found.job}"
    if found.healthy:
        note(f"{full}: {found.healthy} of {plural(found.count, 'task')} healthy")
    else:
        note(f"{full}: no healthy task, so connections are refused; see cube why {found.job}")
    each = _first_port_per_group(services)
    isolated_groups = [
        entry.group for entry in each if entry.job == found.job and not _share_network(entry, found)
    ]
    others = sorted(
        {entry.job for entry in each if entry.job != found.job and _share_network(entry, found)}
    )
    but = f" (not {', '.join(isolated_groups)}: no common network)" if isolated_groups else ""
    too = f", and by tasks of {', '.join(others)} as {full}" if others else ""
    short = found.names[0] if found.names else found.group
    note(f"resolvable by tasks of {found.job} as {short}{but}{too}")
    if job and not others:
        note(f"other jobs cannot resolve the name: they are not in {_networks(found)}")
    if not found.vip:
        note(
            "reachable only on the same Docker Engine, because there is no network between the nodes"
        )


def _share_network(service: ServiceView, other: ServiceView) -> bool:
    return not set(service.networks).isdisjoint(other.networks)


def _networks(found: ServiceView) -> str:
    words = ", ".join(found.networks)
    return f"network {words}" if len(found.networks) == 1 else f"networks {words}"


def _unknown_service_error(name: str, services: Sequence[ServiceView]) -> CommandError:
    """Return a not-found error that suggests similar service names."""
    known = {
        text
        for entry in services
        for text in (*entry.names, f"{entry.group}.{entry.job}", entry.name)
    }
    near = difflib.get_close_matches(name, sorted(known), n=SUGGESTIONS_MAX)
    why = (
        "no job has a group or an alias of that name, so a task's lookup is forwarded to the "
        "host's DNS servers"
    )
    if "." not in name:
        why = "no job has a group or an alias of that name"
    hints = [f"cube service resolve {entry}" for entry in near] or ["cube service ls"]
    return CommandError(NOT_FOUND, f"there is no service {clean(name)}", why, "\n".join(hints))


for item in (service_ls, service_resolve):
    service.add_command(item)
