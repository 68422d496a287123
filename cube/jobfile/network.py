"""Parse a group's network settings: ports, aliases, networks and ingress sites."""

import re
from functools import partial

import msgspec

from cube.jobfile.group_keys import ANY_PORT, PORT
from cube.jobfile.keys import GROUP, NAME, NAME_ACCEPTED
from cube.model.job import PORTS_MAX, DriverName, GroupSpec, PortSpec, Protocol
from cube.model.network.ingress import has_valid_punycode, site_name, site_port
from cube.model.own_proxies import web_openings
from cube.model.parsing.addresses import PORT_MAX, is_host_ipv4, is_loopback
from cube.model.parsing.tree_reader import Table, join, shown
from cube.model.spelling import Spelling

# Host names, brackets and IPv6 zones are rejected, because the text is passed to the node's packet
# filter and to the engine.
BARE_ADDRESS = re.compile(r"[0-9a-fA-F.:]+")

_PROXY_KEYS = (
    "middlewares",
    "ingress_image_port",
    "ingress_tls",
    "ingress_h2c",
    "ingress_sticky_cookie",
)
_PORT_SYNONYMS = {
    "container": "target", "to": "target", "static": "host", "published": "publish", "host_ip": "address",
}  # fmt: skip


def read_ports(table: Table, driver: DriverName, group: Table) -> dict[str, PortSpec]:
    host_network = _network_mode(group) == "host"
    ports: dict[str, PortSpec] = {}
    for name, tree in table.entries(PORTS_MAX, "ports"):
        if not NAME.fullmatch(name):
            table.error(name, "is not a valid port name", NAME_ACCEPTED)
            continue
        port = table.inner(name, tree)
        address = partial(_address, port, is_on_host=driver is DriverName.PROCESS or host_network)
        spec = PortSpec(**PORT.read_all(port, address=address))
        is_at_public_address = spec.address and not is_loopback(spec.address)
        if port.raw("host") == ANY_PORT or (is_at_public_address and not spec.host):
            spec = msgspec.structs.replace(spec, any_host=True)
        if is_at_public_address and spec.publish:
            hint = "use host instead of publish"
            port.error("address", "conflicts with publish, which opens the port on all hosts", hint)
        elif spec.address and spec.publish and (spec.host or spec.any_host):
            port.error(
                "address", "cannot be used with both publish and host", "remove publish or host"
            )
        implied = driver is DriverName.PROCESS or spec.host or host_network
        if not port.has("target") and not implied and group.ok("driver") and isinstance(tree, dict):
            port.error(
                "target", "is required by the docker driver", "set it to the port in the container"
            )
        if spec.count > 1:
            _check_range(port, spec, driver, host_network=host_network)
        port.close(_PORT_SYNONYMS)
        ports[name] = spec
    return ports


def _check_range(port: Table, spec: PortSpec, driver: DriverName, *, host_network: bool) -> None:
    if driver is DriverName.PROCESS or (host_network and spec.publish):
        hint = "remove it; a program on the host's network can listen on any port"
        port.error("count", "applies only to containers that have their own network", hint)
    elif bool(spec.publish) == bool(spec.host):
        port.error(
            "count",
            "requires either publish or host",
            "set one of them to the first port of the range",
        )
    elif max(spec.target, spec.publish, spec.host) + spec.count - 1 > PORT_MAX:
        port.error("count", f"extends the range beyond port {PORT_MAX}")


def _network_mode(group: Table) -> str:
    docker = group.raw("docker")
    mode = docker.get("network_mode") if isinstance(docker, dict) else None
    return mode if isinstance(mode, str) else ""


def _address(port: Table, *, is_on_host: bool) -> str:
    """Read a port's bind address, which must be empty, a loopback address or an IPv4 address."""
    address: str = PORT.read(port, "address")
    is_valid = is_host_ipv4(address) or (BARE_ADDRESS.fullmatch(address) and is_loopback(address))
    if address and not is_valid:
        hint = "accepted: 127.0.0.1, ::1, or an IPv4 address of a node"
        port.error("address", f"{shown(address)} is not accepted", hint)
        return ""
    if address and is_on_host:
        port.error(
            "address",
            "cannot be set for a program on the host's network, which chooses its own address",
        )
        return ""
    return address


def read_names(table: Table, key: str) -> tuple[str, ...]:
    """Read a group's list of names, recording an error for each duplicate."""
    return _check_unique(table, key, GROUP.read(table, key))


def read_ingress(table: Table) -> tuple[str, ...]:
    """Read one ingress site or a list of sites, each written as `host` or `host/path`.

    The host is converted to lower case, and any trailing slash is removed.
    """
    written = GROUP.read(table, "ingress")
    sites = [site_name(text) for text in ((written,) if isinstance(written, str) else written)]
    for site in sites:
        if not has_valid_punycode(site.host):
            problem = f"{shown(site.host)} has an xn-- label that is not valid Punycode"
            table.error("ingress", problem, "copy the name from your DNS records")
    return _check_unique(table, "ingress", tuple(map(str, sites)))


def with_own_sites(table: Table, group: GroupSpec) -> GroupSpec:
    """Return the group with its `ingress` as `own_sites`, if it opens port 80 or 443 itself."""
    ports = web_openings(group)
    if not group.ingress or not ports:
        return group
    why = f"this service opens port {min(ports)} itself, so Cube's proxy is not used"
    for site in map(site_name, group.ingress):
        if site.path:
            table.error("ingress", f"{site} cannot have a path: {why}", f"write {site.host}")
    for key in _PROXY_KEYS:
        if getattr(group, key):
            table.error(key, f"has no effect: {why}", "remove it, or stop publishing that port")
    return msgspec.structs.replace(group, ingress=(), own_sites=group.ingress)


def _check_unique(table: Table, key: str, names: tuple[str, ...]) -> tuple[str, ...]:
    """Return `names`, recording an error for each duplicate. Aliases are case-insensitive."""
    folded = [name.lower() if key == "aliases" else name for name in names]
    for name in sorted({name for name in folded if folded.count(name) > 1}):
        table.error(key, f"lists {name} more than once")
    return names


def _check_shared_network(table: Table, group: GroupSpec) -> None:
    """Reject network settings in a group that shares another group's network."""
    docker = group.docker
    problem = f"cannot be set here, because this group shares the network of {group.partner}"
    for key, value in (
        ("aliases", group.aliases), ("networks", group.networks), ("ingress", group.ingress),
        ("network_aliases", group.network_aliases), ("links", group.links),
        ("ports", group.ports), ("docker.hostname", docker.hostname), ("docker.dns", docker.dns),
        ("docker.dns_opt", docker.dns_opt), ("docker.dns_search", docker.dns_search),
        ("docker.domainname", docker.domainname), ("docker.extra_hosts", docker.extra_hosts),
    ):  # fmt: skip
        if value:
            table.errors.add(join(table.path, key), problem, "move it to that group")


def _check_names(table: Table, group: GroupSpec) -> None:
    if "{{" in group.docker.hostname and not group.templates:
        path = join(table.path, "docker.hostname")
        hint = f"set {table.spelling.setting('templates', 'true')} in the group"
        table.errors.add(path, "contains a placeholder", hint)
    for entry in group.network_aliases if group.networks else ():
        if (network := entry.partition(":")[0]) not in group.networks:
            table.error("network_aliases", f"{shown(network)} is not in the group's networks")
    if group.docker.network_mode and group.links and not group.partner:
        mode_key = table.spelling.key("docker.network_mode")
        table.error("links", f"conflicts with {mode_key}", "remove one of them")


def check_network_conflicts(table: Table, group: GroupSpec) -> None:
    """Reject settings that need the cluster network when the group does not use that network."""
    _check_names(table, group)
    mode = group.docker.network_mode
    mode_key = table.spelling.key("docker.network_mode")
    if group.internal and (mode or group.driver is DriverName.PROCESS):
        hint = f"remove {mode_key}, and use the docker driver"
        table.error("internal", "applies only to containers on the task network", hint)
    if group.partner:
        _check_shared_network(table, group)
    elif mode not in ("", "host"):
        problem = f"conflicts with {mode_key}: other nodes cannot reach a group on {shown(mode)}"
        for key, value in (("aliases", group.aliases), ("networks", group.networks)):
            if value:
                table.error(key, problem, "remove one of them")
        for variable in group.env_services:
            path = join(join(table.at("env"), variable), "service")
            service_problem = (
                f"conflicts with {mode_key}: services cannot be reached from {shown(mode)}"
            )
            table.errors.add(path, service_problem, "remove one of them")
        for name, port in group.ports.items():
            if port.publish and mode != "none" and not mode.startswith("container:"):
                path = f"{table.at('ports')}.{name}.publish"
                table.errors.add(path, problem, "use host instead of publish")
    _check_sites(table, group)


def _site_port_hint(group: GroupSpec, spelling: Spelling) -> str:
    if any(port.protocol is Protocol.TCP for port in group.ports.values()):
        if spelling.is_compose:
            return "list only the site's port in expose, or give it name: http in ports"
        return "rename the site's port to http"
    if spelling.is_compose:
        return 'add expose: ["PORT"], with the port that the service listens on'
    return "add the port that the program listens on to ports"


def _check_sites(table: Table, group: GroupSpec) -> None:
    if group.ingress_image_port:
        if group.driver is DriverName.PROCESS or group.docker.network_mode:
            table.error("ingress_image_port", "applies only to containers on the task network")
    elif group.ingress and table.ok("ports") and not site_port(group):
        hint = _site_port_hint(group, table.spelling)
        table.error("ingress", "requires a tcp port named http, or exactly one tcp port", hint)
    if group.ingress_h2c and group.ingress_tls:
        hint = "remove it; sites use HTTP/2 over TLS if the tasks support it"
        table.error("ingress_h2c", "conflicts with ingress_tls", hint)
    for position, step in enumerate(group.middlewares if table.ok("ingress") else ()):
        for site in sorted(set(step.sites) - set(group.site_names)):
            path = f"{table.at('middlewares')}[{position}].sites"
            table.errors.add(path, f"{shown(site)} is not in the group's ingress")
