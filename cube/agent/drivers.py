"""Which drivers a node has."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from pathlib import Path

from cube.agent.confined import why_no_processes
from cube.cluster.state_feed import StateFeed
from cube.config import Config, Switch
from cube.drivers.docker.engine.settings import DockerSettings, OwnRegistry
from cube.drivers.process.driver import ProcessDriver
from cube.drivers.process.settings import ProcessSettings
from cube.images.shared_images import SharedImages
from cube.model.ids import ClusterId, NodeId
from cube.model.security.privileges import account_range
from cube.network.adapters.linux.identity import TaskIdentities
from cube.ports.clock import Clock
from cube.ports.driver import Driver

TASKS_DIRECTORY = "tasks"  # below the data directory: the process driver's
SWITCH = '[drivers.process] enabled = "on"'


def make_drivers(
    config: Config,
    cluster_id: ClusterId,
    node_id: NodeId,
    clock: Clock,
    files_max: int = 0,
    registry: OwnRegistry = OwnRegistry(),  # noqa: B008 - frozen
    on_answer: Callable[[str, float], None] = lambda _operation, _seconds: None,
    identities: TaskIdentities | None = None,
) -> dict[str, Driver]:
    """By name. `auto` for docker: there, and healthy whenever an engine answers. `auto` for process:
    there with --insecure. Else it takes no tasks, and is there only for those that it has: an agent of an
    earlier release, or of another configuration, may have left some. `files_max`: see ProcessSettings.
    `registry`: where this node's engine pulls what the cluster has. `on_answer`: is told how long the
    engine took."""
    drivers: dict[str, Driver] = {}
    docker = config.drivers.docker
    if docker.enabled is not Switch.OFF:
        # Here, since the SDK and what it needs take a fifth of the time in which an agent loads.
        from cube.drivers.docker.driver import DockerDriver

        settings = DockerSettings(
            host=docker.host or None,
            allow=docker.allow,
            log_file_bytes=config.logs.file_size_bytes,
            log_files=config.logs.files,
        )
        drivers["docker"] = DockerDriver(
            cluster_id,
            node_id,
            settings,
            clock,
            registry=registry,
            on_answer=on_answer,
            identities=identities,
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
                else f"takes no new tasks without {SWITCH}",
                files_max=files_max,
            ),
        )
    return drivers


def permit(drivers: Mapping[str, Driver], config: Config) -> None:
    """What jobs may ask for is as `config` has it, from the next task on."""
    process, docker = drivers.get("process"), drivers.get("docker")
    if isinstance(process, ProcessDriver):
        said = config.drivers.process
        process.permit(said.allow, said.users, said.user)
    if docker is not None:
        from cube.drivers.docker.driver import DockerDriver

        assert isinstance(docker, DockerDriver)
        docker.permit(config.drivers.docker.allow)


def own_registry(
    feed: StateFeed, address: Callable[[], str], sharing: SharedImages | None
) -> OwnRegistry:
    """Where this node's engine finds what the cluster has."""
    return OwnRegistry(
        address,
        lambda image, digest: feed.state.repository_of(image, digest),
        None if sharing is None else sharing.locate,
    )


def runs_processes(config: Config) -> bool:
    """`auto` is on where nobody is asked who he is anyway."""
    enabled = config.drivers.process.enabled
    return enabled is Switch.ON or (enabled is Switch.AUTO and config.insecure)


def told_of_processes(config: Config, *, is_root: bool) -> str:
    """What who starts an agent has to know of plain processes; empty: nothing."""
    if config.insecure or config.drivers.process.enabled is Switch.OFF:
        return ""
    risk = "whoever may deploy can read its keys, which makes him operator"
    if runs_processes(config):
        if confined := why_no_processes(os.environ):
            return f"off: {confined}"
        return "" if is_root else f"on, as this agent's own account: {risk}"
    as_whom = (
        "each with an account of its own" if is_root else f"as this agent's own account: {risk}"
    )
    return f"off; {SWITCH} runs them, {as_whom}"
