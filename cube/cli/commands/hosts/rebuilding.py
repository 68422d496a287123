"""Rebuild a lost cluster on new hosts, for `cube host rebuild`.

The result is a *copy* of the original, with a context of its own, until the user lets it take over.
"""

import contextlib
import ipaddress
import os
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from cube.cli.commands.cluster.restore_repository import Original, choose_state
from cube.cli.commands.hosts import adding, planning, remote, repository, restoring, software
from cube.cli.commands.hosts.repository import Login, Record
from cube.cli.commands.hosts.survey import Host
from cube.cli.confirm import agrees, can_ask
from cube.cli.context import Settings
from cube.cli.exits import CONFLICT, FAILED, USAGE, CommandError, clean
from cube.cli.new_context import check_context_name, store, writing
from cube.cli.output import note, note_each
from cube.cli.ssh_login import log_in_over_ssh
from cube.cli.target import is_ssh
from cube.cli.waiting.watching import retry_during_outages
from cube.client.contexts import NAME, Contexts
from cube.client.errors import ClientError
from cube.client.ssh import Destination, parse_destination
from cube.model.network.drills import CLOSED
from cube.model.parsing.addresses import with_host
from cube.model.units import format_time, plural
from cube.model.views.cluster import SettingsView
from cube.volumes.core.cluster_backups import states_matching

COPY_SUFFIX = "-copy"
_AGAIN = "the same command"


class Request(NamedTuple):
    """The arguments of `cube host rebuild`."""

    destinations: Sequence[Destination]
    login: Login
    snapshot: str
    program: Path | None
    network: ipaddress.IPv4Network | None
    is_drill: bool
    yes: bool


def rebuild(settings: Settings, request: Request) -> None:
    """Restore the cluster, and let it take over if the user agrees. May raise CommandError."""
    if not (request.yes or request.is_drill or can_ask()):
        raise CommandError(
            USAGE,
            "confirmation is required to take over the backups and DNS, but there is no terminal",
            hint=f"{_AGAIN} with --yes    if the original cluster is lost\n"
            f"{_AGAIN} with --drill    to test the rebuild without reaching anybody",
        )
    contexts = Contexts(os.environ)
    chosen = settings.context or os.environ.get("CUBE_CONTEXT")
    check_context_name(chosen)
    hosts = remote.for_each(request.destinations, adding.check, at_once=1)
    first, record, addresses = _start_first_node(settings, hosts, request)
    name, copy_name = context_names(contexts, record.original, chosen, request.destinations)
    _log_in(contexts, [first.destination], copy_name)
    with contextlib.closing(_settings_for(contexts, copy_name, settings)) as copy:
        try:
            _join_others(copy, hosts, addresses)
            _log_in(contexts, request.destinations, copy_name)
            times: restoring.DataTimes = {}
            problems = restoring.restore_projects(copy, request.login, times)
            is_open = copy.client.settings().network_outbound
            if is_open or request.is_drill:
                problems += restoring.wait_for_services(copy)
            losses = restoring.describe_losses(
                copy.client.volumes(), times, record.original.saved_at_ms
            )
            if _may_take_over(copy, request, first, record, problems):
                problems += [] if is_open else restoring.open_network(copy)
                problems += restoring.take_over(copy, record.original)
                _note_pipelines(copy)
                _rename_context(contexts, copy_name, name)
                if not problems:
                    repository.remove_record(first)
                note("never start the old hosts again, because they would form a second cluster")
                note("tokens that were removed after the backup are valid again; see cube token ls")
                note(f"logged in to {name}, which has {plural(len(hosts), 'node')}")
            else:
                note_each(describe_copy(copy.client.settings()))
        finally:
            if contexts.get(copy_name) and (chosen or contexts.current()) != copy_name:
                note(f"to reach the copy, add --context {copy_name} to any command suggested here")
    note_each(losses)
    if problems:
        why = "\n".join(": ".join(filter(None, (error.what, error.why))) for error in problems)
        hints = dict.fromkeys(
            [
                *(line for error in problems for line in error.hint.splitlines()),
                f"{_AGAIN}    tries again",
            ]
        )
        raise CommandError(FAILED, "the rebuild is incomplete", why, "\n".join(filter(None, hints)))


def describe_copy(settings: SettingsView) -> list[str]:
    """Return lines that say what a copy can affect, after a run in which it did not take over."""
    if settings.volume_backups:
        return ["these hosts have already taken over, so this is not a drill; keep them"]
    reach = (
        "warning: the copy's jobs are running with their secrets, and can reach your customers and "
        "other systems; to stop that, turn off its hosts"
    )
    return [
        reach if settings.network_outbound else str(CLOSED),
        "Cube itself leaves the backups and DNS alone, and sends no notifications",
        "delete the copy's hosts when you are done, because they hold your data and secrets",
    ]


def _note_pipelines(copy: Settings) -> None:
    if any(token.app for token in copy.client.tokens()):
        addresses = ",".join(
            with_host(node.http_address, node.public) for node in copy.client.nodes()
        )
        note(clean(f"in your pipelines, set CUBE_ADDR={addresses}, and open that port to them"))


def _start_first_node(
    settings: Settings, hosts: Sequence[Host], request: Request
) -> tuple[Host, Record, dict[Destination, str]]:
    """Check everything, install the software, and start a node with the saved state.

    Return that node's host, its record, and the addresses of the nodes that are yet to join.
    """
    records = ((host, repository.read_record(host)) for host in hosts if host.member)
    first, record = next(((host, found) for host, found in records if found), (hosts[0], None))
    if record is None:
        remote.raise_all(list(occupied(hosts, ())))
    remote.raise_all(list(planning.problems(hosts, record.original.cluster_id if record else "")))
    software.check_program(request.program, hosts)
    contents = _read_repository(first, request)
    saved = choose_state(
        states_matching(contents.states, request.snapshot), request.snapshot, f"{_AGAIN} with"
    )
    if record is None:
        note(f"found the cluster's state as of {format_time(saved.at_ms)}")
    elif saved.cluster_id == record.original.cluster_id and record.snapshot.startswith(
        request.snapshot
    ):
        note(
            f"continuing with the cluster's state as of {format_time(record.original.saved_at_ms)}"
        )
    else:
        what = f"{first} holds a cluster that was restored from another backup"
        raise CommandError(CONFLICT, what, hint=f"{planning.WIPE}    on each host, to start again")
    is_drill = record is None and starts_closed(settings, request, saved.cluster_id)
    addresses = adding.choose_addresses(hosts, request.network, [], [])
    adding.install_software([host for host in hosts if not host.member], request.program)
    advertise = first.member.address if first.member else addresses.pop(first.destination)
    record = record or repository.restore_state(
        first, advertise, request.login, saved.id, contents.digest, is_drill=is_drill
    )
    if not (first.member and first.service == "active"):
        note(f"{first}: starting the agent")
        options = adding.addresses_of(first, {first.destination: advertise})
        adding.install_agent(first, "start the agent", options)
    return first, record, addresses


def starts_closed(settings: Settings, request: Request, cluster_id: str) -> bool:
    """Return True if the copy's tasks must not reach the outside unless it takes over."""
    if request.is_drill:
        return True
    name = _responding_original(settings, cluster_id, ())
    if name:
        note(
            f"the original cluster still responds (context {name}), so the copy's tasks cannot "
            "reach the outside unless it takes over"
        )
    else:
        note("the jobs will start with their secrets; to rehearse, interrupt this and add --drill")
    return bool(name)


def _read_repository(host: Host, request: Request) -> repository.Contents:
    program = software.program_for(host.architecture, request.program)
    return repository.read_contents(host, program, request.login)


def occupied(hosts: Sequence[Host], node_ids: Collection[str]) -> Iterator[CommandError]:
    """Yield an error for each host that holds a node other than those of the copy."""
    for host in hosts:
        if host.member and host.member.node_id not in node_ids:
            yield CommandError(
                CONFLICT,
                f"{host} is already a node of cluster {host.member.cluster_name}",
                "a rebuild needs empty hosts, and this one may have newer data than the backups",
                f"{_AGAIN} with new hosts\n"
                "cube cluster recover --help    if a cluster has lost most hosts, but not all",
            )


def _join_others(copy: Settings, hosts: Sequence[Host], addresses: dict[Destination, str]) -> None:
    client = copy.client
    retry_during_outages(copy, client)
    remote.raise_all(list(occupied(hosts, {node.id for node in client.nodes()})))
    for host in hosts:
        if host.destination in addresses:
            adding.join(client, host, addresses)
    adding.wait_until_ready(client, hosts, copy.timeout_s)


def _may_take_over(
    copy: Settings, request: Request, first: Host, record: Record, problems: Sequence[CommandError]
) -> bool:
    """Ask whether the copy may replace the original. Raise CommandError if --yes is not enough."""
    if request.is_drill:
        return False
    doubts = []
    if not copy.client.settings().volume_backups:  # otherwise, an earlier run has taken over
        note("checking that the original cluster is gone")
        own = {node.id for node in copy.client.nodes()}
        if name := _responding_original(copy, record.original.cluster_id, own):
            doubts.append(f"the original cluster still responds (context {name})")
        if _read_repository(first, request).digest != record.digest:
            doubts.append(
                "the repository has changed since this rebuild began, so the original cluster may "
                "be running, and the copy may lack its newest data"
            )
    if request.yes and doubts:
        raise CommandError(
            CONFLICT,
            "restored the cluster, but did not take over the backups and DNS",
            "\n".join(doubts),
            "turn off the original's hosts, and rebuild on empty hosts\n"
            f"{_AGAIN} without --yes    to take over anyway",
        )
    lines = [
        "answer yes only if the original cluster is permanently gone",
        *(f"warning: {text}" for text in (*(error.what for error in problems), *doubts)),
    ]
    parts = "backups, notifications and DNS" if record.original.dns_provider else "backups"
    if address := record.original.ingress_address:
        parts += f", and the address {address}"
    return request.yes or agrees(clean(f"Take over the {parts}?"), list(map(clean, lines)))


def _responding_original(settings: Settings, cluster_id: str, own: Collection[str]) -> str:
    """Return the name of a context at which a node of the original cluster responds, or "".

    `own` has the ids of the copy's nodes.
    """
    contexts = Contexts(os.environ)
    for name in _names_of(contexts, cluster_id):
        with (
            contextlib.suppress(ClientError),
            contextlib.closing(_settings_for(contexts, name, settings)) as other,
            other.another_client() as client,
        ):
            if client.status().node.id not in own:
                return name
    return ""


def _names_of(contexts: Contexts, cluster_id: str) -> list[str]:
    """Return the cluster's contexts, starting with the current one. Those of copies are omitted."""
    current = contexts.current()
    return [
        context.name
        for context in map(contexts.get, sorted(contexts.names(), key=lambda name: name != current))
        if context and context.cluster_id == cluster_id and not context.name.endswith(COPY_SUFFIX)
    ]


def context_names(
    contexts: Contexts, original: Original, chosen: str | None, hosts: Sequence[Destination]
) -> tuple[str, str]:
    """Return the context's name after the take-over, and before it.

    Another cluster's context is never used, and the original's is not used before the take-over.
    """

    def is_available(name: str) -> bool:
        known = contexts.get(name)
        return known.cluster_id == original.cluster_id if known else bool(NAME.fullmatch(name))

    if chosen and is_available(chosen):
        known = contexts.get(chosen)
        if known is None or _among(known.addresses, hosts) == known.addresses:
            return chosen, chosen
    wanted = (chosen or "", *_names_of(contexts, original.cluster_id), original.cluster_name)
    usable = (name for name in wanted if is_available(name) and is_available(name + COPY_SUFFIX))
    name = next(usable, original.cluster_id)
    return name, name + COPY_SUFFIX


def _among(addresses: Sequence[str], hosts: Sequence[Destination]) -> tuple[str, ...]:
    names = set(map(str, hosts))
    return tuple(url for url in addresses if is_ssh(url) and str(parse_destination(url)) in names)


def _log_in(contexts: Contexts, hosts: Sequence[Destination], name: str) -> None:
    """Save a context that leads only to these hosts, and keep the current context selected."""
    current = contexts.current()
    context = log_in_over_ssh(hosts, name, yes=False)
    # The context may still list the hosts of an earlier drill.
    store(contexts, replace(context, addresses=_among(context.addresses, hosts)))
    with writing(contexts):
        contexts.use(current or name)


def _settings_for(contexts: Contexts, name: str, given: Settings) -> Settings:
    """Return settings that select the context, whatever the environment says."""
    settings = Settings()
    settings.take(context=name, token=contexts.token(name), cacert=contexts.ca_file(name))
    settings.take(timeout=given.timeout, no_color=given.no_color)
    return settings


def _rename_context(contexts: Contexts, old: str, new: str) -> None:
    with writing(contexts):
        context = contexts.get(old)
        if context and old != new:
            ca_pem = Path(contexts.ca_file(old) or "").read_text()
            contexts.save(replace(context, name=new), ca_pem, contexts.token(old) or "")
            contexts.remove(old)
        contexts.use(new)
