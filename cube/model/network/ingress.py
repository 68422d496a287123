"""Sites: host names that lead to groups of jobs over HTTPS, and the job whose tasks serve them."""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from cube.model.images.references import DEFAULT_REGISTRY
from cube.model.job import (
    CheckSpec,
    CheckType,
    DriverName,
    GroupSpec,
    JobSpec,
    JobType,
    PortSpec,
    Protocol,
    UpdatePolicy,
)
from cube.model.resources import Resources

INGRESS_JOB = "cube-ingress"
INGRESS_GROUP = "proxy"
HTTP_PORT, HTTPS_PORT = 80, 443
# In the proxy's container: the agent's files (read-only) and the admin socket (sites.adapters.caddy).
DIRECTORY, ADMIN_DIRECTORY = "/run/cube", "/run/cube-admin"
PROXY_UID = 69_999  # above the accounts of people and of systemd, below those of process tasks
CONFIG_FILE, SOCKET = "caddy.json", "admin.sock"
CHALLENGES = "challenges"  # a directory there: a file for each open one, which has its answer


class IngressSettings(msgspec.Struct, frozen=True):
    """Agreed by all nodes. `image`: what serves the sites; it has the program `caddy`."""

    image: str = "caddy:2"

    @property
    def source(self) -> str:
        """The image as a job names it. One without a slash is Docker Hub's, even if somebody has pushed
        another by that name to the cluster: the proxy has the sites' keys."""
        return self.image if "/" in self.image else f"{DEFAULT_REGISTRY}/library/{self.image}"


class SiteName(NamedTuple):
    """`path` is empty, or begins with a slash and has none at its end."""

    host: str
    path: str

    def __str__(self) -> str:
        return f"{self.host}{self.path}"


def site_name(text: str) -> SiteName:
    """Of an entry of GroupSpec.ingress."""
    host, slash, path = text.partition("/")
    return SiteName(host.lower(), f"{slash}{path}".rstrip("/"))


def sites_of(spec: JobSpec) -> dict[SiteName, str]:
    """The group that each site leads to: the first by name."""
    found: dict[SiteName, str] = {}
    for name in sorted(spec.groups):
        for text in spec.groups[name].ingress:
            found.setdefault(site_name(text), name)
    return found


def site_port(group: GroupSpec) -> str:
    """The name of the port that its sites lead to: http, or the only one. Empty: there is none."""
    ports = [name for name, port in group.ports.items() if port.protocol is Protocol.TCP]
    if "http" in ports:
        return "http"
    return ports[0] if len(ports) == 1 else ""


def ingress_job(image: str) -> JobSpec:
    """As the cluster submits it. Only an operator may change it."""
    group = GroupSpec(
        driver=DriverName.DOCKER,
        image=image,
        command=("caddy", "run", "--config", f"{DIRECTORY}/{CONFIG_FILE}"),
        env={"HOME": "/tmp", "XDG_CONFIG_HOME": "/tmp", "XDG_DATA_HOME": "/tmp"},
        shutdown_delay_ms=2_000,
        resources=Resources(cpu_milli=100, memory_bytes=64 << 20),
        ports={
            "http": PortSpec(target=HTTP_PORT, publish=HTTP_PORT),
            "https": PortSpec(target=HTTPS_PORT, publish=HTTPS_PORT),
        },
        checks=(CheckSpec("listens", CheckType.TCP, port="http", interval_ms=5_000),),
        update=UpdatePolicy(min_healthy_ms=2_000),
    )
    return JobSpec(
        name=INGRESS_JOB, type=JobType.SYSTEM, groups={INGRESS_GROUP: group}, priority=80
    )


def is_private_port(group: GroupSpec, name: str) -> bool:
    """Return whether the host port that Cube picks for this port is meant for health checks only.

    Clients of a site or a published port must not find a second way in, around HTTPS or a firewall rule.
    """
    port = group.ports.get(name)
    if port is None or port.host or port.address:
        return False
    return bool(port.publish or (group.ingress and name == site_port(group)))
