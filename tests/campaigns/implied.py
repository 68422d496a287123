"""Infer the connections between a job's groups, since compose files do not declare them.

Connections are derived from `depends_on`, and from the hosts and ports that appear in environment
variables, commands and configs.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from cube.model.job import GroupSpec, JobSpec, MountType, Protocol

# Default ports of well-known images, keyed by a substring of the image name. The first match wins.
KNOWN_PORTS = {
    "postgres": (5432,), "pgvecto": (5432,), "mysql": (3306,), "mariadb": (3306,), "mongo": (27017,),
    "redis": (6379,), "valkey": (6379,), "memcached": (11211,), "rabbitmq": (5672, 15672),
    "clickhouse": (8123, 9000), "elasticsearch": (9200,), "couchdb": (5984,), "influxdb": (8086,),
    "smtp": (25,), "kafka": (9092,), "zookeeper": (2181,), "minio": (9000,), "tika": (9998,),
    "gotenberg": (3000,), "node-exporter": (9100,), "pushgateway": (9091,), "alertmanager": (9093,),
    "prometheus": (9090,), "grafana": (3000,), "cadvisor": (8080,), "unsee": (8080,),
    "portainer/agent": (9001,), "portainer": (9000,), "traefik": (80, 8080), "pgadmin": (80,),
    "nextcloud": (80,), "wordpress": (80,), "ghost": (2368,), "nginx": (80,), "httpd": (80,),
    "immich-server": (2283,), "immich-machine-learning": (3003,), "n8nio/n8n": (5678, 5679),
}  # fmt: skip
SCHEMES = {
    "postgres": 5432, "postgresql": 5432, "mysql": 3306, "redis": 6379, "mongodb": 27017, "amqp": 5672,
    "http": 80, "https": 443, "smtp": 25,
}  # fmt: skip
_LOCALHOST = re.compile(r"(?:localhost|127\.0\.0\.1)(?::([0-9]{2,5}))?")
_HOST_VARIABLE = re.compile(r"host|server|addr|url|uri|endpoint|redis$", re.IGNORECASE)
_TASKS = "tasks."


class Connection(NamedTuple):
    """A connection from a task in `group` to the group `target`, using the host name `host`."""

    group: str
    host: str
    port: int
    target: str


def known_ports(image: str) -> tuple[int, ...]:
    return next((ports for part, ports in KNOWN_PORTS.items() if part in image), ())


def connections(spec: JobSpec, configs: Mapping[str, str]) -> list[Connection]:
    """Return the sorted connections that the job implies. `configs` maps config names to text."""
    found = set()
    for name, group in spec.groups.items():
        names = {
            alias: other
            for other, target in spec.groups.items()
            if other != name and _may_talk(spec, group, target)
            for alias in (other, *target.aliases)
        }
        if not names:
            continue
        for host, port in _mentioned_hosts(group, names, configs):
            target = names[host.removeprefix(_TASKS)]
            for one in (port,) if port else _first_port(spec.groups[target]):
                found.add(Connection(name, host, one, target))
        for other in group.depends_on:
            if other in names and not spec.groups[other].one_shot:
                found |= {
                    Connection(name, other, port, other) for port in _first_port(spec.groups[other])
                }
    return sorted(found)


def listening(spec: JobSpec, implied: Iterable[Connection]) -> dict[str, set[int]]:
    """Return a mapping from each image name to the ports that the image should listen on."""
    found: dict[str, set[int]] = {}
    for group in spec.groups.values():
        ports = found.setdefault(group.image, set())
        ports |= {port.target for port in group.ports.values() if port.protocol is Protocol.TCP}
        ports.update(known_ports(group.image))
        for check in group.checks:
            ports |= {int(port or 80) for port in _LOCALHOST.findall(" ".join(check.command))}
    for connection in implied:
        found[spec.groups[connection.target].image].add(connection.port)
    return found


def _may_talk(spec: JobSpec, one: GroupSpec, other: GroupSpec) -> bool:
    if one.docker.network_mode or other.docker.network_mode:
        return False
    return bool(set(one.networks or (spec.name,)) & set(other.networks or (spec.name,)))


def _first_port(group: GroupSpec) -> tuple[int, ...]:
    """Return the group's default port as a 1-tuple, or an empty tuple if it has none.

    The default applies when a client specifies only a host name.
    """
    own = [port.target for port in group.ports.values() if port.protocol is Protocol.TCP]
    return (known_ports(group.image) or tuple(own))[:1]


def _mentioned_hosts(
    group: GroupSpec, names: Mapping[str, str], configs: Mapping[str, str]
) -> Iterator[tuple[str, int]]:
    """Yield each host and port that the group's settings mention. The port is 0 if not given."""
    alternatives = "|".join(sorted(map(re.escape, names), key=len, reverse=True))
    host_pattern = re.compile(
        rf"(?:(?P<scheme>[a-z]+)://(?:[^\s/@]*@)?|(?<![\w./@-])|@(?:tcp\()?)"
        rf"(?P<host>(?:tasks\.)?(?:{alternatives}))(?::(?P<port>[0-9]{{2,5}}))?(?![\w.:-])"
    )
    env = {key: value for key, value in group.env.items() if isinstance(value, str)}
    for key, value in env.items():
        if value.removeprefix(_TASKS) in names and _HOST_VARIABLE.search(key):
            port_variable = re.sub("(?i)host(name)?$", "PORT", key)
            port = next(
                (env[one] for one in (port_variable, port_variable.lower()) if one in env), ""
            )
            yield value, int(port) if port.isdigit() else 0
    mounted = [m.source for m in group.mounts if m.type is MountType.CONFIG]
    texts = [
        *env.values(),
        *group.command,
        *group.entrypoint,
        *(configs.get(m, "") for m in mounted),
    ]
    for text in texts:
        for match in host_pattern.finditer(text):
            if match["port"]:
                yield match["host"], int(match["port"])
            elif match["scheme"] in SCHEMES:
                yield match["host"], SCHEMES[match["scheme"]]
