"""Take a cluster's hosts one at a time, for `cube host upgrade` and `cube host reboot`."""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from cube.cli.commands.hosts import health, remote
from cube.cli.commands.hosts.adding import known_destinations
from cube.cli.commands.hosts.survey import Host, survey
from cube.cli.context import Settings
from cube.cli.exits import CONFLICT, NO_CLUSTER, NOT_FOUND, USAGE, CommandError, clean
from cube.cli.output import note
from cube.client.ssh import Destination, parse_destination
from cube.model.parsing.addresses import split_address
from cube.model.units import listed
from cube.model.views.health import HealthBody
from cube.model.views.nodes import NodeView

NAMED_MAX = 5


class Step(NamedTuple):
    node: NodeView
    host: Host


def find_steps(settings: Settings, names: Sequence[str]) -> list[Step]:
    """Return the named nodes or hosts, or else all nodes, in the order in which to take them.

    Raise CommandError if one cannot be reached over SSH, or if the cluster cannot spare it.
    """
    members = _members(settings)
    if not settings.client.raft().quorum:
        raise CommandError(NO_CLUSTER, "the cluster has no quorum", hint="cube status")
    by_name = {node.name: node for node in members}
    by_id = {node.id: node for node in members}
    hosts: dict[str, Host] = {}

    def identify(destination: Destination) -> None:
        host = survey(destination)
        node = by_id.get(host.member.node_id) if host.member else None
        if node is None:
            what = f"{destination} is not a node in this cluster"
            raise CommandError(NOT_FOUND, what, hint="cube node ls\ncube context ls")
        if (other := hosts.setdefault(node.id, host)).boot != host.boot:
            what = f"{other} and {host} both claim to be {node.name}"
            raise CommandError(CONFLICT, what, hint="specify the correct host as USER@HOST")

    given = [destination_of(name) for name in names if name not in by_name]
    remote.for_each(given, identify, at_once=1)
    wanted = {by_name[name].id for name in names or by_name if name in by_name} | hosts.keys()
    nodes = in_order([by_id[node_id] for node_id in wanted])
    _check_others(members, nodes[0])
    known = known_destinations(settings)
    for destination in known if wanted - hosts.keys() else ():
        try:
            if destination not in given:
                identify(destination)
        except CommandError as error:  # the host may have left the cluster
            if error.code == CONFLICT:
                raise

    def find(node: NodeView) -> Step:
        why = ""
        try:
            if node.id not in hosts:
                identify(_likely_destination(node, known))
        except CommandError as error:
            why = f"{error.what}\n{error.why}"
        if node.id not in hosts:
            hint = "specify the hosts as USER@HOST"
            raise CommandError(NOT_FOUND, f"cannot reach {node.name} over SSH", why, hint)
        return Step(node, hosts[node.id])

    return remote.for_each(nodes, find, at_once=1)


def destination_of(text: str) -> Destination:
    try:
        return parse_destination(text)
    except ValueError as error:
        raise CommandError(USAGE, str(error), hint="USER@HOST, or USER@HOST:PORT") from None


def _likely_destination(node: NodeView, known: Sequence[Destination]) -> Destination:
    """Return the node's public address, with the user who reaches the cluster's other hosts."""
    address = node.public or split_address(node.http_address)[0]
    user, port = (known[0].user, known[0].port) if known else ("root", 0)
    return Destination(user, destination_of(address).host, port)


def in_order(nodes: Sequence[NodeView]) -> list[NodeView]:
    """Put a node that is down first, since others depend on its return, and the leader last."""
    return sorted(nodes, key=lambda one: (one.status == "ready", one.role == "leader", one.name))


def _members(settings: Settings) -> list[NodeView]:
    return [node for node in settings.client.nodes() if node.status != "left"]


def _check_others(members: Sequence[NodeView], node: NodeView) -> None:
    """Raise CommandError unless every node but this one is ready."""
    absent = [other for other in members if other.status != "ready" and other.id != node.id]
    if absent:
        raise CommandError(
            CONFLICT,
            f"cannot take {node.name} offline while other nodes are not ready",
            "\n".join(f"{other.name} is {other.status}" for other in absent),
            f"cube node show {absent[0].name}\ncube node rm {absent[0].name}    if it is permanently lost",
        )


def one_by_one(
    settings: Settings, steps: Sequence[Step], change: Callable[[Step], None], again: str
) -> None:
    """Change each host and wait for the cluster to recover. Stop at the first failure.

    `again` is the command that takes the names of the remaining nodes.
    """
    for number, step in enumerate(steps):
        try:
            as_before = health.as_now(settings.client)
            _check_others(_members(settings), step.node)
            change(step)
            health.wait(settings.client, as_before, settings.timeout_s)
        except BaseException:
            rest = [one.node.name for one in steps[number + 1 :]]
            untouched = f"; remaining: {listed(rest, NAMED_MAX)}" if rest else ""
            note(f"stopped at {step.node.name}{untouched}")
            note(f"to continue: {again} {' '.join([step.node.name, *rest])}")
            raise
        note(f"{step.node.name}: done ({number + 1} of {len(steps)})")
    for line in known_problems(settings, "unresolved problem"):
        note(clean(line))


def known_problems(settings: Settings, introduction: str = "existing problem") -> list[str]:
    """Return a warning for each of the cluster's problems, which do not hold up the next host."""
    problems = settings.client.health(HealthBody()).problems
    return [f"warning: {introduction}: {problem}" for problem in problems]
