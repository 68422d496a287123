"""Create a node's task drivers from its configuration."""

import os
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping
from pathlib import Path

from cube.agent.confined import why_no_processes
from cube.cluster.state_feed import StateFeed
from cube.config import Config, Switch
from cube.drivers.docker.engine.settings import DockerSettings, OwnRegistry, default_pids
from cube.drivers.process.command import has_landlock
from cube.drivers.process.driver import ProcessDriver
from cube.drivers.process.settings import ProcessSettings
from cube.model.ids import ClusterId, NodeId
from cube.model.images.repository import PushedImage
from cube.model.security.privileges import account_range
from cube.network.adapters.linux.identity import TaskIdentities
from cube.ports.blobs import ClusterBlobs
from cube.ports.clock import Clock
from cube.ports.driver import Driver

TASKS_DIRECTORY = "tasks"  # the process driver's directory inside the data directory
SWITCH = '[drivers.process] enabled = "on"'
NO_LANDLOCK = (
    "accepts no new tasks, because without Landlock a container could give a process task root "
    'access; enable Landlock (Linux 5.19 or newer), set [drivers.docker] enabled = "off", or '
    'accept the risk with [drivers.process] allow = ["root"]'
)
# These privileges let a container share Unix sockets with process tasks: abstract sockets in the
# host's network, or socket files in the host's /dev/shm, which `ipc = "host"` mounts.
SOCKET_PRIVILEGES = ("host_namespaces", "host_network")
SHARED_SOCKETS = (
    "accepts no new tasks, because a process task could give a container root access to the host's "
    "files; remove {privileges} from [drivers.docker] allow, or accept the risk with "
    '[drivers.process] allow = ["root"]'
)


def make_drivers(
    *,
    config: Config,
    cluster_id: ClusterId,
    node_id: NodeId,
    clock: Clock,
    files_max: int = 0,
    registry: OwnRegistry = OwnRegistry(),  # noqa: B008 - frozen
    on_answer: Callable[[str, float], None] = lambda _operation, _seconds: None,
    identities: TaskIdentities | None = None,
    is_adopted: Callable[[str], bool] = lambda _: True,
) -> dict[str, Driver]:
    """Return a mapping from driver names to the node's drivers.

    If Docker is set to `auto`, its driver always exists and is healthy whenever an engine responds.
    If the process driver is set to `auto`, it is enabled only with --insecure. Without that flag,
    it accepts no new tasks and only manages those left by an earlier configuration.

    For `files_max`, see ProcessSettings. `registry` is the registry from which the engine pulls the
    cluster's images. `on_answer` receives the duration of each engine request. Without
    `is_adopted`, which needs the cluster state, no anonymous volume is deleted.
    """
    drivers: dict[str, Driver] = {}
    docker = config.drivers.docker
    if docker.enabled is not Switch.OFF:
        # Imported lazily, because the Docker SDK accounts for a fifth of the agent's import time.
        from cube.drivers.docker.driver import DockerDriver

        settings = _docker_settings(config)
        drivers["docker"] = DockerDriver(
            cluster_id,
            node_id,
            settings,
            clock,
            registry=registry,
            on_answer=on_answer,
            identities=identities,
            is_adopted=is_adopted,
        )
    tasks = Path(config.node.data_dir) / TASKS_DIRECTORY
    is_on = runs_processes(config)
    if is_on or (config.drivers.process.enabled is Switch.AUTO and any(tasks.glob("*/attempts/*"))):
        drivers["process"] = ProcessDriver(
            cluster_id,
            node_id,
            tasks,
            clock,
            ProcessSettings(
                log_segment_bytes=config.logs.file_size_bytes,
                log_segments=config.logs.files,
                allow=config.drivers.process.allow,
                users=config.drivers.process.users,
                user=config.drivers.process.user,
                accounts=account_range(config.drivers.process.accounts),
                closed=why_no_processes(os.environ)
                if is_on
                else f"accepts no new tasks without {SWITCH}",
                closed_unless_root=_root_risk(config, is_root=os.geteuid() == 0),
                files_max=files_max,
            ),
        )
    return drivers


def permit(drivers: Mapping[str, Driver], config: Config) -> None:
    """Apply the task permissions in `config` to the drivers. Only new tasks are affected."""
    process, docker = drivers.get("process"), drivers.get("docker")
    if isinstance(process, ProcessDriver):
        process_config = config.drivers.process
        risk = _root_risk(config, is_root=os.geteuid() == 0)
        process.permit(process_config.allow, process_config.users, process_config.user, risk)
    if docker is not None:
        from cube.drivers.docker.driver import DockerDriver

        assert isinstance(docker, DockerDriver)
        docker.permit(config.drivers.docker.allow)


def own_registry(
    feed: StateFeed,
    address: Callable[[], str],
    password: str,
    blobs: ClusterBlobs,
    archives: Callable[[str, str], Iterable[AsyncGenerator[bytes]]],
) -> OwnRegistry:
    """Return the registry from which this node gets the cluster's images and bundles."""

    def image_at(name: str, digest: str) -> PushedImage | None:
        repository = feed.state.repositories.get(name)
        return None if repository is None else repository.image(digest)

    return OwnRegistry(
        address,
        lambda image, digest: feed.state.repository_of(image, digest),
        password,
        image_at,
        blobs.read,
        archives,
    )


def runs_processes(config: Config) -> bool:
    """Return True if the process driver is enabled.

    `auto` enables the driver only in insecure mode, where clients are not authenticated anyway.
    """
    enabled = config.drivers.process.enabled
    return enabled is Switch.ON or (enabled is Switch.AUTO and config.insecure)


def _root_risk(config: Config, *, is_root: bool) -> str:
    """Return why a process task and a container together could become root, or "" if they cannot.

    A root agent needs Landlock to keep process tasks from accessing containers' device files.
    Docker set to `auto` counts as enabled even if no engine is running, because an engine may start
    after the process tasks do.
    """
    docker = config.drivers.docker
    if not is_root or config.insecure or docker.enabled is Switch.OFF:
        return ""
    if not has_landlock():
        return NO_LANDLOCK
    # A process task can send a descriptor of the host's root directory through a shared socket.
    # Landlock does not restrict the container that receives it.
    privileges = " and ".join(name for name in SOCKET_PRIVILEGES if name in docker.allow)
    return SHARED_SOCKETS.format(privileges=privileges) if privileges else ""


def process_driver_notice(config: Config, *, is_root: bool) -> str:
    """Return the startup notice about the process driver, or "" if no notice is needed."""
    if config.insecure or config.drivers.process.enabled is Switch.OFF:
        return ""
    risk = "anyone who can deploy can read the agent's keys and become an operator"
    if runs_processes(config):
        if confined := why_no_processes(os.environ):
            return f"off: {confined}"
        allows_root = "root" in config.drivers.process.allow
        if not allows_root and (closed := _root_risk(config, is_root=is_root)):
            return closed
        return "" if is_root else f"on, under the agent's own account: {risk}"
    account_note = (
        "each under its own account" if is_root else f"under the agent's own account: {risk}"
    )
    return f"off; set {SWITCH} to run them, {account_note}"


def _docker_settings(config: Config) -> DockerSettings:
    docker = config.drivers.docker
    return DockerSettings(
        host=docker.host or None,
        allow=docker.allow,
        no_new_privileges=docker.no_new_privileges,
        pids_max=docker.pids_max,
        pids_default=default_pids(),
        log_file_bytes=config.logs.file_size_bytes,
        log_files=config.logs.files,
        data_dir=config.node.data_dir,
    )
