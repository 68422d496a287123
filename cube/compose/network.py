"""Read the ports, networks and aliases of a compose service.

A published port is open on every node, unless it is restricted to one host (`mode: host` or an
address other than loopback). Each compose network becomes a name in the job file's `networks`, and
the default network becomes the job's own network.
"""

import re

import msgspec

from cube.compose.notes import Weight
from cube.compose.section import (
    ITEMS_MAX,
    ComposeSection,
    GroupDraft,
    Reading,
    as_text,
    job_name,
)
from cube.jobfile.group_keys import ANY_PORT
from cube.jobfile.keys import ALIAS, ALIAS_ACCEPTED
from cube.jobfile.network import BARE_ADDRESS
from cube.model.job import PARTNER_MODE, PORT_RANGE_MAX, PORTS_MAX
from cube.model.network.addressing import ALIASES_MAX
from cube.model.parsing.addresses import is_host_ipv4, is_loopback
from cube.model.parsing.tree_reader import join, kind, shown
from cube.model.security.privileges import NET_RAW, capability
from cube.model.units import whole_number

_SHORT = re.compile(
    r"(?:(?P<head>.*):)?(?P<target>[0-9]+(?:-[0-9]+)?)(?:/(?P<protocol>[A-Za-z0-9]+))?"
)
_ACCEPTED = 'use a form such as "8080", "80:8080" or "5000-5002:5000-5002/udp"'
_ANY_ADDRESS = ("", "0.0.0.0", "[::]", "::")
_EXTERNAL_NETWORKS = (
    "only Cube services can join the network {}; run the other containers with Cube too, or join "
    "the Docker network with network_mode"
)
_BRIDGE = "com.docker.network.bridge."
_FALSE = ("0", "f", "false")  # as Go's ParseBool reads it
_BLOCK = "set internal: true to cut the services off"
# Options of Docker's bridge driver, with the values that limit access, and what to do instead.
_RESTRICTIONS = {
    "enable_icc": (_FALSE, "put services that must not reach each other on separate networks"),
    "enable_ip_masquerade": (_FALSE, _BLOCK),
    "gateway_mode_ipv4": (("routed",), "give each entry of ports an address"),
    "inhibit_ipv4": (("1", "t", "true"), _BLOCK),
}
_BUILTIN_NETWORKS = ("none", "host", "bridge")  # built into every Docker engine


class ComposeNetwork(msgspec.Struct, frozen=True):
    """A network declared in the compose file.

    `word` is its name in GroupSpec.networks. If `word` is empty, `mode` is used as
    DockerOptions.network_mode instead. `address` is the default for the ports that are published.
    """

    word: str
    mode: str = ""
    is_internal: bool = False
    address: str = ""


class Name(msgspec.Struct, frozen=True):
    """An alias for a group. `path` is the location where the compose file declares it."""

    group: str
    text: str
    path: str
    network: str = ""  # set if the alias is declared for one network


class _Port(msgspec.Struct, frozen=True):
    """A port mapping.

    `address` is the only address to bind to, or empty. `host` is the host port, or 0 if none was
    specified. A `count` above 1 makes it a range. If `choices` is above 1, any of that many host
    ports will do. `is_public` is False for a port that Docker would not publish.
    """

    path: str
    target: int
    host: int
    protocol: str
    name: str = ""
    address: str = ""
    is_everywhere: bool = True
    count: int = 1
    choices: int = 1
    is_public: bool = True

    def tree(self, network_mode: object) -> dict[str, object]:
        """Return the port in job file format. With host networking, the host and target ports are equal."""
        tree: dict[str, object] = {"target": self.target, "protocol": self.protocol}
        if self.count > 1:
            tree["count"] = self.count
        if network_mode == "host":
            return tree | {"host": self.target}
        if self.address:
            tree["address"] = self.address
        if self.host:
            is_on_all_hosts = not self.address or is_loopback(self.address)
            is_published = self.is_everywhere and is_on_all_hosts and not network_mode
            tree["publish" if is_published else "host"] = self.host
        elif self.is_public and not is_loopback(self.address):
            tree["host"] = ANY_PORT
        return tree


def read_ports(
    section: ComposeSection, group: GroupDraft, networks: dict[str, ComposeNetwork]
) -> None:
    ports: list[_Port] = []
    default_ip = _default_address(section, networks)
    for path, item in section.items(_ports_key(section)):
        if isinstance(item, dict):
            ports += _read_long_syntax(section, path, item, default_ip)
        else:
            ports += _read_short_syntax(section, path, as_text(item) or "", default_ip)
    ports = _expand_ranges(section, _choose_hosts(section, ports))
    if group.get("internal") or _ports_key(section) == "expose":
        ports = _unpublished(section, ports)
    taken: dict[str, _Port] = {}
    mode = group.get("docker.network_mode")
    unique_ports = {
        (port.target, port.host or index, port.protocol, port.count, _scope(port)): port
        for index, port in enumerate(ports)
    }
    for port in unique_ports.values():  # 0.0.0.0:80:80 and [::]:80:80 are the same port
        suffix = "" if port.protocol == "tcp" else f"-{port.protocol}"
        name = base = port.name or f"{port.target}{suffix}"
        number = 2
        while name in taken:
            name = f"{base}-{number}"
            number = number + 1
        taken[name] = port
        section.reading.put(("groups", group.name, "ports", name), port.tree(mode), port.path)
        for key in ("host", "publish", "address", "count"):
            section.reading.origins[f"groups.{group.name}.ports.{name}.{key}"] = port.path


def _default_address(section: ComposeSection, networks: dict[str, ComposeNetwork]) -> str:
    """Return the address that any of the service's networks gives to ports without one, or ""."""
    if section.raw("network_mode") or not section.raw("ports"):
        return ""
    names = section.raw("networks")
    joined = [*map(str, names)] if names and isinstance(names, dict | list) else ["default"]
    addresses = {networks[name].address for name in joined if name in networks} - set(_ANY_ADDRESS)
    if len(addresses) > 1:
        hint = "give them the same value"
        section.error("networks", "these networks differ in host_binding_ipv4", hint)
    return min(addresses, default="")


def _scope(port: _Port) -> str:
    """Return the port's address if it must not be merged with a binding at another address."""
    return "" if is_loopback(port.address) else port.address


def _expand_ranges(section: ComposeSection, ports: list[_Port]) -> list[_Port]:
    """Give each port of a range its own name, unless the service would then have too many."""
    if sum(port.count for port in ports) <= PORTS_MAX:
        return [
            msgspec.structs.replace(
                port, target=port.target + n, host=port.host and port.host + n, count=1
            )
            for port in ports
            for n in range(port.count)
        ]
    for port in ports:
        if port.count > 1 and not port.host and _ports_key(section) == "ports":
            span = f"{port.target}-{port.target + port.count - 1}"
            message = (
                "these ports are reachable only from other services; to publish them, use "
                f"{span}:{span}"
            )
            section.reading.note(port.path, message)
    return [port for port in ports if port.count == 1 or port.host]


def _choose_hosts(section: ComposeSection, ports: list[_Port]) -> list[_Port]:
    """Where a range of host ports is given for one target, take the first that is not yet used."""
    if all(port.choices == 1 for port in ports):
        return ports
    used = [(p.protocol, range(p.host, p.host + p.count)) for p in ports if p.choices == 1]
    groups = section.reading.job.get("groups")
    for group in groups.values() if isinstance(groups, dict) else ():
        for tree in group.get("ports", {}).values():
            first = tree.get("publish") or tree.get("host") or 0
            used.append((tree.get("protocol"), range(first, first + tree.get("count", 1))))
    chosen = []
    for port in ports:
        host = port.host
        if port.choices > 1:
            spans = [span for protocol, span in used if protocol == port.protocol]
            for span in sorted(spans, key=lambda span: span.start):
                host = span.stop if host in span else host
            host = min(host, port.host + port.choices - 1)
            used.append((port.protocol, range(host, host + 1)))
            section.reading.note(
                port.path,
                f"Cube uses only port {host} from this range, for all replicas",
                Weight.NOTE,
            )
        chosen.append(msgspec.structs.replace(port, host=host))
    return chosen


def _unpublished(section: ComposeSection, ports: list[_Port]) -> list[_Port]:
    """Return the ports without their host side, as for `expose` and on internal networks."""
    if section.raw("ports"):
        section.reading.note(
            section.at("ports"),
            "not published, as in Docker, because all of the service's networks are internal; add "
            "a non-internal network to publish them",
        )
    return [
        msgspec.structs.replace(port, host=0, address="", count=1, is_public=False)
        for port in ports
    ]


def _ports_key(section: ComposeSection) -> str:
    """Return the key that lists the service's ports.

    This is normally `ports`. If a service has `x-cube.ingress` but no `ports`, the key is `expose`,
    because ingress needs a port to route to but the port does not have to be published.
    """
    x_cube = section.raw("x-cube")
    has_site = isinstance(x_cube, dict) and bool(x_cube.get("ingress"))
    return "expose" if has_site and not section.raw("ports") else "ports"


def _read_short_syntax(
    section: ComposeSection, path: str, text: str, default_ip: str
) -> list[_Port]:
    """Parse `[[IP:]HOST:]TARGET[/PROTOCOL]`.

    HOST and TARGET are single ports, or ranges of the same length.
    """
    match = _SHORT.fullmatch(text) if len(text) < 256 else None
    if match is None:
        section.reading.errors.add(path, f"{shown(text)} is not a valid port mapping", _ACCEPTED)
        return []
    head = match["head"] or ""
    host_ip, _, published = head.rpartition(":")
    address = _address(section, path, host_ip or default_ip)
    ports = _ports(section, path, match["target"], published, match["protocol"] or "tcp", "")
    return [msgspec.structs.replace(port, address=address) for port in ports]


def _address(section: ComposeSection, path: str, host_ip: str) -> str:
    """Return the address to bind to, or "" for all addresses."""
    bare = host_ip.removeprefix("[").removesuffix("]")
    if host_ip in _ANY_ADDRESS:
        return ""
    if bare != "localhost" and is_loopback(bare):
        return bare
    if is_host_ipv4(bare):
        section.reading.note(
            path,
            f"the service starts only on a node that has the address {bare}; with several nodes, "
            "select that node with deploy.placement.constraints",
        )
        return bare
    if ":" not in bare or not BARE_ADDRESS.fullmatch(bare):
        section.reading.errors.add(path, f"{shown(host_ip)} is not a valid IP address", _ACCEPTED)
        return ""
    section.reading.errors.add(
        path,
        f"{shown(host_ip)} is not supported: ports cannot be bound to a specific IPv6 address",
        "use the host's IPv4 address, or omit the address to listen on all interfaces",
    )
    return ""


def _read_long_syntax(
    section: ComposeSection, path: str, item: object, default_ip: str
) -> list[_Port]:
    inner = ComposeSection(section.reading, path, "ports", item)
    target = inner.text("target")
    if target is None:
        inner.error("target", "is required")
        return []
    mode = inner.text("mode")
    if mode not in (None, "host", "ingress"):
        inner.error("mode", f"{shown(mode)} is not accepted", "accepted: host, ingress")
    name = (inner.text("name") or "").lower()
    published = inner.text("published") or ""
    address = _address(section, inner.at("host_ip"), inner.text("host_ip") or default_ip)
    ports = _ports(section, path, target, published, inner.text("protocol") or "tcp", name)
    return [
        msgspec.structs.replace(port, address=address, is_everywhere=mode != "host")
        for port in ports
    ]


def _ports(
    section: ComposeSection, path: str, target: str, published: str, protocol: str, name: str
) -> list[_Port]:
    targets = _range(target)
    hosts = _range(published) if published else range(0)
    if not targets or hosts is None:
        wrong = published if targets else target
        section.reading.errors.add(
            path,
            f"{shown(wrong)} is not a port or a range of at most {PORT_RANGE_MAX} ports",
            "use a port such as 8000, or a range such as 8000-8004",
        )
        return []
    if hosts and len(targets) == 1:
        return [_Port(path, targets[0], hosts[0], protocol.lower(), name, choices=len(hosts))]
    if hosts and len(hosts) != len(targets):
        section.reading.errors.add(
            path, f"the port ranges {shown(published)} and {shown(target)} differ in length"
        )
        return []
    host = hosts[0] if hosts else 0
    return [_Port(path, targets[0], host, protocol.lower(), name, count=len(targets))]


def _range(text: str) -> range | None:
    first, dash, last = text.partition("-")
    low, high = whole_number(first, 5), whole_number(last if dash else first, 5)
    if low is None or high is None:
        return None
    return range(low, high + 1) if low <= high < low + PORT_RANGE_MAX else None


def read_top_networks(root: ComposeSection, project: str) -> dict[str, ComposeNetwork]:
    """Return the top-level networks by their names in the compose file."""
    networks = {"default": ComposeNetwork(project)}
    for path, name, tree in root.named("networks"):
        inner = ComposeSection(root.reading, path, "network", tree)
        given, is_external = inner.name()
        if not is_external:
            options = _bridge_options(inner)
            networks[name] = ComposeNetwork(
                given or (project if name == "default" else f"{project}_{name}"),
                is_internal=bool(inner.flag("internal")),
                address=options.get("host_binding_ipv4", ""),
            )
            continue
        word = given or name
        if word in _BUILTIN_NETWORKS:
            networks[name] = ComposeNetwork(project if word == "bridge" else "", word)
            continue
        networks[name] = ComposeNetwork(_translate_default_network(word))
        root.reading.note(
            path,
            _EXTERNAL_NETWORKS.format(shown(word)),
            topic=_EXTERNAL_NETWORKS,
            subject=shown(word),
        )
    return networks


def _bridge_options(network: ComposeSection) -> dict[str, str]:
    """Return the options of Docker's bridge driver by their short names, and report the others."""
    if str(network.raw("enable_ipv4")).lower() == "false":
        sentence = "containers have only IPv4 addresses; configure the services to listen on IPv4"
        network.reading.note(network.at("enable_ipv4"), sentence)
    options = {
        key.removeprefix(_BRIDGE): value or ""
        for key, value in (network.pairs("driver_opts") or {}).items()
        if key.startswith(_BRIDGE)
    }
    for name, (values, advice) in _RESTRICTIONS.items():
        if options.get(name, "").lower() in values:
            network.error(
                "driver_opts", f"{_BRIDGE}{name} is not supported", f"remove it; {advice}"
            )
    if options.get("name"):
        sentence = (
            f"{_BRIDGE}name is ignored; check any firewall rules that refer to this interface"
        )
        network.reading.note(network.at("driver_opts"), sentence)
    return options


def _translate_default_network(word: str) -> str:
    """Translate Compose's default network name, PROJECT_default, to the job's name."""
    project = word.removesuffix("_default")
    if project in (word, ""):
        return word
    return job_name(project) or word


def read_networks(
    section: ComposeSection,
    group: GroupDraft,
    networks: dict[str, ComposeNetwork],
    groups: dict[str, str],
    containers: dict[str, str],
) -> None:
    """Set the group's networks or its docker.network_mode.

    Neither is set if the group uses only the job's network. `groups` maps service names to group
    names, and `containers` maps container names to service names.
    """
    mode = section.text("network_mode")
    if mode and mode.startswith("container:") and mode.removeprefix("container:") in containers:
        mode = f"service:{containers[mode.removeprefix('container:')]}"
    if mode:
        if mode.startswith("service:"):
            _share_service_network(section, group, mode.removeprefix("service:"), groups)
        elif mode.startswith("container:"):
            section.error(
                "network_mode",
                "refers to a container that is not part of this project",
                "add that service to this file, and use service:NAME",
            )
        elif mode not in ("bridge", "default"):
            group.put("docker.network_mode", mode, section.at("network_mode"))
            if mode not in _BUILTIN_NETWORKS:
                message = (
                    "services cannot resolve each other by name on a Docker Engine network; use "
                    "the networks key if they need name resolution"
                )
                section.reading.note(section.at("network_mode"), message)
    names: list[str] = []
    value = section.raw("networks")
    if isinstance(value, dict):
        for path, name, tree in section.named("networks"):
            ComposeSection(section.reading, path, "service networks", tree)
            names.append(name)
    else:
        names = section.words("networks") or []
    if mode and names:
        section.error("networks", "conflicts with network_mode", "remove one of them")
        return
    for name in names:
        if name not in networks:
            section.error("networks", f"network {shown(name)} is not defined at the top level")
    if mode:
        return
    joined = [networks[name] for name in names or ["default"] if name in networks]
    if joined and all(entry.is_internal for entry in joined):
        group.put("internal", True, section.at("networks"))
    builtin_modes = [entry.mode for entry in joined if not entry.word]
    if builtin_modes and len(joined) > 1:
        section.error(
            "networks",
            f"{builtin_modes[0]} conflicts with other networks",
            "remove the other networks",
        )
    elif builtin_modes:
        group.put("docker.network_mode", builtin_modes[0], section.at("networks"))
    elif [entry.word for entry in joined] != [str(section.reading.job.get("name"))]:
        network_names = list(dict.fromkeys(entry.word for entry in joined))
        group.put("networks", network_names, section.at("networks"))


def note_missing_net_raw(section: ComposeSection, group: GroupDraft) -> None:
    """Warn if the service is in the host's network and says nothing about NET_RAW."""
    named = {
        capability(word) for key in ("cap_add", "cap_drop") for word in section.words(key) or ()
    }
    is_settled = named & {NET_RAW, "ALL"} or group.get("docker.privileged")
    if group.get("docker.network_mode") == "host" and not is_settled:
        section.reading.note(
            section.at("network_mode" if section.has("network_mode") else "networks"),
            "containers on the host network do not get NET_RAW, which packet capture, ARP scans "
            "and some builds of ping need; add cap_add: [NET_RAW], or cap_drop: [NET_RAW] if it "
            "is not needed",
        )


def _share_service_network(
    section: ComposeSection, group: GroupDraft, other: str, groups: dict[str, str]
) -> None:
    """Make the group share the network namespace of another service."""
    if other in groups:
        mode = f"{PARTNER_MODE}:{groups[other]}"
        group.put("docker.network_mode", mode, section.at("network_mode"))
        return
    hint = section.reading.errors.name_hint(other, groups, "service:")
    section.error("network_mode", f"there is no service {shown(other)}", hint)


def read_names(
    section: ComposeSection,
    group: GroupDraft,
    groups: dict[str, str],
    service: str,
    declared: dict[str, ComposeNetwork],
) -> list[Name]:
    """Set the group's links, and return the service's aliases and any that it gives to others."""
    names = [Name(group.name, service, section.path)]
    if container := section.text("container_name"):
        names.append(Name(group.name, container, section.at("container_name")))
    networks = section.raw("networks")
    for network, tree in networks.items() if isinstance(networks, dict) else ():
        path = join(join(section.at("networks"), network), "aliases")
        aliases = tree.get("aliases") if isinstance(tree, dict) else None
        if not isinstance(aliases, list | None):
            section.reading.errors.add(path, f"must be a list, not {kind(aliases)}")
            continue
        word = declared[network].word if network in declared else ""
        names += [Name(group.name, str(alias), path, word) for alias in (aliases or [])[:ITEMS_MAX]]
    names += _read_links(section, group, groups)
    hostname = section.text("hostname")
    # The resolver knows the other host names as names of single tasks.
    if hostname and "." not in hostname and ALIAS.fullmatch(hostname):
        names.append(Name(group.name, hostname, section.at("hostname")))
    return names


def _read_links(section: ComposeSection, group: GroupDraft, groups: dict[str, str]) -> list[Name]:
    """Set the group's links. Return those that cannot be links, as aliases of their targets."""
    at = section.at("links")
    external = group.get("links")
    entries = list(external) if isinstance(external, list) else []
    rest = []
    for other, alias in dict.fromkeys(links(section)):
        if other not in groups or alias in ("", other):
            continue
        is_in_network = not group.get("docker.network_mode")
        if is_in_network and ALIAS.fullmatch(alias) and len(entries) < ALIASES_MAX:
            entries.append(f"{groups[other]}:{alias}")
            group.put("links", entries, at)
            continue
        rest.append(Name(groups[other], alias, at))
        if ALIAS.fullmatch(alias):
            section.reading.note(
                at, f"{alias} becomes an alias, which other services can also resolve", Weight.NOTE
            )
    return rest


def links(section: ComposeSection) -> list[tuple[str, str]]:
    """Return a (service, alias) pair for each link. The alias is empty if none is given."""
    parts = [word.partition(":") for word in section.words("links") or []]
    return [(service, alias) for service, _, alias in parts]


def _put_network_aliases(reading: Reading, names: list[Name]) -> list[Name]:
    """Set the aliases that must be limited to one network, and return the rest."""
    claims: dict[str, set[tuple[str, str]]] = {}
    for entry in names:
        claims.setdefault(entry.text.lower(), set()).add((entry.group, entry.network))
    rest = []
    for entry in names:
        group = GroupDraft(reading, entry.group)
        rivals = claims[entry.text.lower()]
        given, known = group.get("networks"), group.get("network_aliases")
        joined = given if isinstance(given, list) else [reading.job.get("name")]
        earlier = known if isinstance(known, list) else []
        scoped = f"{entry.network}:{entry.text}"
        is_contested = len({network for _, network in rivals} - {""}) < len(rivals)
        is_everywhere = rivals == {(entry.group, str(network)) for network in joined}
        is_valid = entry.network in joined and ALIAS.fullmatch(entry.text)
        if is_contested or is_everywhere or not is_valid:
            rest.append(entry)
        elif scoped in earlier:
            continue
        elif len(earlier) < ALIASES_MAX:
            group.put("network_aliases", [*earlier, scoped], entry.path)
        else:
            reading.note(
                entry.path, f"{entry.text} applies to all of the service's networks", Weight.NOTE
            )
            rest.append(entry)
    return rest


def put_names(reading: Reading, names: list[Name], groups: dict[str, str]) -> None:
    """Set each group's aliases.

    If several groups claim the same alias, it resolves to the first of those groups. Service names
    take precedence over all aliases.
    """
    owners = {name: name for name in groups.values()}
    for service, name in groups.items():
        owners.setdefault(service.lower(), name)
    names = _put_network_aliases(reading, names)
    aliases: dict[str, dict[str, str]] = {}
    for entry in names:
        group_aliases = aliases.setdefault(entry.group, {})
        folded = entry.text.lower()
        if folded == entry.group or folded in group_aliases:
            continue
        if not ALIAS.fullmatch(entry.text):
            message = (
                f"{shown(entry.text)} is not a valid host name, so other services cannot resolve "
                f"it; {ALIAS_ACCEPTED}"
            )
            reading.note(entry.path, message)
        elif (owner := owners.setdefault(folded, entry.group)) != entry.group:
            reading.note(
                entry.path,
                f"{entry.text} already resolves to {owner} and cannot be shared; choose another name",
            )
        else:
            group_aliases[folded] = entry.text
    for name, found in aliases.items():
        group = GroupDraft(reading, name)
        is_isolated = group.get("docker.network_mode") not in (None, "", "host")
        if found and not is_isolated and group.get("aliases") is None:
            first = next(
                entry for entry in names if entry.group == name and entry.text.lower() in found
            )
            group.put("aliases", list(found.values()), first.path)
