"""Helpers for unit/cli/hosts/test_host_planning.py, which other tests use too."""

import json

from cube.cli.commands.hosts import software
from cube.cli.commands.hosts.survey import Host, parse
from cube.client.ssh import Destination

EVERYTHING = ("systemd", "apt-get", "running-docker", *software.PACKAGES)


def host(
    number: int = 1, *lines: str, lacks: str = "", cluster: str = "", dialled: str | None = None
) -> Host:
    """Return a Debian host behind NAT. `lines` of the survey's output override the defaults."""
    record = {
        "node_id": f"id{number}",
        "cluster_id": cluster or None,
        "raft_address": "10.9.9.9:7701",
    }
    output = [
        "system Debian 12",
        "family debian",
        "kernel Linux",
        "machine x86_64",
        "libc glibc 2.36",
        "machine_id cloned-image",
        f"boot boot{number}",
        f"address 10.0.0.{number}",
        "address fd00::1",
        f"address 100.64.0.{number}",
        "program /usr/local/bin/cube",
        "service inactive",
        f"record {json.dumps(record)}",
        *(f"has {name}" for name in EVERYTHING if name not in lacks.split()),
        *lines,
    ]
    public = f"203.0.113.{number}" if dialled is None else dialled
    return parse(Destination("root", f"h{number}"), "\n".join(output), public)
