"""Warn when a project's files ask DNS for the replicas of a service that has a virtual address."""

import re
from collections.abc import Iterator

from cube.compose.section import Reading
from cube.model.parsing.tree_reader import join

FILE_BYTES_MAX = 256 << 10  # larger files are not configuration
_HOST = r"[\w.-]{1,253}"
# For each way of asking: a word that the file contains, and a pattern that captures host names.
_QUERIES = (
    ("dns_sd_configs", r"""\bnames["']?: *(\[[^\]]{0,999}\]|(?:\s{1,99}- +["']?[\w.-]+["']?(?!\S))+)"""),
    ("server-template", rf"server-template +\S+ +\S+ +({_HOST})"),  # HAProxy
    ("resolve", rf"\bserver +({_HOST})[^;\n]{{0,200}} resolve\b"),  # nginx
    ("dynamic a", rf"dynamic a +(?:\{{\s*name +)?({_HOST})"),  # Caddy
    ("STRICT_DNS", rf"""\baddress["']?: *["']?({_HOST})"""),  # Envoy
    ("dns+", rf"\bdns\+({_HOST}):"),  # Thanos, Loki and Mimir
    ("dns:///", rf"dns:///({_HOST})"),  # gRPC
)  # fmt: skip


def note_discovery(reading: Reading) -> None:
    """Warn about each service with several replicas and no endpoint_mode that a file looks up."""
    replicated = {
        service: names
        for service, group in reading.groups.items()
        if (names := _virtual_names(reading, group))
    }
    for origin, data in _sent_files(reading) if replicated else ():
        hosts = set(_hosts_looked_up(data))
        for service, names in replicated.items():
            if not hosts.isdisjoint(names):
                reading.note(
                    join(join(reading.services[service][0], "deploy"), "endpoint_mode"),
                    f"{origin} looks up the replicas of {service} in DNS, but gets a single "
                    "virtual address; set endpoint_mode: dnsrr to get each replica's address",
                )


def _virtual_names(reading: Reading, name: str) -> set[str]:
    """Return the group's names if each stands for several replicas by default."""
    group = reading.get(("groups", name))
    if not isinstance(group, dict) or "endpoint_mode" in group:
        return set()
    is_everywhere = group.get("everywhere") or reading.job.get("type") == "system"
    if group.get("count", 1) in (0, 1) and not is_everywhere and not group.get("autoscale"):
        return set()
    aliases = group.get("aliases")
    return {str(one).lower() for one in (name, *(aliases if isinstance(aliases, list) else ()))}


def _sent_files(reading: Reading) -> Iterator[tuple[str, bytes]]:
    for value in reading.to_store.values():
        if len(value.data) <= FILE_BYTES_MAX:
            yield value.origin, value.data


def _hosts_looked_up(data: bytes) -> Iterator[str]:
    for word, pattern in _QUERIES:
        if word.encode() in data:
            text = re.sub("#.*", "", data.decode(errors="replace"))
            for found in re.findall(pattern, text) if word in text else ():
                yield from (host.rstrip(".").lower() for host in re.findall(_HOST, found))
