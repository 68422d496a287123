"""Decide whether hosts can be added, which addresses they use, and what to tell the user."""

import ipaddress
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence

from cube.cli.commands.hosts.reachability import Route
from cube.cli.commands.hosts.software import missing_packages
from cube.cli.commands.hosts.survey import Host
from cube.cli.exits import CONFLICT, FAILED, USAGE, CommandError
from cube.client.ssh import Destination
from cube.model.diagnostics.path_faults import firewalld_command
from cube.model.levels import MOVE_DATA_HINT, NO_UPGRADE, OLDEST_LEVEL
from cube.model.units import listed
from cube.model.views.nodes import NodeView

NAMED_MAX = 5
SITE_PORTS = (80, 443)
WIPE = "cube agent uninstall --stop-tasks; rm -r /var/lib/cube"
Ports = Sequence[tuple[str, int]]


def cluster_ports(host: Host) -> Ports:
    """Return the protocol and number of each port at which other nodes reach the host."""
    gossip = host.setting("bind", "gossip", 7702)
    return [
        ("tcp", host.setting("bind", "http", 7700)),
        ("tcp", host.setting("bind", "raft", 7701)),
        ("tcp", gossip),
        ("udp", gossip),
        ("udp", host.setting("network", "port", 7703)),
    ]


def problems(hosts: Sequence[Host], cluster_id: str) -> Iterator[CommandError]:
    """Yield the reasons not to add the hosts to the cluster. Its id is empty if it is to be created."""
    seen: dict[object, Host] = {}
    for host in hosts:
        if (other := seen.setdefault((host.machine_id, host.boot), host)) is not host:
            yield CommandError(
                USAGE, f"{other} and {host} are the same host", hint="specify each host only once"
            )
        elif host.member is None:
            yield from _problems_of_new_host(host, is_founder=not cluster_id and host is hosts[0])
        elif host.member.cluster_id != cluster_id:
            yield CommandError(
                CONFLICT,
                f"{host} belongs to another cluster",
                f"it holds data from cluster {host.member.cluster_name} ({host.member.cluster_id})",
                f"cube login {host.destination.url}    to work with that cluster\n"
                f"{WIPE}    on the host, if that cluster is no longer needed",
            )
        elif (other := seen.setdefault(host.member.node_id, host)) is not host:
            hint = f"{WIPE}    on the clone"
            yield CommandError(
                CONFLICT, f"{other} and {host} are clones of the same node", hint=hint
            )
        try:
            missing_packages(host)
        except CommandError as error:
            yield error


def check_release(nodes: Sequence[NodeView]) -> None:
    """Raise CommandError if a node runs a release that cannot be in a cluster with this one."""
    for node in nodes:
        if node.level < OLDEST_LEVEL:
            what = f"{node.name} runs Cube {node.version}"
            raise CommandError(FAILED, what, NO_UPGRADE, MOVE_DATA_HINT)


def former_nodes(hosts: Sequence[Host], nodes: Sequence[NodeView]) -> Iterator[CommandError]:
    """Yield an error for each host that was removed or reinstalled. `nodes` is empty if unknown."""
    node_ids = {node.id for node in nodes}
    for host in hosts:
        if nodes and host.member and not host.runs_agent and host.member.node_id not in node_ids:
            yield CommandError(
                CONFLICT,
                f"{host} holds data from a node that is not in this cluster",
                "a node that was removed cannot rejoin, but its host can join as a new node",
                f"{WIPE}    on the host, then run this command again",
            )
        for node in nodes if host.member is None else ():
            if node.status != "ready" and node.hosts & {host.dialled, *host.own[:1]}:
                yield CommandError(
                    CONFLICT,
                    f"{host} has the address of node {node.name}, but not its data",
                    "a reinstalled host joins as a new node after the old node is removed",
                    f"cube node rm {node.name}    lists the affected volumes and asks for confirmation",
                )


def _problems_of_new_host(host: Host, *, is_founder: bool) -> Iterator[CommandError]:
    busy = [port for port in cluster_ports(host) if port in host.busy_ports]
    if busy and not host.runs_agent:
        hint = "ss -lntup    on that host to find the program, then stop it"
        yield CommandError(
            CONFLICT, f"another program is using {describe(busy)} on {host}", hint=hint
        )
    if "docker-snap" in host.has:
        yield CommandError(
            CONFLICT,
            f"{host} has Docker's snap",
            "it can mount files only from home directories, so sites and failover would not work",
            "snap remove docker    on that host, which also removes its containers and volumes; "
            "then repeat this command, which installs Docker's package",
        )
    if is_founder and (peers := host.setting("cluster", "join")):
        yield CommandError(
            CONFLICT,
            f"{host} is configured to join the cluster at {peers[0]}",
            hint="list one of that cluster's hosts first, or remove `join` from /etc/cube/cube.toml",
        )


def candidates(host: Host, network: ipaddress.IPv4Network | None) -> list[str]:
    """Return the addresses that a new node might advertise, best first. Raise CommandError if none.

    The address that the user named comes first, because hosts that are added later can reach it too.
    """
    if network is not None:
        known = filter(None, (*host.own, host.dialled))
        found = [ip for ip in known if ipaddress.IPv4Address(ip) in network][:1]
    else:
        found = [host.setting("bind", "advertise"), host.dialled, *host.own[:1]]
    if not any(found):
        what = f"{host} has no address in {network}" if network else f"{host} has no IPv4 address"
        why = f"its addresses are {listed(host.own, NAMED_MAX)}" if host.own else ""
        hint = (
            "choose another --network"
            if network
            else "cube agent install --advertise ADDRESS    on that host"
        )
        raise CommandError(USAGE, what, why, hint)
    return list(dict.fromkeys(filter(None, found)))


def routes_to(host: Host, address: str, sources: Iterable[Destination]) -> list[Route]:
    """Return the routes by which the other hosts must reach a new host."""
    # An agent that is still trying to join holds the ports, and answers only over TCP.
    listener = None if host.runs_agent else host.destination
    return [
        Route(source, listener, address, protocol, port)
        for source in sources
        if source != host.destination
        for protocol, port in cluster_ports(host)
        if listener or (protocol == "tcp" and (protocol, port) in host.busy_ports)
    ]


def site_routes(host: Host) -> list[Route]:
    """Return the routes by which this machine, like a visitor, should reach a new host's sites."""
    if host.firewall:  # it would block the test, although published ports bypass it
        return []
    free = [port for port in SITE_PORTS if host.dialled and ("tcp", port) not in host.busy_ports]
    return [Route(None, host.destination, host.dialled, "tcp", port) for port in free]


def describe(ports: Iterable[tuple[str, int]]) -> str:
    """Return a text such as `TCP 7700, 7701 and UDP 7703`."""
    numbers = defaultdict(list)
    for protocol, port in sorted(set(ports)):
        numbers[protocol.upper()].append(str(port))
    return " and ".join(f"{protocol} {', '.join(found)}" for protocol, found in numbers.items())


def firewall_problem(hosts: Sequence[Host], blocked: Sequence[Route]) -> CommandError | None:
    """Return the error that names the missing firewall rules, or None if none is missing."""
    why = []
    hints = []
    for address in dict.fromkeys(route.address for route in blocked):
        routes = [route for route in blocked if route.address == address]
        ports = sorted({(route.protocol, route.port) for route in routes})
        sources = listed(list(dict.fromkeys(str(route.source) for route in routes)), NAMED_MAX)
        why.append(f"{address} is not reachable on {describe(ports)} from {sources}")
        host = next((one for one in hosts if one.destination == routes[0].listener), None)
        rules = [f"{port}/{protocol}" for protocol, port in ports]
        if host and host.firewall == "ufw":
            hints.append(f"on {host}: {'; '.join(f'ufw allow {rule}' for rule in rules)}")
        elif host and host.firewall == "firewalld":
            options = " ".join(f"--add-port={rule}" for rule in rules)
            hints.append(
                f"on {host}: firewall-cmd {options} && firewall-cmd --runtime-to-permanent"
            )
    for host in hosts:
        if host.firewall == "firewalld" and "trusted-zone" not in host.has and not host.member:
            why.append(f"firewalld on {host} would block the network between tasks")
            hints.append(f"on {host}: {firewalld_command('cube')}")
    if blocked:
        hints += [
            f"in your provider's firewall, open {describe(cluster_ports(hosts[0]))} between all hosts",
            "if the hosts cannot accept connections, connect them with a VPN and pass its range "
            "as --network",
        ]
    what = "firewall rules are missing; no host was changed"
    return CommandError(FAILED, what, "\n".join(why), "\n".join(hints)) if why else None


def site_warnings(hosts: Sequence[Host], blocked: Sequence[Route]) -> Iterator[str]:
    """Yield a warning for each new host at which visitors could not reach a site."""
    for host in hosts:
        if busy := [("tcp", port) for port in SITE_PORTS if ("tcp", port) in host.busy_ports]:
            yield f"another program is using {describe(busy)} on {host}; stop it before you serve sites"
        if closed := [("tcp", one.port) for one in blocked if one.listener == host.destination]:
            yield (
                f"{host.dialled} is not reachable on {describe(closed)} from this machine; to "
                "serve sites, allow this traffic in your provider's firewall"
            )


def changes(hosts: Sequence[Host], addresses: Mapping[Destination, str]) -> list[str]:
    """Return a line for each host that needs a change. `addresses` are those of the new nodes."""
    lines = []
    for host in hosts:
        new = missing_packages(host) + (["Cube"] if needs_program(host) else [])
        steps = [f"install {', '.join(new)}"] if new else []
        if host.sha256 and needs_program(host):
            steps.append(f"replace {host.program}")
        if "dockerd" in host.has and "running-docker" not in host.has:
            steps.append("start Docker")
        if host.member is None:
            steps.append(f"run a node at {addresses[host.destination]}")
        elif not host.runs_agent:
            steps.append("start its agent")
        if steps:
            lines.append(f"  {host} ({host.system}, {host.architecture}): {'; '.join(steps)}")
    return lines


def needs_program(host: Host) -> bool:
    """Return True if `host add` installs Cube's executable. A node keeps its release."""
    return host.member is None or not host.sha256
