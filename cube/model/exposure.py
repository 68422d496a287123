"""Decide what a job exposes to clients outside the cluster.

Nothing is public unless the job file says so, with `publish`, `host` or `ingress`. `openings` is
the only function that reads these keys for that purpose. The firewall, the proxy and the plan all
start from its result.

During a rollout, a client reaches a task only if both the task's own version and the newest version
allow it. Closing a port therefore takes effect at once, and opening one never exposes a task that
was not meant for it. Versions are compared by port numbers, because names can be swapped.
"""

import enum
from collections.abc import Iterable, Iterator

import msgspec

from cube.model.cluster import ClusterState, Job, Node
from cube.model.job import DriverName, GroupSpec, JobSpec, PortSpec, Protocol
from cube.model.middlewares import guards_of
from cube.model.network.ingress import site_name, site_port, sites_of
from cube.model.parsing.addresses import is_loopback
from cube.model.site_guards import removals
from cube.model.spelling import Spelling
from cube.model.task import Task


class Way(enum.Enum):
    """The route that a client takes to a task."""

    PUBLISH = enum.auto()  # a port of every node
    HOST = enum.auto()  # a port of the task's node
    SITE = enum.auto()


class Restriction(enum.StrEnum):
    """A setting that only the firewall of the task network enforces, as messages name it."""

    INTERNAL = "`internal`"
    GUARD = "the site's login or allow list"


class Opening(msgspec.Struct, frozen=True, gc=False):
    """One way from outside the cluster to a group's port.

    `name` is the port's name, or empty for a site that leads to the image's port. `number` is the
    first port on the host, or 0 if it is assigned to each task or the opening is a site.
    """

    way: Way
    name: str
    port: PortSpec
    number: int = 0
    site: str = ""

    def allows(self, other: Opening) -> bool:
        """Return True if this port opens the same number or the same target as `other` does."""
        mine, theirs = self.port, other.port
        if self.site or mine.protocol is not theirs.protocol:
            return False
        if mine.address not in ("", theirs.address):
            return False
        if self.number and self.number == other.number:
            return True
        return mine.target == theirs.target if mine.target else self.name == other.name


def openings(group: GroupSpec | None) -> list[Opening]:
    """Return everything that the group exposes."""
    if group is None:
        return []
    found = []
    for name, port in sorted(group.ports.items()):
        if port.publish and not port.address:
            found.append(Opening(Way.PUBLISH, name, port, port.publish))
        is_wanted = port.host or port.any_host or port.address or is_on_host(group)
        if is_wanted and not (port.address and is_loopback(port.address)):
            found.append(Opening(Way.HOST, name, port, port.host))
    name = site_port(group)
    port = group.ports.get(name, PortSpec())
    return found + [
        Opening(Way.SITE, name, port, site=str(site_name(site))) for site in group.ingress
    ]


def loopback_openings(group: GroupSpec | None) -> list[Opening]:
    """Return the fixed ports that the group opens only to programs on the nodes."""
    return [
        Opening(Way.PUBLISH if port.publish else Way.HOST, name, port, port.publish or port.host)
        for name, port in sorted(group.ports.items() if group else ())
        if (port.publish or port.host) and port.address and is_loopback(port.address)
    ]


def is_on_host(group: GroupSpec) -> bool:
    """Return True if the tasks use the host's network, where Cube cannot close their ports."""
    return group.driver is DriverName.PROCESS or group.docker.network_mode == "host"


def restriction_of(group: GroupSpec) -> Restriction | None:
    if group.internal:
        return Restriction.INTERNAL
    is_guarded = guards_of(group.middlewares) and not is_on_host(group)  # see `bypasses`
    return Restriction.GUARD if is_guarded else None


def unenforced(restriction: Restriction | None, node: Node) -> Restriction | None:
    """Return the restriction if a task without an address in the task network would evade it.

    Such a task's site has an open port on the node's address.
    """
    is_private = restriction is Restriction.GUARD and is_loopback(node.facts.advertise)
    return None if is_private else restriction


def newest_group(job: Job, name: str) -> GroupSpec:
    """Return the group's spec from the newest job version that has the group."""
    for entry in reversed(job.versions):
        if name in entry.spec.groups:
            return entry.spec.groups[name]
    return GroupSpec()


def public_host_ports(own: list[Opening], newest: list[Opening]) -> dict[str, int]:
    """Map the names of a task's public host ports to their lengths, which are 1 except for ranges.

    `own` holds the openings of the task's version.
    """
    return {
        mine.name: min(mine.port.count, count)
        for mine in own
        if mine.way is Way.HOST
        and (count := max([one.port.count for one in newest if one.allows(mine)], default=0))
    }


def public_ports_of(state: ClusterState, task: Task) -> dict[str, int]:
    """Map the names of the task's public host ports to their lengths.

    A port is public only if both the task's version and the job's newest version open it.
    """
    job = state.jobs.get(task.job_id)
    if job is None or not task.ports:
        return {}
    newest = newest_group(state.jobs.get(job.parent, job), task.group)
    return public_host_ports(openings(job.group_of(task)), openings(newest))


def serving_port(own: list[Opening], wanted: Opening) -> Opening | None:
    """Return the public port of a task's version that may receive the clients of `wanted`, if any.

    `wanted` is a published port or a site of the newest version.
    """
    able = [mine for mine in own if mine.allows(wanted) and mine.port.count >= wanted.port.count]
    return min(
        able,
        key=lambda mine: (mine.number != wanted.number, mine.name != wanted.name),
        default=None,
    )


def loopback_ports(group: GroupSpec | None) -> set[str]:
    """Return the ports that a container outside the task network must bind to loopback.

    Cube's firewall does not protect such a container. A site's port is not among them, because the
    proxies have no other way to reach it.
    """
    if group is None or group.driver is not DriverName.DOCKER:
        return set()
    return group.ports.keys() - {opening.name for opening in openings(group)}


def notices(old: JobSpec, new: JobSpec, spelling: Spelling) -> list[str]:
    """Return a `path: message` sentence for everything that `new` exposes and `old` does not."""
    opened = removals(old, new, spelling)
    for name, group in sorted(new.groups.items()):
        former = old.groups.get(name)
        before, after = openings(former), openings(group)
        if is_on_host(group) and not (former and is_on_host(former)):
            opened.append(
                f"{spelling.group(name)}: exposes every port that the tasks listen on, because they "
                "use the host's network"
            )
        for opening in after:
            if not any(_covers(known, opening) for known in before):
                # A site may come from a compose file's labels, so no key is right for every file.
                path = spelling.group(name, "" if opening.site else f"ports.{opening.name}")
                opened.append(f"{path}: {_describe(opening, group)}")
    return opened


def new_routes(old: JobSpec | None, new: JobSpec, routes: Iterable[str]) -> Iterator[str]:
    """Yield a sentence for each site from a proxy's labels that `new` is the first to serve.

    The proxy that read the labels may have had a login, or a firewall in front of it.
    """
    added = sites_of(new).keys() - (sites_of(old) if old else ())
    for route in routes:
        if site_name(route) in added:
            yield f"a proxy's labels make https://{route} public, without a login"


def bypasses(spec: JobSpec, spelling: Spelling) -> Iterator[str]:
    """Yield a `path: message` warning for each port that bypasses a login or an allow list."""
    for name, group in sorted(spec.groups.items()):
        sites = [site for site in group.ingress if guards_of(group.middlewares, site)]
        if not sites:
            continue
        effect = f"which bypasses the protection of https://{sites[0]}"
        if is_on_host(group):
            yield f"{spelling.group(name)}: the tasks listen on the host's network, {effect}"
            continue
        own = group.ports.get(site_port(group))
        direct = {
            opening.name: opening for opening in openings(group) if opening.way is not Way.SITE
        }
        for opening in direct.values():
            is_same = own is None or own.target in opening.port.numbers(opening.port.target)
            if is_same and opening.port.protocol is Protocol.TCP:
                yield (
                    f"{spelling.group(name, f'ports.{opening.name}')}: the port is also public, "
                    f"{effect}; stop publishing it, or limit it to 127.0.0.1"
                )


def _covers(known: Opening, new: Opening) -> bool:
    """Return True if `new` gives no client anything that it did not get through `known`."""
    old, port = known.port, new.port
    is_same_way = known.way is new.way or (known.way, new.way) == (Way.PUBLISH, Way.HOST)
    return (
        is_same_way
        and (known.site, known.number) == (new.site, new.number)
        and (old.protocol, old.target) == (port.protocol, port.target)
        and (bool(port.target or new.number or new.site) or known.name == new.name)
        and (bool(new.site) or (old.address in ("", port.address) and old.count >= port.count))
    )


def _describe(opening: Opening, group: GroupSpec) -> str:
    port = opening.port

    def numbers(first: int) -> str:
        span = f"ports {first}-{first + port.count - 1}" if port.count > 1 else f"port {first}"
        return f"{span}/udp" if port.protocol is Protocol.UDP else span

    what = numbers(port.target) if port.target else "the service"
    if opening.site:
        guards = guards_of(group.middlewares, opening.site)
        login = ", with a login" if any(guard.login for guard in guards) else ""
        allow = ", for allowed addresses" if any(guard.allow for guard in guards) else ""
        return f"makes {what} public at https://{opening.site}{login}{allow}"
    where = "every node" if opening.way is Way.PUBLISH else port.address or "each task's node"
    at = numbers(opening.number) if opening.number else "a free port"
    return f"makes {what} public at {at} on {where}"
