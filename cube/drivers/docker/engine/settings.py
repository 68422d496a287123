"""What a node's configuration says of its Docker Engine: [drivers.docker], [logs]."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import msgspec

CONTAINERS_GROUP = "cube.slice"  # the parent of containers on cgroup v2


class DockerSettings(msgspec.Struct, frozen=True, kw_only=True):
    """`host` None: DOCKER_HOST and its companions, else the default socket."""

    host: str | None = None
    allow: tuple[str, ...] = ()  # of cube.model.security.privileges.ALLOW_WORDS
    call_timeout_ms: int = 30_000  # create and start under load take seconds; longer is a hang
    ping_timeout_ms: int = 2_000  # an engine that is well answers a ping in about a millisecond
    pull_timeout_ms: int = 600_000
    pool_size: int = (
        8  # in flight: the engine's rate is flat from 4 on (scripts/bench docker_start)
    )
    log_file_bytes: int = 10 << 20  # per file of a container's output
    log_files: int = 2


@dataclass(frozen=True)
class OwnRegistry:
    """This node's own registry, where its engine pulls what the cluster has. `address`: on loopback, where
    every engine does without TLS; empty: there is none. `repository_of`: as ClusterState.repository_of,
    with image and digest. `share`: under which repository and digest it gives an image of a public
    registry, None where it does not; the digest may be unknown, hence empty."""

    address: Callable[[], str] = lambda: ""
    repository_of: Callable[[str, str], str] = lambda image, digest: ""
    share: Callable[[str, str], Awaitable[tuple[str, str] | None]] | None = None
