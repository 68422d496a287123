"""Tests for container limits, privileges and networks, and for the options that a node allows."""

import contextlib
import os
import re
from pathlib import Path
from typing import Any

import docker.errors
import msgspec
import pytest

from cube.drivers.docker.driver import DockerSettings
from cube.drivers.docker.parent_cgroup import ParentGroup
from cube.model.errors import DriverFailed
from cube.model.job import DockerOptions, MountSpec, MountType, Ulimit
from cube.model.security.privileges import ALLOW_WORDS, CAPABILITIES
from tests.contract.docker_rig import (
    DockerRig,
    run,
    shell,
    with_options,
)
from tests.contract.driver_cases import ended, new_task_id, read, text

pytestmark = pytest.mark.docker


# -- options passed to the engine ------------------------------------------------------------------


async def test_launch_limits_and_options_are_applied_to_container(rig: DockerRig) -> None:
    launch = msgspec.structs.replace(
        rig.launch(new_task_id()),
        env={"A": "1"},
        user="1000:1000",
        working_dir="/tmp",
        stop_signal="SIGINT",
        cpu_milli=250,
        cpu_max_milli=1500,
        memory_bytes=16 << 20,
        memory_limit_bytes=64 << 20,
        pids_limit=77,
        mounts=(
            MountSpec(MountType.TMPFS, "/scratch", size_bytes=1 << 20),
            MountSpec(MountType.VOLUME, "/data", source=f"v-{rig.node_id}", read_only=True),
        ),
        docker=DockerOptions(
            read_only=True,
            cap_drop=("NET_RAW",),
            memory_swap_bytes=8 << 20,
            ulimits=(Ulimit("nofile", 100, 200),),
            shm_size_bytes=1 << 20,
            dns=("192.0.2.53",),
            extra_hosts=("other:192.0.2.7",),
            hostname="inside",
            labels={"team": "web", "cube.node": "a lie"},
        ),
    )
    observation = await run(rig, launch)
    inspected = rig.inspected(launch.task_id)
    assert inspected["Id"] == observation.handle
    assert len(observation.handle) == 64
    host, config = inspected["HostConfig"], inspected["Config"]
    wanted = {
        "CpuShares": 256,
        "CpuPeriod": 100_000,
        "CpuQuota": 150_000,
        "MemoryReservation": 16 << 20,
        "OomScoreAdj": 0,  # a reservation must not make the kernel kill the container sooner
        "Memory": 64 << 20,
        "MemorySwap": 72 << 20,
        "PidsLimit": 77,
        "ReadonlyRootfs": True,
        "CapAdd": sorted(CAPABILITIES - {"NET_RAW"}),
        "CapDrop": ["ALL"],
        "Init": True,
        "SecurityOpt": ["no-new-privileges"],
        "Ulimits": [{"Name": "nofile", "Soft": 100, "Hard": 200}],
        "ShmSize": 1 << 20,
        "Dns": ["192.0.2.53"],
        "ExtraHosts": ["other:192.0.2.7"],
        "Privileged": False,
        "RestartPolicy": {"Name": "no", "MaximumRetryCount": 0},
    }
    assert {key: host[key] for key in wanted} == wanted
    assert host["LogConfig"]["Config"] == {"max-size": str(10 << 20), "max-file": "2"}
    assert config["User"] == "1000:1000"
    assert config["WorkingDir"] == "/tmp"
    assert config["StopSignal"] == "SIGINT"
    assert config["Hostname"] == "inside"
    assert "A=1" in config["Env"]
    assert config["Labels"]["team"] == "web"
    assert config["Labels"]["cube.node"] == rig.node_id
    for path, value in (("memory/memory.limit_in_bytes", "67108864"), ("pids/pids.max", "77")):
        result = await rig.driver.execute(
            launch.task_id,
            1,
            ("sh", "-c", f"cat /sys/fs/cgroup/{path} || cat /sys/fs/cgroup/*.max"),
            30_000,
        )
        assert value in result.output.decode()
    result = await rig.driver.execute(
        launch.task_id, 1, ("sh", "-c", "id -u; hostname; mount"), 30_000
    )
    assert result.output.decode().startswith("1000\ninside\n")
    assert "/scratch type tmpfs" in result.output.decode()
    await rig.driver.stop(launch.task_id, 1, "SIGKILL", 0)
    await rig.driver.remove(launch.task_id, keep_logs=False)
    rig.client.remove_volume(f"v-{rig.node_id}")


@pytest.mark.parametrize(
    ("word", "changes"),
    [
        ("privileged", {"docker": DockerOptions(privileged=True)}),
        ("host_network", {"docker": DockerOptions(network_mode="host")}),
        ("network", {"docker": DockerOptions(network_mode="container:x")}),
        ("cap_add", {"docker": DockerOptions(cap_add=("SYS_ADMIN",))}),
        ("cap_add", {"docker": DockerOptions(network_mode="host", cap_add=("cap_net_raw",))}),
        ("cap_add", {"docker": DockerOptions(network_mode="container:x", cap_add=("NET_RAW",))}),
        ("devices", {"docker": DockerOptions(devices=("/dev/fuse",))}),
        ("gpus", {"docker": DockerOptions(gpus="all")}),
        ("security_opt", {"docker": DockerOptions(security_opt=("seccomp=unconfined",))}),
        ("host_namespaces", {"docker": DockerOptions(pid="host")}),
        ("sysctls", {"docker": DockerOptions(sysctls={"kernel.core_pattern": "|x"})}),
        ("bind", {"mounts": (MountSpec(MountType.BIND, "/x", source="/etc"),)}),
    ],
)
async def test_option_not_allowed_by_node_is_rejected(
    rig: DockerRig, word: str, changes: dict[str, Any]
) -> None:
    launch = msgspec.structs.replace(rig.launch(new_task_id()), **changes)
    for call in (rig.driver.prepare, rig.driver.start):
        with pytest.raises(DriverFailed, match=word) as failed:
            await call(launch)
        assert (failed.value.code, failed.value.transient) == ("not_allowed", False)
    assert rig.containers() == []


async def test_time_zone_needs_no_permission_and_is_left_out_if_the_host_lacks_it(
    rig: DockerRig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    link, missing = tmp_path / "localtime", tmp_path / "timezone"
    (tmp_path / "UTC").write_text("TZif")
    link.symlink_to("UTC")
    monkeypatch.setattr(
        "cube.model.job.TIME_ZONE_PATH", re.compile(f"{re.escape(str(tmp_path))}/.*")
    )
    mounts = tuple(
        MountSpec(MountType.BIND, f"/etc/{path.name}", str(path), read_only=True)
        for path in (link, missing)
    )
    launch = msgspec.structs.replace(rig.launch(new_task_id()), mounts=mounts)
    await run(rig, launch)
    [mount] = rig.inspected(launch.task_id)["Mounts"]
    assert (mount["Destination"], mount["RW"]) == ("/etc/localtime", False)
    assert not missing.exists()


async def test_option_allowed_by_node_is_applied(docker_host: str) -> None:
    settings = DockerSettings(host=docker_host, allow=("bind", "cap_add"))
    rig = DockerRig(docker_host, settings)
    await rig.open()
    try:
        launch = msgspec.structs.replace(
            rig.launch(new_task_id()),
            mounts=(MountSpec(MountType.BIND, "/x", source="/etc", read_only=True),),
            docker=DockerOptions(cap_add=("SYS_PTRACE",)),
        )
        await run(rig, launch)
        host = rig.inspected(launch.task_id)["HostConfig"]
        assert host["CapAdd"] == sorted({*CAPABILITIES, "SYS_PTRACE"})
        assert [mount["Source"] for mount in host["Mounts"]] == ["/etc"]
    finally:
        await rig.close()


async def test_container_is_created_below_the_parent_cgroup(
    rig: DockerRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The test only checks the request sent to the engine, because this host may not have cgroup v2."""
    parents = []

    def start(_client: object, _marks: object, _launch: object, config: Any, **_: object) -> None:
        parents.append(config["HostConfig"].get("CgroupParent"))
        raise DriverFailed("recorded", "the request was recorded", transient=False)

    monkeypatch.setattr(ParentGroup, "prepare", lambda *_: "cube.slice")
    monkeypatch.setattr("cube.drivers.docker.containers.start", start)
    with pytest.raises(DriverFailed, match="recorded"):
        await run(rig, rig.launch(new_task_id()))
    assert parents == ["cube.slice"]


async def test_container_capabilities_match_documented_set(rig: DockerRig) -> None:
    numbers = {"CHOWN": 0, "DAC_OVERRIDE": 1, "FOWNER": 3, "FSETID": 4, "KILL": 5, "SETGID": 6,
               "SETUID": 7, "SETPCAP": 8, "NET_BIND_SERVICE": 10, "NET_RAW": 13, "SYS_CHROOT": 18,
               "MKNOD": 27, "AUDIT_WRITE": 29, "SETFCAP": 31}  # fmt: skip
    assert set(numbers) == CAPABILITIES
    plain = shell(rig.launch(new_task_id()), "grep -E 'CapBnd|NoNewPrivs' /proc/1/status")
    restricted = msgspec.structs.replace(
        shell(rig.launch(new_task_id()), "grep CapBnd /proc/1/status"),
        docker=DockerOptions(cap_drop=("ALL",), cap_add=("CHOWN",)),
    )
    outputs = []
    for launch in (plain, restricted):
        await run(rig, launch)
        await ended(rig, launch.task_id)
        outputs.append(text(await read(rig, launch.task_id)).split())
    assert int(outputs[0][1], 16) == sum(1 << number for number in numbers.values())
    assert outputs[0][3] == "1"
    assert int(outputs[1][1], 16) == 1


async def test_container_in_the_host_network_has_net_raw_only_if_added_and_allowed(
    docker_host: str,
) -> None:
    rig = DockerRig(docker_host, DockerSettings(host=docker_host, allow=ALLOW_WORDS))
    await rig.open()

    async def has_net_raw(partner: str = "", **options: Any) -> bool:
        launch = shell(rig.launch(new_task_id()), "grep CapBnd /proc/self/status")
        await run(rig, msgspec.structs.replace(with_options(launch, **options), partner=partner))
        await ended(rig, launch.task_id)
        return bool(int(text(await read(rig, launch.task_id)).split()[1], 16) & 1 << 13)

    async def start_in(mode: str) -> str:
        launch = with_options(rig.launch(new_task_id()), network_mode=mode)
        return (await run(rig, launch)).handle

    try:
        host, isolated = await start_in("host"), await start_in("none")
        found = {
            "host": await has_net_raw(network_mode="host"),
            "container": await has_net_raw(network_mode=f"container:{host}"),
            "partner": await has_net_raw(host, network_mode="group:a"),
            "partner, added": await has_net_raw(host, network_mode="group:a", cap_add=("NET_RAW",)),
            "isolated partner": await has_net_raw(isolated, network_mode="group:a"),
            "host, added": await has_net_raw(network_mode="host", cap_add=("NET_RAW",)),
        }
        assert [case for case in found if found[case]] == ["isolated partner", "host, added"]
    finally:
        await rig.close()


async def test_options_that_weaken_isolation_work_when_allowed(docker_host: str) -> None:
    settings = DockerSettings(host=docker_host, allow=ALLOW_WORDS)
    rig = DockerRig(docker_host, settings)
    await rig.open()
    try:
        device = msgspec.structs.replace(
            shell(rig.launch(new_task_id()), "dd if=/dev/other bs=1 count=3 2>/dev/null | wc -c"),
            docker=DockerOptions(devices=("/dev/zero:/dev/other:r",)),
        )
        host = msgspec.structs.replace(
            shell(rig.launch(new_task_id()), "readlink /proc/1/ns/net"),
            docker=DockerOptions(network_mode="host"),
        )
        none = msgspec.structs.replace(
            shell(rig.launch(new_task_id()), "ls /sys/class/net"),
            docker=DockerOptions(network_mode="none"),
        )
        unconfined = msgspec.structs.replace(
            shell(rig.launch(new_task_id()), "grep -E 'Seccomp:' /proc/1/status"),
            docker=DockerOptions(security_opt=("seccomp=unconfined",)),
        )
        outputs = []
        for launch in (device, host, none, unconfined):
            await run(rig, launch)
            await ended(rig, launch.task_id)
            outputs.append(text(await read(rig, launch.task_id)).split())
        network = os.readlink("/proc/self/ns/net")
        assert outputs == [["3"], [network], ["lo"], ["Seccomp:", "0"]]
        gpu = msgspec.structs.replace(rig.launch(new_task_id()), docker=DockerOptions(gpus="all"))
        if "nvidia" not in (await rig.driver.fingerprint()).attributes["runtimes"]:
            with pytest.raises(DriverFailed) as failed:
                await run(rig, gpu)
            assert (failed.value.code, failed.value.transient) == ("device_missing", False)
        for name, code, changes in (
            (
                "/dev/nothing",
                "device_missing",
                {"docker": DockerOptions(devices=("/dev/nothing",))},
            ),
            (
                "/no/such",
                "mount_missing",
                {"mounts": (MountSpec(MountType.BIND, "/x", "/no/such"),)},
            ),
        ):
            missing = msgspec.structs.replace(rig.launch(new_task_id()), **changes)
            with pytest.raises(DriverFailed, match=name) as failed:
                await run(rig, missing)
            assert (failed.value.code, failed.value.transient) == (code, False)
    finally:
        await rig.close()


async def test_privileged_container_has_all_capabilities_of_engine(docker_host: str) -> None:
    rig = DockerRig(docker_host, DockerSettings(host=docker_host, allow=("privileged",)))
    await rig.open()
    last = int(Path("/proc/sys/kernel/cap_last_cap").read_text())
    status = Path("/proc/self/status").read_text()
    own_capabilities = int(
        next(line for line in status.splitlines() if "CapBnd" in line).split()[1], 16
    )
    try:
        launch = with_options(
            shell(rig.launch(new_task_id()), "grep CapBnd /proc/1/status"), privileged=True
        )
        # Engine 20.10 tries to grant even the capabilities that it lacks, as in a container.
        is_old = rig.client.version()["Version"].startswith("20.")
        if is_old and own_capabilities != (1 << last + 1) - 1:
            with pytest.raises(DriverFailed, match="caps"):
                await run(rig, launch)
            return
        await run(rig, launch)
        await ended(rig, launch.task_id)
        assert int(text(await read(rig, launch.task_id)).split()[1], 16) == own_capabilities
    finally:
        await rig.close()


async def test_existing_network_is_joined_and_missing_network_is_reported(docker_host: str) -> None:
    rig = DockerRig(docker_host, DockerSettings(host=docker_host, allow=("network",)))
    await rig.open()
    name = f"net-{rig.node_id}"
    try:
        launch = with_options(rig.launch(new_task_id()), network_mode=name)
        with pytest.raises(DriverFailed, match=f"docker network create {name}") as failed:
            await rig.driver.prepare(launch)
        assert (failed.value.code, failed.value.transient) == ("network_missing", False)
        rig.client.create_network(name, driver="bridge")
        await run(rig, launch)
        assert list(rig.inspected(launch.task_id)["NetworkSettings"]["Networks"]) == [name]
    finally:
        await rig.close()
        with contextlib.suppress(docker.errors.NotFound):
            rig.client.remove_network(name)


@pytest.mark.parametrize("path", ["/no/such/command", "/etc/passwd"])
async def test_exit_reason_names_command_that_init_process_could_not_execute(
    rig: DockerRig, path: str
) -> None:
    launch = msgspec.structs.replace(rig.launch(new_task_id()), command=(path,))
    await run(rig, launch)
    observation = await ended(rig, launch.task_id)
    assert observation.exit_code in (126, 127)
    assert path in observation.reason


async def test_exit_code_127_from_task_is_not_mistaken_for_failure_of_init_process(
    rig: DockerRig,
) -> None:
    launch = rig.exits(rig.launch(new_task_id()), 127)
    await run(rig, launch)
    observation = await ended(rig, launch.task_id)
    assert (observation.exit_code, observation.reason) == (127, "")


@pytest.mark.parametrize("init", [True, False])
async def test_program_without_signal_handler_exits_on_sigterm_only_when_run_under_init_process(
    rig: DockerRig, init: bool
) -> None:
    """The kernel does not deliver a signal to PID 1 unless it has a handler for that signal. This
    is why an init process is used by default.
    """
    launch = msgspec.structs.replace(
        rig.launch(new_task_id()), command=("sleep", "1000"), docker=DockerOptions(init=init)
    )
    await run(rig, launch)
    await rig.driver.stop(launch.task_id, 1, "SIGTERM", 60_000 if init else 300)
    observation = await rig.driver.inspect(launch.task_id, 1)
    assert observation.exit_code == (128 + 15 if init else 128 + 9)
