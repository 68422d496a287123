"""Derive the names, public endpoints and persistent mounts that a compose project declares."""

import re
from collections.abc import Iterable, Iterator
from pathlib import PurePosixPath
from typing import NamedTuple

from tests.campaigns.config import Project, Service

# Without a port, Traefik uses one that the image exposes. This one is not 80, so that a guess fails.
IMAGE_PORT = 8123

_TRAEFIK_RULE = re.compile(r"traefik\.(?:http\.routers\.[^.]+|(?:[^.]+\.)?frontend)\.rule", re.I)
_TRAEFIK_PORT = re.compile(
    r"traefik\.(?:http\.services\.[^.]+\.loadbalancer\.server\.|[^.]+\.)?port", re.I
)
_CADDY_SITE = re.compile(r"caddy(?:_[0-9]+)?")
_UPSTREAM_PORT = re.compile(r"\{\{\s*upstreams\b[^}]*?([0-9]+)\s*\}\}")
_MATCHER = re.compile(r"(?<![!\w])(Host|PathPrefix|Path)(?:\(([^)]*)\)|:([^;]*))")
_ARGUMENT = re.compile(r"[^\s,`\"]+")
_PARENTHESIS_OR_ALTERNATIVE = re.compile(r"[()]|\|\|")


class Name(NamedTuple):
    """A host name that leads from the service `client` to the service `target`."""

    client: str
    host: str
    target: str


class Route(NamedTuple):
    """A host name and path that a reverse proxy should forward to a service."""

    service: str
    host: str
    path: str = ""


class Published(NamedTuple):
    """A published TCP port. Any one of `numbers` may be the port that is open."""

    service: str
    numbers: range
    address: str  # empty for all addresses
    on_every_node: bool


class Mount(NamedTuple):
    """A mount whose data should outlive its container. Mounts with one `source` share their data."""

    service: str
    target: str
    source: str  # an absolute path for bind mounts
    writable: bool


def names(project: Project) -> list[Name]:
    """Return the names by which each running service finds the others on its networks."""
    found = set()
    running = {name: project.services[name] for name in project.replicas}
    for name, client in running.items():
        for other, target in running.items():
            shared = [target.networks[one] for one in client.networks if one in target.networks]
            if other == name or not shared:
                continue
            hosts = {other, target.container_name, target.hostname}
            hosts.update(alias for one in shared if one for alias in one.aliases)
            hosts.update(
                link.partition(":")[2] for link in client.links if link.startswith(f"{other}:")
            )
            found |= {Name(name, host, other) for host in hosts if host and "{{" not in host}
    return sorted(found)


def published(project: Project) -> list[Published]:
    """Return the TCP ports that the running services publish on a given host port."""
    found = []
    for name in project.replicas:
        for port in project.services[name].ports:
            first, _, last = port.published.partition("-")
            if port.protocol != "tcp" or first in ("", "0"):
                continue
            address = "" if port.host_ip in ("0.0.0.0", "::") else port.host_ip
            numbers = range(int(first), int(last or first) + 1)
            found.append(Published(name, numbers, address, port.mode != "host" and not address))
    return found


def routes(project: Project) -> list[Route]:
    """Return the routes that the running services declare for Traefik, Caddy or nginx-proxy."""
    return sorted(
        {
            Route(name, host.lower(), path.rstrip("/"))
            for name in project.replicas
            for host, path in _routes(project.services[name])
        }
    )


def _routes(service: Service) -> Iterator[tuple[str, str]]:
    labels = service.labels | service.deploy.labels
    for key, value in labels.items():
        if _TRAEFIK_RULE.fullmatch(key) and labels.get("traefik.enable", "").lower() != "false":
            for alternative in _alternatives(value):
                hosts: list[str] = []
                paths: list[str] = []
                for matcher, new, old in _MATCHER.findall(alternative):
                    (hosts if matcher == "Host" else paths).extend(_ARGUMENT.findall(new or old))
                yield from ((host, path) for host in hosts for path in paths or [""])
        elif _CADDY_SITE.fullmatch(key):
            for address in _ARGUMENT.findall(value):
                host, slash, path = address.rpartition("://")[2].partition("/")
                yield host.partition(":")[0], slash + path.rstrip("*")
    for host in _ARGUMENT.findall(service.environment.get("VIRTUAL_HOST") or ""):
        yield host, service.environment.get("VIRTUAL_PATH") or ""


def _alternatives(rule: str) -> Iterator[str]:
    """Split a Traefik rule at each `||` that is not in parentheses."""
    depth = start = 0
    for match in _PARENTHESIS_OR_ALTERNATIVE.finditer(rule):
        depth += {"(": 1, ")": -1}.get(match[0], 0)
        if match[0] == "||" and not depth:
            yield rule[start : match.start()]
            start = match.end()
    yield rule[start:]


def route_ports(service: Service) -> set[int]:
    """Return the ports to which a reverse proxy forwards the service's routes."""
    labels = service.labels | service.deploy.labels
    found = [value for key, value in labels.items() if _TRAEFIK_PORT.fullmatch(key)]
    found += _UPSTREAM_PORT.findall(" ".join(labels.values()))
    found.append(service.environment.get("VIRTUAL_PORT") or "")
    ports = {int(one) for one in found if one.isdigit()}
    default = IMAGE_PORT if any(map(_TRAEFIK_RULE.fullmatch, labels)) else 80
    return ports or (set(service.tcp_ports or [default]) if any(_routes(service)) else set())


def mounts(project: Project) -> list[Mount]:
    """Return the volumes and bind mounts of the running services."""
    found = []
    for name in project.replicas:
        for one in project.services[name].volumes:
            options = project.volumes.get(one.source, {}).get("driver_opts", {})
            if one.type not in ("volume", "bind") or options.get("type") == "tmpfs":
                continue
            source = one.source or f"{name}:{one.target}"
            if "bind" in options.get("o", ""):
                source = options["device"]
            if subpath := one.volume.get("subpath"):
                source = f"{source}/{subpath}"
            found.append(Mount(name, one.target, source, not one.read_only))
    return found


def is_below(path: str, directories: Iterable[str]) -> bool:
    """Return True if the path is one of the directories, or is inside one."""
    return any(PurePosixPath(path).is_relative_to(one) for one in directories)
