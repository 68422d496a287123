"""Manage the parent cgroup of this host's containers, on cgroup v2.

The kernel weighs a cgroup only against its siblings, and limits a cgroup's memory protection to
that of its parent. Containers therefore get a top-level parent cgroup with the sum of their
reservations. Process tasks have a parent that uses the same scale. The two parents are separate
because systemd owns the cgroups below a slice. This design follows the kubelet's `kubepods.slice`.
Errors in this module never cause a task to fail.
"""

import asyncio
import contextlib
import json
import logging
import os
import re
import socket
import subprocess
from collections.abc import Callable, Mapping
from pathlib import Path

import docker.errors

from cube.drivers.docker.engine.engine import Client, Engine
from cube.drivers.docker.engine.hangs import ContainerHung
from cube.drivers.docker.engine.settings import CONTAINERS_GROUP
from cube.drivers.docker.labels import Raw
from cube.drivers.docker.request import CPU_SHARES_MIN, CPU_SHARES_PER_CORE
from cube.drivers.process.cgroups import weight
from cube.drivers.process.settings import CGROUP_ROOT
from cube.host.file_disk import write_atomically
from cube.model.errors import DriverFailed
from cube.model.launch import Observation
from cube.model.resources import Resources

log = logging.getLogger(__name__)

ENGINE_CONFIG = Path("/etc/docker/daemon.json")
RUNTIME_UNITS = Path("/run/systemd/system")
UPDATE_DELAY_S = 1.0  # this delay batches the updates for containers that start or exit together
RETRY_S = 30.0
SYSTEMCTL_TIMEOUT_S = 10.0

# The CgroupParent value for each of the engine's two cgroup drivers. Both values refer to the same
# directory.
_PARENTS = {"systemd": CONTAINERS_GROUP, "cgroupfs": f"/{CONTAINERS_GROUP}"}
# By default, systemd stops a slice as soon as a shutdown begins, by sending SIGTERM to every process
# in it. That would bypass the containers' stop signals, hooks and order. See systemd.slice(5).
_SLICE_UNIT = "[Unit]\nDescription=Cube's containers\nDefaultDependencies=no\n"
_CONTAINER_ID = re.compile(r"[0-9a-f]{64}")


def parent_for(facts: Mapping[str, str], hostname: str) -> str:
    """Return the CgroupParent value for an engine.

    Return "" unless the engine runs as root on this host and uses cgroup v2.
    """
    if facts["cgroup"] != "2" or facts["userns"] == "rootless" or facts["hostname"] != hostname:
        return ""
    return _PARENTS.get(facts["cgroup_driver"], "")


def start_below(parent: str, config: Raw, start: Callable[[Raw], Observation]) -> Observation:
    """Start a container below `parent`, or without a parent if the engine rejects that.

    Any API error triggers the fallback, because engines and runtimes word cgroup errors
    differently.
    """
    if not parent:
        return start(config)
    # Always set CpuShares. Otherwise, a container with no CPU reservation would get the kernel's
    # default weight.
    host_config = {"CpuShares": CPU_SHARES_MIN, **config["HostConfig"], "CgroupParent": parent}
    try:
        return start({**config, "HostConfig": host_config})
    except docker.errors.APIError as error:
        observation = start(config)
        log.warning("docker_cgroup_parent_refused task=%s cause=%s", observation.task_id, error)
        return observation


class ParentGroup:
    """The parent cgroup of all containers.

    Its CPU weight and memory protection are the sums of the containers' values. The list of
    containers is read from the kernel, so agents that share an engine compute the same sums.
    """

    def __init__(
        self,
        engine: Callable[[], Engine],
        root: Path = Path(CGROUP_ROOT),
        engine_config: Path = ENGINE_CONFIG,
        units: Path = RUNTIME_UNITS,
    ) -> None:
        self._engine = engine
        self._directory = root / CONTAINERS_GROUP
        self._engine_config = engine_config
        self._unit = units / CONTAINERS_GROUP
        self._is_writable = os.access(root / "cgroup.subtree_control", os.W_OK)
        self._reserved: dict[str, Resources] = {}  # CPU and memory reservations, by container id
        self._is_stale = False
        self._updating: asyncio.Task[None] | None = None

    def prepare(self, facts: Mapping[str, str]) -> str:
        """Return CgroupParent for a new container, or "" to leave the choice to the engine.

        A slice is defined first, because systemd reads its unit when its first container starts.
        """
        if not self._is_writable:
            return ""
        with contextlib.suppress(OSError, ValueError, AttributeError):
            if json.loads(self._engine_config.read_bytes()).get("cgroup-parent"):
                # containers must not escape the limits of a cgroup that the administrator
                # configured
                return ""
        parent = parent_for(facts, socket.gethostname())
        if parent == _PARENTS["systemd"] and not self._unit.exists():
            try:
                write_atomically(self._unit, _SLICE_UNIT.encode(), mode=0o644)
            except OSError as error:
                log.warning("docker_slice_not_defined cause=%s", error)
                return ""
        return parent

    def update_soon(self) -> None:
        """Schedule a background update of the parent cgroup."""
        self._is_stale = True
        if self._is_writable and (self._updating is None or self._updating.done()):
            self._updating = asyncio.create_task(self._keep_updated(), name="docker parent group")

    async def close(self) -> None:
        if self._updating is not None:
            self._updating.cancel()
            await asyncio.wait({self._updating})

    async def _keep_updated(self) -> None:
        while self._is_stale:
            await asyncio.sleep(UPDATE_DELAY_S)
            self._is_stale = False
            try:
                await self.update()
            except (DriverFailed, OSError, subprocess.SubprocessError) as error:
                log.warning("docker_reservations_not_set cause=%s", error)
                self._is_stale = True
                await asyncio.sleep(RETRY_S)

    async def update(self) -> None:
        """Update the parent cgroup now. Raise DriverFailed, OSError or SubprocessError on failure."""
        facts = await self._engine().facts()
        if not self._directory.is_dir() or not parent_for(facts, socket.gethostname()):
            return
        total = await self._engine().call(self._total)
        await asyncio.to_thread(self._apply, total, facts["cgroup_driver"])

    def _total(self, client: Client) -> Resources:
        members = set(_CONTAINER_ID.findall(" ".join(os.listdir(self._directory))))
        reserved = self._reserved = {
            member: known for member in members if (known := self._reserved.get(member))
        }
        for member in members - reserved.keys():
            # The container may have been removed, or may belong to another engine.
            with contextlib.suppress(docker.errors.NotFound, ContainerHung):
                limits = client.inspect_container(member)["HostConfig"]
                cpu_milli = round(limits["CpuShares"] * 1000 / CPU_SHARES_PER_CORE)
                reserved[member] = Resources(cpu_milli, limits["MemoryReservation"])
        return sum(reserved.values(), Resources())

    def _apply(self, total: Resources, cgroup_driver: str) -> None:
        if cgroup_driver == "systemd":
            # On each reload, systemd overwrites any values that were written directly to its
            # cgroups.
            values = (f"CPUWeight={weight(total.cpu_milli)}", f"MemoryLow={total.memory_bytes}")
            subprocess.run(
                ["systemctl", "set-property", "--runtime", CONTAINERS_GROUP, *values],
                stdin=subprocess.DEVNULL,
                check=True,
                timeout=SYSTEMCTL_TIMEOUT_S,
            )
            return
        for file, value in (
            ("cpu.weight", weight(total.cpu_milli)),
            ("memory.low", total.memory_bytes),
        ):
            if (self._directory / file).exists():  # a kernel may lack a controller
                (self._directory / file).write_text(str(value))
