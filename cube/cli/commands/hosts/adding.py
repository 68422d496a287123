"""Create or extend a cluster, for `cube host add`.

Nothing is remembered between runs. Each run looks at the hosts, and does only what is missing.
"""

import contextlib
import ipaddress
import os
import shlex
from collections.abc import Sequence
from pathlib import Path

from cube.cli.commands.hosts import health, planning, reachability, remote, software
from cube.cli.commands.hosts.reachability import Route
from cube.cli.commands.hosts.survey import Host, survey
from cube.cli.confirm import announce_and_confirm
from cube.cli.context import Settings
from cube.cli.exits import NO_CLUSTER, TIMED_OUT, CommandError, clean
from cube.cli.output import note
from cube.cli.ssh_login import log_in_over_ssh
from cube.cli.waiting.watching import retry_during_outages
from cube.client.client import Client
from cube.client.contexts import NAME, Contexts
from cube.client.credentials import Credentials
from cube.client.errors import ClientError, NoAgent
from cube.client.ssh import Destination, parse_destination
from cube.model.parsing.addresses import split_address
from cube.model.units import plural
from cube.model.views.health import HealthBody
from cube.model.views.nodes import NodeView

PEERS_MAX = 3  # nodes of the cluster that a new host is tested against, and joins through
INSTALL_RETRIES = 4  # `cube agent install` stops waiting after a minute
JOIN_TOKEN_LIFETIME = "15m"
MEMBER_TIMEOUT_S = 30.0


def add(
    settings: Settings,
    destinations: Sequence[Destination],
    program: Path | None,
    network: ipaddress.IPv4Network | None,
    *,
    yes: bool,
) -> None:
    """Check the hosts, ask once, make them nodes, and log in. Raise CommandError on failure."""
    context_name, cluster_id, nodes = _current_cluster(settings)
    planning.check_release(nodes)
    # One host at a time, because ssh may ask about a host key or for a password.
    hosts = remote.for_each(destinations, check, at_once=1)
    first = hosts[0].member
    known = known_destinations(settings) if cluster_id else []
    cluster_id = cluster_id or (first.cluster_id if first else "")
    remote.raise_all(list(planning.problems(hosts, cluster_id)))
    remote.raise_all(list(planning.former_nodes(hosts, nodes)))
    software.check_program(program, [host for host in hosts if planning.needs_program(host)])
    addresses = choose_addresses(hosts, network, nodes, known)
    if lines := planning.changes(hosts, addresses):
        if not cluster_id:
            action = f"create a cluster of {plural(len(hosts), 'host')}"
        else:
            name = context_name or (first.cluster_name if first else cluster_id)
            action = f"set up {plural(len(lines), 'host')} in cluster {name}"
        announce_and_confirm(action, lines, yes=yes)
    install_software(hosts, program)
    for host in hosts:
        if host.member and not host.runs_agent:
            note(f"{host}: starting the agent")
            install_agent(host, "start the agent", [])
    members = [host.destination for host in hosts if host.member]
    joiners = [host for host in hosts if not host.member]
    if not cluster_id:
        founder = joiners.pop(0)
        members.append(founder.destination)
        note(f"{founder}: creating the cluster")
        install_agent(founder, "create the cluster", addresses_of(founder, addresses))
    if not nodes:
        context_name = log_in_over_ssh(members, context_name, yes=yes).name
    with (
        _client_of(context_name) if not nodes else contextlib.nullcontext(settings.client) as client
    ):
        retry_during_outages(settings, client)  # a small host is busy after each join
        for host in joiners:
            join(client, host, addresses)
        context = log_in_over_ssh(destinations, context_name, yes=yes)
        wait_until_ready(client, hosts, settings.timeout_s)
        _report(client, context.name)


def known_destinations(settings: Settings) -> list[Destination]:
    """Return the hosts that the current cluster is reached through over SSH."""
    urls = (address for address in settings.target.addresses if address.startswith("ssh://"))
    return list(map(parse_destination, urls))


def _current_cluster(settings: Settings) -> tuple[str | None, str, list[NodeView]]:
    """Return the context's name, the id and the nodes of the cluster that commands talk to now.

    The id is empty if there is no such cluster, or if --context names a context that is yet to be made.
    """
    name = settings.context or os.environ.get("CUBE_CONTEXT")
    if name and NAME.fullmatch(name) and Contexts(os.environ).get(name) is None:
        return name, "", []
    target = settings.target
    if not target.origin and not settings.credentials.has_any:
        return None, "", []
    try:
        cluster_id, nodes = settings.client.status().cluster_id, settings.client.nodes()
        settings.client.join_tokens()  # fails now if the token does not allow adding nodes
    except NoAgent as error:
        raise CommandError(
            NO_CLUSTER,
            f"the existing cluster ({target.origin or 'on this machine'}) is not responding",
            "\n".join(f"{address}: {cause}" for address, cause in error.causes),
            "the same command with --context NEW_NAME    to create another cluster",
        ) from None
    return target.context.name if target.context else None, cluster_id, nodes


def check(destination: Destination) -> Host:
    note(f"{destination}: checking")
    return survey(destination)


def choose_addresses(
    hosts: Sequence[Host],
    network: ipaddress.IPv4Network | None,
    nodes: Sequence[NodeView],
    known: Sequence[Destination],
) -> dict[Destination, str]:
    """Return, for each new host, an address at which all the others reach it.

    `nodes` and `known` are the cluster's nodes and its SSH hosts, if it exists. Raise CommandError
    if firewall rules are missing.
    """
    new = [host for host in hosts if host.member is None]
    if not new:
        return {}
    options = remote.for_each(new, lambda host: planning.candidates(host, network), at_once=1)
    sources = [host.destination for host in hosts]
    sources += _responding([one for one in known if one not in sources][:PEERS_MAX])
    agents = {split_address(node.http_address) for node in nodes if node.status == "ready"}
    agents |= {
        (host.member.address, port)
        for host in hosts
        if host.member and host.runs_agent
        for protocol, port in planning.cluster_ports(host)
        if protocol == "tcp"
    }
    outbound = [Route(one.destination, None, ip, "tcp", port) for one in new for ip, port in agents]
    sites = [route for host in new for route in planning.site_routes(host)]

    def routes_to(host: Host, address: str) -> list[Route]:
        return planning.routes_to(host, address, sources)

    note("testing the network")
    best = {host.destination: found[0] for host, found in zip(new, options, strict=True)}
    inbound = [route for host in new for route in routes_to(host, best[host.destination])]
    blocked = set(reachability.blocked([*inbound, *outbound, *sites]))
    # Hosts that cannot use each other's public addresses may share a private network.
    others = [
        (host, address)
        for host, found in zip(new, options, strict=True)
        if blocked.intersection(routes_to(host, found[0]))
        for address in reversed(found[1:])
    ]
    also_blocked = set(reachability.blocked([one for pair in others for one in routes_to(*pair)]))
    best |= {
        host.destination: address
        for host, address in others
        if also_blocked.isdisjoint(routes_to(host, address))
    }
    needed = [route for host in new for route in routes_to(host, best[host.destination])]
    for warning in planning.site_warnings(new, [route for route in sites if route in blocked]):
        note(f"warning: {warning}")
    missing = [route for route in (*needed, *outbound) if route in blocked]
    if problem := planning.firewall_problem(hosts, missing):
        raise problem
    return best


def _responding(destinations: Sequence[Destination]) -> list[Destination]:
    found = []
    for destination in destinations:
        with contextlib.suppress(CommandError):
            remote.run(destination, "connect", "true", timeout_s=MEMBER_TIMEOUT_S)
            found.append(destination)
    return found


def install_software(hosts: Sequence[Host], path: Path | None) -> None:
    # Build first, so that a failed build leaves every host untouched.
    architectures = sorted({host.architecture for host in hosts if planning.needs_program(host)})
    programs = {one: software.program_for(one, path) for one in architectures}

    def install(host: Host) -> None:
        software.install_packages(host)
        if planning.needs_program(host) and host.sha256 != programs[host.architecture].sha256:
            software.upload(host, programs[host.architecture], host.program)

    remote.for_each(hosts, install)


def addresses_of(host: Host, addresses: dict[Destination, str]) -> list[str]:
    """Return the options that give a new node its addresses."""
    advertise = addresses[host.destination]
    is_different = host.dialled not in ("", advertise) and not host.setting("bind", "public")
    return ["--advertise", advertise, *(["--public", host.dialled] if is_different else [])]


def install_agent(host: Host, action: str, options: Sequence[str], token: str = "") -> None:
    """Run `cube agent install` on the host until the agent is ready."""
    script = remote.EXCLUSIVELY
    if token:  # the shell's `read` and `export` start no process that could show it
        script += "read -r CUBE_JOIN_TOKEN; export CUBE_JOIN_TOKEN\n"
    install = shlex.join([host.program, "agent", "install", *options])
    # An agent left by an earlier attempt would keep using that attempt's token and executable.
    stop = "systemctl stop cube\n" if host.runs_agent else ""
    data = f"{token}\n".encode()
    result = remote.attempt(host.destination, script + stop + install, data)
    for _ in range(INSTALL_RETRIES):
        if result.code == TIMED_OUT:
            result = remote.attempt(host.destination, script + install, data)
    if result.code:
        raise remote.failure(host.destination, action, result)


def join(client: Client, host: Host, addresses: dict[Destination, str]) -> None:
    """Make the host a node, with a join token that is valid only once."""
    note(f"{host}: joining the cluster")
    peers = [node.http_address for node in client.nodes() if node.status == "ready"][:PEERS_MAX]
    options = [word for peer in peers for word in ("--join", peer)]
    made = client.create_join_token(JOIN_TOKEN_LIFETIME, 1, f"for {host}", rotate=False)
    try:
        install_agent(host, "join the cluster", options + addresses_of(host, addresses), made.token)
    except CommandError:
        with contextlib.suppress(ClientError):
            client.remove_join_token(made.id)
        raise


def _client_of(context_name: str | None) -> Client:
    """Return a client for a context that was just made, whatever the environment selects."""
    contexts = Contexts(os.environ)
    context = contexts.get(context_name or "")
    assert context is not None
    token = contexts.token(context.name)
    ca_file = contexts.ca_file(context.name)
    return Client(context.addresses, Credentials(token=token, ca_file=ca_file))


def wait_until_ready(client: Client, hosts: Sequence[Host], timeout_s: float | None) -> None:
    """Wait until the hosts can run containers."""
    members = remote.for_each(hosts, lambda host: host.member or survey(host.destination).member)
    node_ids = [member.node_id for member in members if member]
    health.wait(client, HealthBody(node_ids=tuple(node_ids)), timeout_s)
    nodes = {node.id: node for node in client.nodes()}
    for host, node_id in zip(hosts, node_ids, strict=True):
        note(f"{host}: node {clean(nodes[node_id].name)} is ready")


def _report(client: Client, context: str) -> None:
    nodes = [node for node in client.nodes() if node.status != "left"]
    for finding in client.attention().items:
        note(f"{'note' if finding.expected else 'warning'}: {clean(finding.summary)}")
    note(f"logged in to {context}, which has {plural(len(nodes), 'node')}")
    note("next: cube plan lose" if client.jobs() else "next: cube run --build compose.yaml")
