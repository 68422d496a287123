"""Infer the connections between a project's services, since compose files do not declare them.

Connections are derived from `depends_on`, and from the hosts and ports that appear in environment
variables, commands and configs.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from tests.campaigns.config import Project, Service
from tests.campaigns.expected import names, route_ports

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
    """A connection from the service `client` to the service `target`, using the name `host`."""

    client: str
    host: str
    port: int
    target: str


def known_ports(image: str) -> tuple[int, ...]:
    return next((ports for part, ports in KNOWN_PORTS.items() if part in image), ())


def connections(project: Project, texts: Mapping[str, Iterable[str]]) -> list[Connection]:
    """Return the sorted connections that the project implies.

    `texts` maps a service's name to the contents of its configuration files.
    """
    found = set()
    all_names = names(project)
    for name, service in project.services.items():
        targets = {one.host: one.target for one in all_names if one.client == name}
        if not targets:
            continue
        mentioned = list(_mentioned_hosts(service, targets, texts.get(name, ())))
        mentioned += [(other, 0) for other in service.depends_on if other in targets]
        for host, port in mentioned:
            target = targets[host.removeprefix(_TASKS)]
            for one in (port,) if port else _first_port(project.services[target]):
                found.add(Connection(name, host, one, target))
    return sorted(found)


def listening(project: Project, implied: Iterable[Connection]) -> dict[str, set[int]]:
    """Return a mapping from each image name to the ports that the image should listen on."""
    found: dict[str, set[int]] = {}
    for service in project.services.values():
        ports = found.setdefault(service.image, set())
        ports.update(service.tcp_ports, known_ports(service.image), route_ports(service))
        ports |= {int(port or 80) for port in _LOCALHOST.findall(" ".join(service.check))}
    for connection in implied:
        found[project.services[connection.target].image].add(connection.port)
    return found


def _first_port(service: Service) -> tuple[int, ...]:
    """Return the service's default port as a 1-tuple, or an empty tuple if it has none.

    The default applies when a client specifies only a host name.
    """
    return (known_ports(service.image) or tuple(service.tcp_ports))[:1]


def _mentioned_hosts(
    service: Service, hosts: Mapping[str, str], files: Iterable[str]
) -> Iterator[tuple[str, int]]:
    """Yield each host and port that the service's settings mention. The port is 0 if not given."""
    alternatives = "|".join(sorted(map(re.escape, hosts), key=len, reverse=True))
    host_pattern = re.compile(
        rf"(?:(?P<scheme>[a-z]+)://(?:[^\s/@]*@)?|(?<![\w./@-])|@(?:tcp\()?)"
        rf"(?P<host>(?:tasks\.)?(?:{alternatives}))(?::(?P<port>[0-9]{{2,5}}))?(?![\w.:-])"
    )
    env = {key: value for key, value in service.environment.items() if isinstance(value, str)}
    for key, value in env.items():
        if value.removeprefix(_TASKS) in hosts and _HOST_VARIABLE.search(key):
            port_variable = re.sub("(?i)host(name)?$", "PORT", key)
            port = next(
                (env[one] for one in (port_variable, port_variable.lower()) if one in env), ""
            )
            yield value, int(port) if port.isdigit() else 0
    for text in (*env.values(), *(service.command or ()), *(service.entrypoint or ()), *files):
        for match in host_pattern.finditer(text):
            if match["port"]:
                yield match["host"], int(match["port"])
            elif match["scheme"] in SCHEMES:
                yield match["host"], SCHEMES[match["scheme"]]
