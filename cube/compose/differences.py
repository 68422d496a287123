"""Report the differences from Docker Compose that show only in the whole project.

Each check applies only if the project uses the feature in a way that behaves differently.
"""

import re
from collections import Counter
from collections.abc import Iterator
from itertools import accumulate

from cube.compose.mounts import is_system_path
from cube.compose.notes import Weight
from cube.compose.section import Reading
from cube.model.job import PARTNER_MODE, GroupSpec, JobSpec, JobType, MountSpec, MountType
from cube.model.parsing.tree_reader import join, shown
from cube.model.security.privileges import capability

_DOCKER_SOCKETS = ("/var/run/docker.sock", "/run/docker.sock")
_NAME_A_NODE = "use deploy.placement.constraints to select the node that should hold the files"
_NODE_PATHS = f"each node has its own {{}}; {_NAME_A_NODE}"
_SEPARATE_VOLUMES = (
    "containers on different nodes use separate copies of {}; if they must share the data, "
    "use a network volume, or pin them to one node with deploy.placement.constraints"
)
_FIXED_ADDRESSES = (
    "the project uses the addresses {}, but static addresses are not assigned; use service names "
    "instead"
)
_METADATA = re.compile(r"169\.254\.169\.254|169\.254\.170\.2\b|metadata\.google\.internal")
_SECOND_INTERFACE = re.compile(r"\beth[1-9]\b")
_ADDRESS = re.compile(r"(?<![0-9.])[0-9]{1,3}(?:\.[0-9]{1,3}){3}(?:/[0-9]{1,2})?(?![0-9])")


def note_differences(reading: Reading, spec: JobSpec, networks: object) -> None:
    """Add notes on the converted job. `networks` is the file's top-level section of that name."""
    texts = {name: _settings(group) + _files(reading, group) for name, group in spec.groups.items()}
    _note_restarts(reading, spec)
    _note_node_paths(reading, spec)
    _note_overlapping_directories(reading, spec)
    _note_separate_volumes(reading, spec)
    _note_fixed_addresses(reading, texts)
    _note_subnets(reading, texts, networks)
    for name, group in spec.groups.items():
        _note_network_use(reading, spec, name, _settings(group))
        _note_shared_resolver(reading, spec, name, group)


def _settings(group: GroupSpec) -> str:
    """Return the settings of a group in which it may name a host or an interface."""
    words = (
        *group.command,
        *group.entrypoint,
        *(value for value in group.env.values() if isinstance(value, str)),
        *(word for check in group.checks for word in check.command),
        *group.docker.dns,
        *group.docker.extra_hosts,
        *group.docker.labels.values(),
    )
    return "\n".join(words)


def _files(reading: Reading, group: GroupSpec) -> str:
    """Return the text of the secrets and configs that the project stores for a group."""
    sources = {(mount.type.value, mount.source) for mount in group.mounts}
    return "".join(
        f"\n{value.data.decode(errors='replace')}"
        for ref, value in reading.to_store.items()
        if (ref.kind.value, ref.name) in sources
    )


def _mounts(reading: Reading, spec: JobSpec) -> Iterator[tuple[str, GroupSpec, MountSpec]]:
    """Yield each mount of each service, with its place in the compose file and its group."""
    for name in reading.groups.values():
        for index, mount in enumerate(spec.groups[name].mounts):
            yield reading.origin(f"groups.{name}.mounts[{index}]"), spec.groups[name], mount


def _is_placed(group: GroupSpec) -> bool:
    """Return True if the user has chosen the group's nodes."""
    return any(one.attribute not in ("node.os", "node.arch") for one in group.placement.constraints)


def _note_restarts(reading: Reading, spec: JobSpec) -> None:
    """Report the services that run more or less often than under Docker Compose."""
    # If other services ask for restarts, the file's author left them out on purpose.
    is_deliberate = not reading.without_restart.issuperset(reading.groups.values())
    for service, name in reading.groups.items():
        path = reading.services[service][0]
        group = spec.groups[name]
        if name in reading.modes or group.cron or spec.type is not JobType.SERVICE:
            continue
        if name in reading.one_shots:
            sentence = (
                "the service runs once per version, not on every cube run; use cube restart to "
                "run it again"
            )
            reading.note(path, sentence, Weight.NOTE)
        elif name in reading.without_restart and group.restart.policy == "always":
            sentence = "deploy is set but restart is not, so containers restart after any exit, as in Swarm"
            reading.note(path, sentence, Weight.NOTE)
        elif name in reading.without_restart and is_deliberate:
            sentence = (
                'failed containers are restarted by default; set restart: "no" to prevent that'
            )
            reading.note(path, sentence, Weight.NOTE)


def _note_node_paths(reading: Reading, spec: JobSpec) -> None:
    for at, group, mount in _mounts(reading, spec):
        if mount.type is not MountType.BIND or spec.is_everywhere(group):
            continue
        if mount.source in _DOCKER_SOCKETS:
            reading.note(
                at,
                "the Docker socket shows only the containers on the same node; select that node "
                "with deploy.placement.constraints, or set deploy.mode: global",
                Weight.NOTE if _is_placed(group) else Weight.WARNING,
            )
        elif (mount.create or not is_system_path(mount.source)) and not _is_placed(group):
            path = shown(mount.source, 120)
            stays = ", so containers stay on the node where they first run" if mount.create else ""
            sentence = f"each node has its own {path}{stays}; {_NAME_A_NODE}"
            reading.note(at, sentence, topic=_NODE_PATHS, subject=path)


def _note_overlapping_directories(reading: Reading, spec: JobSpec) -> None:
    """Warn about services that need the same directory of a node, but may run on different nodes."""
    users: dict[str, list[tuple[GroupSpec, MountSpec]]] = {}
    for _, group, mount in _mounts(reading, spec):
        if mount.type is MountType.BIND and mount.source != "/":
            users.setdefault(mount.source, []).append((group, mount))
    topic = (
        "services that mount {} or a path inside it share files only if they run on the same "
        "node; pin them all to one node with deploy.placement.constraints"
    )
    for source, ((group, mount), *_) in users.items():
        for directory in accumulate(source.split("/"), "{}/{}".format):  # it and its parents
            if any(
                other_group is not group
                and (mount.create or other.create)
                and not (directory == source and mount.shared and other.shared)
                and not all(spec.is_everywhere(g) or _is_placed(g) for g in (group, other_group))
                for other_group, other in users.get(directory, ())
            ):
                path = shown(directory, 120)
                reading.note(
                    "services", topic.format(path), topic=f"services: {topic}", subject=path
                )


def _note_separate_volumes(reading: Reading, spec: JobSpec) -> None:
    """Warn about the volumes that a global service would share under Docker Compose."""
    mounts = [
        (at, group, mount)
        for at, group, mount in _mounts(reading, spec)
        if mount.type is MountType.VOLUME
    ]
    users = Counter(source for _, source in {(id(g), mount.source) for _, g, mount in mounts})
    for at, group, mount in mounts:
        is_split = spec.is_everywhere(group) and users[mount.source] > 1
        is_pinned = any(
            one.attribute in ("node.name", "node.id") and one.operator == "=="
            for one in group.placement.constraints
        )
        if not is_split or is_pinned or group.disposable:
            continue
        if any(file.copy_to == mount.target.rstrip("/") for file in group.mounts):
            sentence = (
                "containers on different nodes do not see each other's changes to these files"
            )
            reading.note(at, sentence, Weight.NOTE)
        else:
            sentence = _SEPARATE_VOLUMES.format(f"the volume {mount.source}")
            reading.note(at, sentence, Weight.DANGER, _SEPARATE_VOLUMES, mount.source)


def _note_fixed_addresses(reading: Reading, texts: dict[str, str]) -> None:
    """Warn about each fixed address that a service names."""
    for service in reading.groups:
        path, tree = reading.services[service]
        networks = tree.get("networks") if isinstance(tree, dict) else None
        for network, options in networks.items() if isinstance(networks, dict) else ():
            for key in ("ipv4_address", "ipv6_address"):
                address = options.get(key) if isinstance(options, dict) else None
                if not isinstance(address, str) or not address:
                    continue
                pattern = re.compile(rf"(?<![0-9.]){re.escape(address)}(?![0-9a-f])")
                if user := next((name for name in texts if pattern.search(texts[name])), ""):
                    reading.note(
                        join(join(join(path, "networks"), network), key),
                        f"{user} refers to {address}, but static addresses are not assigned; use "
                        f"the name {service} instead",
                        Weight.DANGER,
                        _FIXED_ADDRESSES,
                        f"{address} ({service})",
                    )


def _note_subnets(reading: Reading, texts: dict[str, str], networks: object) -> None:
    """Warn about each subnet that a service names, such as in a list of trusted proxies."""
    named = {word: name for name, text in texts.items() for word in _ADDRESS.findall(text)}
    for network, tree in networks.items() if isinstance(networks, dict) else ():
        ipam = tree.get("ipam") if isinstance(tree, dict) else None
        pools = ipam.get("config") if isinstance(ipam, dict) else None
        for pool in pools if isinstance(pools, list) else ():
            for key in ("subnet", "gateway") if isinstance(pool, dict) else ():
                if isinstance(word := pool.get(key), str) and word in named:
                    reading.note(
                        join(join("networks", network), "ipam"),
                        f"{named[word]} refers to {word}, but containers get addresses from a "
                        "different range; use the network_range shown by cube cluster settings",
                        Weight.DANGER,
                    )


def _note_network_use(reading: Reading, spec: JobSpec, name: str, text: str) -> None:
    """Warn about addresses, names and interfaces that the group uses, but does not have in Cube."""
    group = spec.groups[name]
    at = reading.origin(f"groups.{name}")
    if group.docker.network_mode == "host":
        return
    if _METADATA.search(text) and not group.docker.metadata:
        reading.note(
            at,
            "the cloud's metadata address is blocked; to use it, add x-cube: {docker: {metadata: "
            'true}}, and set allow = ["metadata"] on the nodes',
        )
    if len(group.networks) > 1 and (interface := _SECOND_INTERFACE.search(text)):
        reading.note(
            at, f"the container has no {interface[0]}; use eth0, which reaches all of its networks"
        )


def _note_shared_resolver(reading: Reading, spec: JobSpec, name: str, group: GroupSpec) -> None:
    """Warn if the group shares the network of a service that may be a VPN client."""
    mode, _, other = group.docker.network_mode.partition(":")
    partner = spec.groups.get(other) if mode == PARTNER_MODE else None
    if partner is None or any(mount.target == "/etc/resolv.conf" for mount in group.mounts):
        return
    if partner.docker.privileged or {"NET_ADMIN", "ALL"} & {
        *map(capability, partner.docker.cap_add)
    }:
        reading.note(
            reading.origin(f"groups.{name}.docker.network_mode"),
            f"/etc/resolv.conf is not shared with {other}, so name lookups may bypass a VPN; "
            "mount a resolv.conf that lists the VPN's name server",
        )
