"""Container operations, as plain blocking functions on the Docker SDK's client.

Each function runs as one call on a pool thread. They raise DriverFailed for errors that they
recognize, and let other SDK errors propagate to Engine, which translates them.
"""

import contextlib
import logging
import time
import typing
from collections.abc import Callable, Sequence
from http import HTTPStatus

import docker.errors
import msgspec

from cube.drivers.docker import networks
from cube.drivers.docker.cgroups import count_oom_kills
from cube.drivers.docker.engine.engine import Client
from cube.drivers.docker.engine.failures import ENGINE_ERRORS
from cube.drivers.docker.engine.hangs import ContainerHung
from cube.drivers.docker.image_store import with_image_labels_cleared
from cube.drivers.docker.labels import (
    LABEL_ATTEMPT,
    LABEL_BOOT,
    LABEL_TASK,
    LABEL_TASK_NAME,
    REASON_CHARS_MAX,
    Found,
    IsAdopted,
    NodeLabels,
    Raw,
    container_name,
    gone,
    kept_name,
    time_ns,
)
from cube.drivers.docker.layers import remove_layer
from cube.drivers.docker.mounts import anonymous_mounts, unnamed_volumes
from cube.model.errors import DriverFailed
from cube.model.ids import TaskId
from cube.model.images.platforms import normalized
from cube.model.job import Protocol
from cube.model.launch import Launch, Observation, RunState
from cube.model.security.privileges import NET_RAW, may_share_host_network

log = logging.getLogger(__name__)

CONFLICT = 409
# Number of times to try creating a container while its name is in use. The retries take 2 s in
# total, which is ten times as long as creating a container takes.
NAME_TRIES = 20
NAME_RETRY_S = 0.1
# Exit codes of the container's init (tini) when it cannot execute the command. Shells use the same
# codes.
NOT_EXECUTED = (126, 127)
INIT_FATAL = "[FATAL tini"
INIT_LINES = 5


class Attachable(typing.Protocol):
    """A session that must be connected before its container starts. See attach.py."""

    def configured(self, config: Raw) -> Raw: ...

    def connect(self, container_id: str, api_version: str) -> None: ...


def find(client: Client, node_labels: NodeLabels, task_id: TaskId, attempt: int) -> Raw | None:
    """Inspect the attempt's container. Return None if it is missing or not owned by this node."""
    inspected = inspect(client, node_labels.name_of(task_id, attempt))
    if inspected is None:  # the container may have been renamed
        matches = [
            container
            for container in listing(client, node_labels, task_id)
            if container.attempt == attempt
        ]
        inspected = next(
            (inspect(client, container.id) for container in matches if not container.is_kept), None
        )
    return inspected if inspected and node_labels.matches(inspected["Config"]["Labels"]) else None


def running(client: Client, node_labels: NodeLabels, task_id: TaskId, attempt: int) -> Raw:
    """Inspect a running attempt's container, or raise DriverFailed("not_running")."""
    inspected = find(client, node_labels, task_id, attempt)
    if inspected is None or not inspected["State"]["Running"]:
        raise DriverFailed(
            "not_running", f"attempt {attempt} of task {task_id} is not running", transient=False
        )
    return inspected


def inspect(client: Client, name: str) -> Raw | None:
    try:
        inspected: Raw = client.inspect_container(name)
    except docker.errors.NotFound:
        return None
    return inspected


def observe(client: Client, node_labels: NodeLabels, task_id: TaskId, attempt: int) -> Observation:
    inspected = find(client, node_labels, task_id, attempt)
    if inspected is None:
        return gone(task_id, attempt)
    return _observe(client, node_labels, inspected, task_id, attempt)


def _observe(
    client: Client, node_labels: NodeLabels, inspected: Raw, task_id: TaskId, attempt: int
) -> Observation:
    observation = node_labels.observe(inspected, task_id, attempt)
    if observation.state is RunState.RUNNING:
        if observation.partner and _has_restarted(client, observation.partner, inspected):
            observation = msgspec.structs.replace(observation, partner="")
        return msgspec.structs.replace(observation, oom_kills=count_oom_kills(inspected))
    if observation.exit_code in NOT_EXECUTED and inspected["HostConfig"].get("Init"):
        return msgspec.structs.replace(observation, reason=_init_error(client, observation.handle))
    return observation


def _has_restarted(client: Client, partner_id: str, follower: Raw) -> bool:
    """Return True if the partner has a newer network than the one that the follower joined."""
    try:
        partner = inspect(client, partner_id) or follower
    except ContainerHung:
        return False
    return time_ns(partner["State"]["StartedAt"]) > time_ns(follower["State"]["StartedAt"])


def _init_error(client: Client, container_id: str) -> str:
    """Return the init process's error message if it could not execute the command, or else "".

    Without an init process, the engine reports this error when the container is started. With an
    init process, the container starts normally, and init logs the error before it exits.
    """
    try:
        tail: bytes = client.logs(container_id, stdout=False, tail=INIT_LINES)
    except ENGINE_ERRORS:
        return ""
    for line in tail.decode(errors="replace").splitlines():
        if line.startswith(INIT_FATAL):
            return line.partition("] ")[2][:REASON_CHARS_MAX]
    return ""


def check_network(client: Client, mode: str) -> None:
    """Raise DriverFailed if the named network does not exist."""
    try:
        client.inspect_network(mode)
    except docker.errors.NotFound:
        raise DriverFailed(
            "network_missing",
            f"network {mode} not found on this node; run docker network create {mode} there, or change "
            "network_mode",
            transient=False,
        ) from None


def restrict_for_partner(client: Client, launch: Launch) -> Launch:
    """Drop NET_RAW from the launch spec if the task may end up in the host's network.

    The task shares the network of another container, its partner. That container must be inspected,
    because it may still be running an earlier version of the job.
    """
    try:
        mode = client.inspect_container(launch.partner)["HostConfig"]["NetworkMode"]
    except docker.errors.NotFound:
        return launch  # the engine reports the missing partner when the container starts
    if not may_share_host_network(mode):
        return launch
    options = msgspec.structs.replace(launch.docker, cap_drop=(*launch.docker.cap_drop, NET_RAW))
    return msgspec.structs.replace(launch, docker=options)


def listing(client: Client, node_labels: NodeLabels, task_id: TaskId | None = None) -> list[Found]:
    """List this node's containers for one task or for all tasks, oldest attempt first.

    The list includes containers that are kept only for their logs.
    """
    items = client.containers(all=True, filters={"label": node_labels.filters(task_id)})
    named = [_restore_name(client, node_labels, item) for item in items]
    found = [container for item in named if (container := node_labels.found(item)) is not None]
    return sorted(found, key=lambda container: (container.task_id, container.attempt))


def _restore_name(client: Client, node_labels: NodeLabels, listed: Raw) -> Raw:
    """Restore the name of a renamed task container, and return its updated listing item.

    Containers are found by name. If the name were not restored, the task would appear to be gone,
    and a second container would start alongside the first.
    """
    labels = listed.get("Labels") or {}
    # A user who copies Cube's labels to another container is unlikely to copy LABEL_BOOT.
    has_all_labels = LABEL_BOOT in labels
    if (
        not node_labels.matches(labels)
        or not has_all_labels
        or node_labels.found(listed) is not None
    ):
        return listed
    if listed["State"] != "running" or _is_copy(client, listed):
        return listed
    task_id = TaskId(labels[LABEL_TASK])
    attempt = node_labels.attempts.get(task_id) or int(labels[LABEL_ATTEMPT])
    name = container_name(labels.get(LABEL_TASK_NAME, ""), task_id, attempt)
    try:
        client.rename(listed["Id"], name)
    except docker.errors.APIError:  # the container has just exited, or the name is taken
        return listed
    log.warning("docker_renamed_back container=%s names=%s", name, listed.get("Names"))
    return {**listed, "Names": [f"/{name}"]}


def _is_copy(client: Client, listed: Raw) -> bool:
    """Return True if the container merely inherited Cube's labels from its image.

    This happens with images that were created by `docker commit`.
    """
    try:
        image: Raw = client.inspect_image(listed["ImageID"])  # type: ignore[no-untyped-call]
    except docker.errors.ImageNotFound:
        return False
    inherited = (image.get("Config") or {}).get("Labels") or {}
    labels = listed["Labels"]
    return all(inherited.get(key) == labels[key] for key in (LABEL_TASK, LABEL_ATTEMPT))


def start(
    client: Client,
    node_labels: NodeLabels,
    launch: Launch,
    config: Raw,
    *,
    older: Sequence[Found] = (),
    session: Attachable | None = None,
    before_start: Callable[[Launch, str], None] = lambda _launch, _container_id: None,
) -> Observation:
    """Start the attempt in a new container unless it has already started, and return its state.

    `older` holds the containers of earlier attempts. `before_start` may refuse the start by raising
    DriverFailed.
    """
    if launch.clears_image_labels:
        config = with_image_labels_cleared(client, config)
    if session is not None:
        config = session.configured(config)
    container_id, status = _create(client, node_labels, launch, config)
    if session is not None:
        if status != "created":
            raise DriverFailed("attempt_superseded", "the command has already run", transient=False)
        session.connect(container_id, client.api_version)
    if status == "created":
        _retire(client, node_labels, older)
        try:
            before_start(launch, container_id)
        except DriverFailed:
            delete(client, container_id)
            raise
        _start_created(client, container_id, launch)
    return observe(client, node_labels, launch.task_id, launch.attempt)


def _create(
    client: Client, node_labels: NodeLabels, launch: Launch, config: Raw
) -> tuple[str, str]:
    """Create the attempt's container unless it already exists. Return its id and status."""
    name = container_name(launch.task_name, launch.task_id, launch.attempt)
    platform = normalized(launch.docker.platform) or None
    for _ in range(NAME_TRIES):
        try:
            created: Raw = client.create_container_from_config(config, name, platform)  # type: ignore[no-untyped-call]
        except docker.errors.APIError as error:
            if error.response is None or error.response.status_code != CONFLICT:
                raise
        else:
            return created["Id"], "created"
        try:
            existing: Raw = client.inspect_container(name)
        except docker.errors.NotFound:
            # The container is being removed, or an abandoned request is still creating it.
            time.sleep(NAME_RETRY_S)
            continue
        if not node_labels.matches(existing["Config"]["Labels"]):
            raise DriverFailed(
                "name_taken",
                f"container {name} already exists and was not created by Cube",
                transient=False,
            )
        return existing["Id"], existing["State"]["Status"]
    raise DriverFailed(
        "engine_busy", f"the engine is still creating or removing {name}", transient=True
    )


def attempts_so_far(client: Client, node_labels: NodeLabels, launch: Launch) -> list[Found]:
    """Return the task's containers. Raise DriverFailed if this attempt must not start."""
    others = listing(client, node_labels, launch.task_id)
    for container in others:
        if container.attempt > launch.attempt or (
            container.attempt == launch.attempt and container.is_kept
        ):
            raise DriverFailed(
                "attempt_superseded",
                f"attempt {container.attempt} of task {launch.task_id} has already been started",
                transient=False,
            )
        is_earlier = container.attempt < launch.attempt
        if is_earlier and container.is_running and still_runs(client, container.id):
            raise DriverFailed(
                "still_running", f"attempt {container.attempt} is still running", transient=True
            )
    return others


def still_runs(client: Client, container_id: str) -> bool:
    """Return True if a listed container is really running.

    If the engine's disk is full when a container exits, its list says "running" until the container
    is next started, renamed or removed.
    """
    inspected = inspect(client, container_id)
    return inspected is not None and bool(inspected["State"]["Running"])


def _retire(client: Client, node_labels: NodeLabels, older: Sequence[Found]) -> None:
    """Delete the containers of earlier attempts, but rename and keep the latest for its logs."""
    newest = max(
        (container.attempt for container in older if not container.is_unstarted), default=0
    )
    for container in older:
        if container.attempt != newest:
            delete(client, container.id, node_labels.is_adopted, force=container.is_kept)
        elif not container.is_kept:
            client.rename(container.id, kept_name(container.task_id, container.attempt))


def _start_created(client: Client, container_id: str, launch: Launch) -> None:
    """Start a container that has already been created.

    If the start fails, delete the container so that it cannot block a retry.
    """
    try:
        networks.join(client, container_id, launch)
        client.start(container_id)
    except docker.errors.APIError:
        try:
            delete(client, container_id)
        except ENGINE_ERRORS:
            log.warning("docker_left_behind container=%s", container_id)
        raise


def delete(
    client: Client,
    container_id: str,
    is_adopted: IsAdopted = lambda _: True,
    *,
    force: bool = False,
) -> None:
    """Remove a container, if it exists, with those of its anonymous volumes that no slot keeps.

    The engine refuses to remove a running container unless `force` is set. Use `force` for
    containers that are kept for their logs. Such a container is running only if it was restarted
    manually.
    """
    inspected = inspect(client, container_id)
    if inspected is None:
        return
    has_run = inspected["State"]["Status"] != "created"
    kept = {name for name in anonymous_mounts(inspected).values() if is_adopted(name)}
    try:
        client.remove_container(container_id, v=not (has_run and kept), force=force)
    except docker.errors.NotFound:
        return
    except docker.errors.APIError as error:
        # Another client is already removing the container.
        if "already in progress" not in str(error.explanation):
            raise
    for name in unnamed_volumes(inspected) - kept:
        with contextlib.suppress(docker.errors.APIError):  # it is gone, or another attempt has it
            client.remove_volume(name)
    remove_layer(client, inspected)


def signal(client: Client, container_id: str, name: str) -> None:
    """Send a signal to the container unless it has exited.

    If the engine does not recognize the signal, send SIGKILL instead.
    """
    try:
        client.kill(container_id, name)
    except docker.errors.NotFound:
        pass
    except docker.errors.APIError as error:
        if _is_bad_signal(error):
            # without this fallback, a task with an invalid stop signal could never be stopped
            signal(client, container_id, "SIGKILL")
        elif "is not running" not in str(error.explanation).lower():
            raise


def _is_bad_signal(error: docker.errors.APIError) -> bool:
    is_invalid = "invalid signal" in str(error.explanation).lower()
    return is_invalid or error.status_code == HTTPStatus.BAD_REQUEST


def thaw(client: Client, container_id: str) -> None:
    """Let a paused container run again, so that it can handle its stop signal."""
    try:
        client.unpause(container_id)
    except docker.errors.APIError as error:  # it has probably been thawed in the meantime
        log.debug("docker_thaw_failed container=%s error=%s", container_id, error.explanation)


def stop_signal(inspected: Raw) -> str:
    """Return the container's or image's stop signal, for jobs that do not specify one."""
    return inspected["Config"].get("StopSignal") or "SIGTERM"


def signal_running(
    client: Client, node_labels: NodeLabels, task_id: TaskId, attempt: int, name: str
) -> None:
    """Signal a running attempt. Raise DriverFailed if the engine does not know the signal."""
    inspected = running(client, node_labels, task_id, attempt)
    try:
        client.kill(inspected["Id"], name)
    except docker.errors.APIError as error:
        if not _is_bad_signal(error):
            raise
        raise DriverFailed("bad_signal", f"unknown signal {name!r}", transient=False) from None


def discard_unstarted(client: Client, inspected: Raw) -> None:
    """Delete the container if it was never started, so a delayed start request cannot run it."""
    if inspected["State"]["Status"] == "created":
        delete(client, inspected["Id"])


def recover(
    client: Client, node_labels: NodeLabels, container: Found
) -> tuple[Observation, Raw | None]:
    """Return the current observation and the `docker inspect` data for a listed container.

    A container that was created but never started is removed. Do not call this while the task is
    being started.
    """
    inspected = find(client, node_labels, container.task_id, container.attempt)
    if inspected is None:
        return gone(container.task_id, container.attempt), None
    if inspected["State"]["Status"] == "created":
        if container.is_unstarted:
            discard_unstarted(client, inspected)
        return gone(container.task_id, container.attempt), None
    return _observe(client, node_labels, inspected, container.task_id, container.attempt), inspected


def kept(client: Client, node_labels: NodeLabels) -> list[TaskId]:
    """Return the tasks that have no containers left except those kept for their logs."""
    found = listing(client, node_labels)
    live = {container.task_id for container in found if not container.is_kept}
    return sorted({container.task_id for container in found} - live)


def remove_kept(client: Client, node_labels: NodeLabels) -> None:
    """Delete all containers that were kept for their logs."""
    for container in listing(client, node_labels):
        if container.is_kept:
            delete(client, container.id, node_labels.is_adopted, force=True)


def remove(client: Client, node_labels: NodeLabels, task_id: TaskId, *, keep_logs: bool) -> None:
    """Remove the task's containers.

    If `keep_logs` is true, rename the containers instead of removing them, to preserve their logs.
    """
    task_containers = listing(client, node_labels, task_id)
    for container in task_containers:
        if not container.is_kept and container.is_running and still_runs(client, container.id):
            raise DriverFailed(
                "still_running",
                f"attempt {container.attempt} of task {task_id} is still running",
                transient=True,
            )
    for container in task_containers:
        if container.is_unstarted or not keep_logs:
            delete(client, container.id, node_labels.is_adopted, force=container.is_kept)
        elif not container.is_kept:
            client.rename(container.id, kept_name(container.task_id, container.attempt))


def publisher_of(client: Client, port: int, protocol: Protocol) -> str:
    """Describe the container that publishes a host port, or return "" if there is none.

    The result looks like `container web` or `container cube-3fa9-1 (task shop.web.0)`.
    """
    for container in client.containers(filters={"publish": f"{port}/{protocol}"}):
        publishes_port = any(
            p.get("PublicPort") == port and p["Type"] == protocol for p in container["Ports"]
        )
        if publishes_port and container["Names"]:
            task = (container.get("Labels") or {}).get(LABEL_TASK_NAME)
            return f"container {container['Names'][0].lstrip('/')}" + (
                f" (task {task})" if task else ""
            )
    return ""
