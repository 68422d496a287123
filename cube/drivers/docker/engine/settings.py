"""A node's Docker Engine settings, taken from [drivers.docker] and [logs]."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

import msgspec

CONTAINERS_GROUP = "cube.slice"  # parent cgroup of containers on cgroup v2


class DockerSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Docker driver settings.

    If `host` is None, DOCKER_HOST and related variables apply, or else the default socket.
    """

    host: str | None = None
    # privileges that tasks may request (cube.model.security.privileges.ALLOW_WORDS)
    allow: tuple[str, ...] = ()
    # create and start take seconds under load; a longer call means that the engine hangs
    call_timeout_ms: int = 30_000
    ping_timeout_ms: int = 2_000  # a healthy engine answers a ping in about a millisecond
    pull_timeout_ms: int = 600_000
    pool_size: int = 8  # concurrent calls; throughput plateaus at 4 (scripts/bench docker_start)
    log_file_bytes: int = 10 << 20  # size of each log file of a container
    log_files: int = 2


@dataclass(frozen=True)
class OwnRegistry:
    """This node's own registry, from which its engine pulls the cluster's images.

    `address` returns the registry's address, or "" if there is no registry. It is a loopback
    address, so the engine does not require TLS. `repository_of` takes an image and a digest, like
    ClusterState.repository_of. `password` lets the engine read every image in the registry.
    """

    address: Callable[[], str] = lambda: ""
    repository_of: Callable[[str, str], str] = lambda image, digest: ""
    password: str = field(default="", repr=False)
