"""A node's Docker Engine settings, taken from [drivers.docker] and [logs]."""

from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable
from dataclasses import dataclass, field

import msgspec

from cube.drivers.process.host import read_text
from cube.model.images.repository import PushedImage

DEFAULT_SOCKET = "/var/run/docker.sock"
CONTAINERS_GROUP = "cube.slice"  # parent cgroup of containers on cgroup v2
PIDS_DEFAULT = 32_768  # the most that thread-hungry servers such as Cassandra ask for


class DockerSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Settings for the Docker driver.

    `host` has the form unix://PATH. If it is None, the driver uses DOCKER_HOST or DEFAULT_SOCKET.
    """

    host: str | None = None
    # privileges that tasks may request (cube.model.security.privileges.ALLOW_WORDS)
    allow: tuple[str, ...] = ()
    no_new_privileges: bool = False  # overrides DockerOptions.new_privileges
    pids_max: int = 0  # upper bound for each container's process limit; 0 means none
    pids_default: int = PIDS_DEFAULT  # the limit if neither the job nor pids_max sets one
    # creating or starting a container takes seconds under load; a call that exceeds this means that
    # the engine has hung
    call_timeout_ms: int = 30_000
    quick_timeout_ms: int = 10_000  # for an inspection or a signal; see hangs.py
    ping_timeout_ms: int = 2_000  # a healthy engine answers a ping in about a millisecond
    pull_timeout_ms: int = 600_000
    # maximum concurrent calls; throughput stops improving beyond 4 (see scripts/bench docker_start)
    pool_size: int = 8
    log_file_bytes: int = 10 << 20  # maximum size of each container log file
    log_files: int = 2
    data_dir: str = ""  # holds the lease file; without it, leased containers cannot start


def default_pids(kernel: str = "/proc/sys/kernel") -> int:
    """Return PIDS_DEFAULT, or less if a fork bomb could then take over half of the host's limit."""
    limits = (read_text(f"{kernel}/{name}").strip() for name in ("pid_max", "threads-max"))
    return min([PIDS_DEFAULT, *(int(text) // 2 for text in limits if text.isdecimal())])


@dataclass(frozen=True)
class OwnRegistry:
    """This node's own registry, from which its engine pulls the cluster's images.

    `address` returns the registry's address, or "" if there is no registry. It is a loopback
    address, so the engine does not require TLS. `repository_of` maps an image and a digest to a
    repository name (see ClusterState.repository_of). `password` lets the engine read every image in
    the registry. `image_at` looks up a repository and a digest, and `read` streams a blob.

    `archives` takes an external image's digest, and an application that must have proved its access
    or "". It returns a stream of the image from each other node that may have it. A stream starts
    when it is read, and may raise DriverFailed, which is transient unless the node lacks the image.
    """

    address: Callable[[], str] = lambda: ""
    repository_of: Callable[[str, str], str] = lambda image, digest: ""
    password: str = field(default="", repr=False)
    image_at: Callable[[str, str], PushedImage | None] = lambda repository, digest: None
    read: Callable[[str], AsyncIterator[bytes]] | None = None
    archives: Callable[[str, str], Iterable[AsyncGenerator[bytes]]] = lambda digest, app: ()
