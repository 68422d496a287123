"""Recognise the groups that take visitors at port 80 or 443 themselves, such as a team's own nginx.

For such a group, `ingress` only names the DNS records that Cube keeps (GroupSpec.own_sites).
"""

from cube.model.cluster import ClusterState, Job
from cube.model.exposure import Opening, Way, openings
from cube.model.job import GroupSpec, JobSpec, Protocol
from cube.model.network.ingress import HTTP_PORT, HTTPS_PORT
from cube.model.spelling import Spelling

WEB_PORTS = (HTTP_PORT, HTTPS_PORT)


def web_openings(group: GroupSpec) -> dict[int, Opening]:
    """Map those of the ports 80 and 443 that the group opens to visitors to their openings."""
    return {
        number: opening
        for number in WEB_PORTS
        for opening in reversed(openings(group))
        if opening.way is not Way.SITE and opening.port.protocol is Protocol.TCP
        if number in opening.port.numbers(opening.number)
    }


def unnamed_proxy(state: ClusterState, job: Job) -> str:
    """Return a group of a protected job whose visitors use a name that Cube does not know, or ""."""
    groups = job.spec.groups
    has_names = any(group.own_sites for group in groups.values())
    if not job.spec.max_loss_ms or has_names or state.settings.ingress.address:
        return ""
    return min((name for name, group in groups.items() if web_openings(group)), default="")


def naming_edit(spelling: Spelling, group: str) -> str:
    """Return the edit that tells Cube the name of a team's own proxy."""
    line = "x-cube: {ingress: NAME}" if spelling.is_compose else 'ingress = "NAME"'
    return f"add {line} to {spelling.service(group)}"


def web_port_user(spec: JobSpec) -> tuple[str, int] | None:
    """Return a group and a port that keep Cube's proxy from starting, even on loopback, if any."""
    for name, group in sorted(spec.groups.items()):
        for port in group.ports.values():
            numbers = (*port.numbers(port.publish), *port.numbers(port.host))
            taken = [number for number in WEB_PORTS if number in numbers]
            if taken and port.protocol is Protocol.TCP:
                return name, taken[0]
    return None
