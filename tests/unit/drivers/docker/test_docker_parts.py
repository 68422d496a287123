"""Tests for the parts of the Docker driver that do not need a running engine."""

import ipaddress
from pathlib import Path
from typing import Any, cast

import docker
import docker.errors
import msgspec
import pytest
import requests

from cube.drivers.docker import containers, mesh
from cube.drivers.docker.engine.engine import describe
from cube.drivers.docker.engine.failures import explain, own_pull_failed, shorten
from cube.drivers.docker.engine.settings import DockerSettings, default_pids
from cube.drivers.docker.health import listed_health
from cube.drivers.docker.labels import NodeLabels, network_names, observe, time_ns
from cube.drivers.docker.mesh import Endpoint
from cube.drivers.docker.networks import routes, subnets
from cube.drivers.docker.request import check_allowed, container_config, with_mac_address
from cube.model.errors import DriverFailed
from cube.model.ids import ClusterId, NodeId
from cube.model.job import DockerOptions, MountSpec, MountType, Protocol
from cube.model.launch import LaunchNetwork, LaunchPort, Observation, RunState
from cube.model.lifecycle import Health
from cube.model.security.privileges import ALLOW_WORDS, required_privileges
from tests.support.drivers.docker_parts import LAUNCH, TASK

MARKS = NodeLabels(ClusterId("c"), NodeId("n"), "boot-1")


def config_of(log_driver: str = "json-file", **changes: Any) -> dict[str, Any]:
    launch = msgspec.structs.replace(LAUNCH, **changes)
    return cast("dict[str, Any]", container_config(launch, MARKS, DockerSettings(), log_driver))


def test_node_can_tighten_the_limits_of_a_container() -> None:
    options = DockerOptions(new_privileges=True)
    launch = msgspec.structs.replace(LAUNCH, docker=options, pids_limit=4_194_304)

    def limits(settings: DockerSettings) -> tuple[object, object]:
        config = cast("dict[str, Any]", container_config(launch, MARKS, settings, "json-file"))
        return config["HostConfig"]["SecurityOpt"], config["HostConfig"].get("PidsLimit")

    assert limits(DockerSettings()) == ([], 32_768)
    strict = DockerSettings(no_new_privileges=True, pids_max=50)
    assert limits(strict) == (["no-new-privileges"], 50)


@pytest.mark.parametrize(
    ("asked", "pids_max", "expected"),
    [
        (4_194_304, 0, 32_768),
        (4_194_304, 50_000, 50_000),
        (100_000, 0, 100_000),
        (4_194_303, 0, None),
        (4_194_303, 50, 50),
    ],
)
def test_job_can_lift_the_default_process_limit_but_not_the_nodes_own(
    asked: int, pids_max: int, expected: int | None
) -> None:
    launch = msgspec.structs.replace(LAUNCH, pids_limit=asked)
    config = container_config(launch, MARKS, DockerSettings(pids_max=pids_max), "json-file")
    assert cast("dict[str, Any]", config)["HostConfig"].get("PidsLimit") == expected


@pytest.mark.parametrize(
    ("pid_max", "threads_max", "expected"),
    [(4_194_304, 500_000, 32_768), (32_768, 500_000, 16_384), (4_194_304, 15_000, 7_500)],
)
def test_default_process_limit_leaves_half_of_a_small_host(
    tmp_path: Path, pid_max: int, threads_max: int, expected: int
) -> None:
    (tmp_path / "pid_max").write_text(f"{pid_max}\n")
    (tmp_path / "threads-max").write_text(f"{threads_max}\n")
    assert default_pids(str(tmp_path)) == expected


# -- networks -------------------------------------------------------------------------------------


MESH = LaunchNetwork(("db",), ("shop",), "10.212.3.7", "10.212.3.1", "cube3p")


def test_task_on_the_cluster_network_gets_its_own_ip_and_no_docker_port_bindings() -> None:
    port = LaunchPort("http", 20_000, 80, Protocol.TCP, "10.0.0.1")
    config = config_of(network=MESH, ports=(port,))
    assert config["HostConfig"]["NetworkMode"] == "cube3p"
    assert "PortBindings" not in config["HostConfig"]
    endpoints = {"cube3p": {"IPAMConfig": {"IPv4Address": "10.212.3.7"}}}
    assert config["NetworkingConfig"] == {"EndpointsConfig": endpoints}


def test_task_on_the_cluster_network_uses_gateway_for_dns_unless_it_mounts_resolv_conf() -> None:
    launch = msgspec.structs.replace(LAUNCH, network=MESH)
    [file] = mesh.with_resolver(launch).files
    assert (file.target, file.data.split()[:2]) == (
        "/etc/resolv.conf",
        [b"nameserver", b"10.212.3.1"],
    )
    own = MountSpec(MountType.BIND, "/etc/resolv.conf", "/etc/other")
    assert mesh.with_resolver(msgspec.structs.replace(launch, mounts=(own,))).files == ()
    assert mesh.with_resolver(LAUNCH) is LAUNCH


@pytest.mark.parametrize(
    ("app", "options", "is_writable"),
    [
        ("", DockerOptions(), False),
        ("", DockerOptions(cap_add=("CHOWN",)), False),
        ("", DockerOptions(cap_add=("cap_net_admin",)), True),
        ("", DockerOptions(cap_add=("ALL",)), True),
        ("", DockerOptions(privileged=True), True),
        ("", DockerOptions(privileged=True, read_only=True), False),
        ("shop", DockerOptions(cap_add=("NET_ADMIN",)), False),
    ],
)
def test_resolv_conf_is_writable_only_in_containers_that_manage_their_network(
    app: str, options: DockerOptions, is_writable: bool
) -> None:
    launch = msgspec.structs.replace(LAUNCH, network=MESH, app=app, docker=options)
    assert mesh.with_resolver(launch).files[0].is_writable is is_writable


def test_container_is_created_on_its_first_network_with_its_aliases() -> None:
    network = LaunchNetwork(("db", "db.shop"), ("shop", "back end"))
    first, second = network_names(msgspec.structs.replace(LAUNCH, network=network))
    assert first.startswith("cube-shop-")
    assert second.startswith("cube-back-end-")
    config = config_of(network=network)
    assert config["HostConfig"]["NetworkMode"] == first
    assert config["NetworkingConfig"] == {
        "EndpointsConfig": {first: {"Aliases": ["db", "db.shop"]}}
    }


def test_task_on_the_cluster_network_needs_no_extra_docker_network() -> None:
    network = LaunchNetwork(("db",), ("shop",), "10.212.1.2", "10.212.1.1")
    assert network_names(msgspec.structs.replace(LAUNCH, network=network)) == ()
    assert network_names(LAUNCH) == ()


def test_two_clusters_on_one_engine_get_different_network_names() -> None:
    network = LaunchNetwork(("db",), ("shop",))
    launch = msgspec.structs.replace(LAUNCH, network=network)
    other = msgspec.structs.replace(launch, cluster_id=ClusterId("another"))
    assert network_names(launch) != network_names(other)


def test_new_network_avoids_subnets_used_by_host_or_engine(tmp_path: Path) -> None:
    first = next(subnets([], 0))
    existing = [
        {"Name": "x", "IPAM": {"Config": [{"Subnet": str(first)}, {"Subnet": "fd00::/64"}]}}
    ]
    assert next(subnets(existing, 0)) == ipaddress.IPv4Network("10.176.4.0/22")
    table = tmp_path / "route"
    table.write_text(
        "Iface\tDestination\tGateway\tFlags\tRefCnt\tUse\tMetric\tMask\n"
        "eth0\t00000000\t010200C0\t0003\t0\t0\t0\t00000000\n"
        "tun0\t0000000A\t00000000\t0001\t0\t0\t0\t000000FF\n"
    )
    # the default route is skipped
    assert list(routes(table)) == [ipaddress.IPv4Network("10.0.0.0/8")]
    assert list(routes(tmp_path / "none")) == []
    all_taken = [{"Name": "vpn", "IPAM": {"Config": [{"Subnet": "10.0.0.0/8"}]}}]
    assert list(subnets(all_taken, 0)) == [None]  # None lets the engine choose a subnet


# -- the create request ---------------------------------------------------------------------------


def test_bind_mount_with_create_option_lets_the_engine_create_the_directory() -> None:
    mounts = (
        MountSpec(MountType.BIND, "/a", "/srv/a", create=True),
        MountSpec(MountType.BIND, "/b", "/srv/b", read_only=True, create=True),
        MountSpec(MountType.BIND, "/c", "/srv/c"),
    )
    launch = msgspec.structs.replace(LAUNCH, mounts=mounts)
    settings = DockerSettings(allow=("bind",))
    config = cast("dict[str, Any]", container_config(launch, MARKS, settings, "json-file"))
    assert config["HostConfig"]["Binds"] == ["/srv/a:/a", "/srv/b:/b:ro"]
    assert [mount["Source"] for mount in config["HostConfig"]["Mounts"]] == ["/srv/c"]


def test_options_not_set_in_the_launch_spec_are_omitted_so_that_image_defaults_apply() -> None:
    config = config_of(stop_signal="")
    assert set(config) == {
        "Image", "Env", "Labels", "HostConfig", "AttachStdout", "AttachStderr", "StopTimeout"
    }  # fmt: skip
    assert set(config["HostConfig"]) == {
        "LogConfig", "RestartPolicy", "Privileged", "Init", "ReadonlyRootfs", "SecurityOpt",
        "CapAdd", "CapDrop",
    }  # fmt: skip
    assert config["Labels"] == {
        "cube.cluster": "c",
        "cube.node": "n",
        "cube.task": "00ff",
        "cube.attempt": "2",
        "cube.boot": "boot-1",
        "cube.task_name": "job.group.0",
        "cube.job": "job",
        "cube.group": "group",
        "cube.tty": "",
    }


@pytest.mark.parametrize(
    ("changes", "wanted"),
    [
        ({"cpu_milli": 1}, {"CpuShares": 2}),
        ({"cpu_milli": 1000}, {"CpuShares": 1024}),
        ({"cpu_max_milli": 1}, {"CpuPeriod": 100_000, "CpuQuota": 1000}),
        ({"cpu_max_milli": 64_000}, {"CpuQuota": 6_400_000}),
        ({"memory_bytes": 6 << 20}, {"MemoryReservation": 6 << 20}),
        ({"memory_limit_bytes": 7}, {"Memory": 7, "MemorySwap": 7}),
        ({"memory_limit_bytes": 7, "docker": DockerOptions(memory_swap_bytes=3)},
         {"Memory": 7, "MemorySwap": 10}),
        ({"docker": DockerOptions(cap_drop=("ALL",), cap_add=("chown", "CAP_SYS_TIME"))},
         {"CapAdd": ["CHOWN", "SYS_TIME"], "CapDrop": ["ALL"]}),
        ({"docker": DockerOptions(cap_drop=("all",))}, {"CapAdd": [], "CapDrop": ["ALL"]}),
        ({"docker": DockerOptions(cap_add=("ALL",), cap_drop=("NET_RAW",))},
         {"CapAdd": ["ALL"], "CapDrop": ["NET_RAW"]}),
        ({"docker": DockerOptions(gpus="all")}, {"DeviceRequests": [
            {"Driver": "", "Capabilities": [["gpu"]], "Count": -1}]}),
        ({"docker": DockerOptions(gpus="2")}, {"DeviceRequests": [
            {"Driver": "", "Capabilities": [["gpu"]], "Count": 2}]}),
        ({"docker": DockerOptions(gpus="a,b")}, {"DeviceRequests": [
            {"Driver": "", "Capabilities": [["gpu"]], "DeviceIDs": ["a", "b"]}]}),
        ({"docker": DockerOptions(devices=("/dev/a", "/dev/a:/dev/b:r"))}, {"Devices": [
            {"PathOnHost": "/dev/a", "PathInContainer": "/dev/a", "CgroupPermissions": "rwm"},
            {"PathOnHost": "/dev/a", "PathInContainer": "/dev/b", "CgroupPermissions": "r"}]}),
        ({"docker": DockerOptions(privileged=True)}, {"Privileged": True, "SecurityOpt": []}),
        (
            {"docker": DockerOptions(privileged=True, security_opt=("no-new-privileges",))},
            {"Privileged": True, "SecurityOpt": ["no-new-privileges"]},
        ),
        ({"docker": DockerOptions(security_opt=("no-new-privileges:true", "label=x"))},
         {"SecurityOpt": ["label=x", "no-new-privileges"]}),
        ({"docker": DockerOptions(security_opt=("no-new-privileges:false",))},
         {"SecurityOpt": ["no-new-privileges:false"]}),
        ({"mounts": (MountSpec(MountType.TMPFS, "/t", size_bytes=9),)}, {"Mounts": [
            {"Type": "tmpfs", "Target": "/t", "ReadOnly": False,
             "TmpfsOptions": {"SizeBytes": 9}}]}),
    ],
)  # fmt: skip
def test_launch_spec_options_are_translated_to_the_docker_host_config(
    changes: dict[str, Any], wanted: dict[str, Any]
) -> None:
    host = config_of(**changes)["HostConfig"]
    assert {key: host[key] for key in wanted} == wanted


def test_container_gets_the_default_docker_capabilities_except_those_that_are_dropped() -> None:
    default_capabilities = (
        "AUDIT_WRITE CHOWN DAC_OVERRIDE FOWNER FSETID KILL MKNOD NET_BIND_SERVICE NET_RAW SETFCAP"
    )
    default_capabilities += " SETGID SETPCAP SETUID SYS_CHROOT"
    host = config_of()["HostConfig"]
    assert (host["CapAdd"], host["CapDrop"]) == (default_capabilities.split(), ["ALL"])
    reduced = config_of(docker=DockerOptions(cap_drop=("cap_net_raw",)))["HostConfig"]
    assert reduced["CapAdd"] == [name for name in default_capabilities.split() if name != "NET_RAW"]
    assert not {"CapAdd", "CapDrop"} & set(
        config_of(docker=DockerOptions(privileged=True))["HostConfig"]
    )


@pytest.mark.parametrize("driver", ["json-file", "local"])
def test_file_based_docker_log_drivers_get_a_size_limit(driver: str) -> None:
    assert config_of(driver)["HostConfig"]["LogConfig"] == {
        "Type": driver, "Config": {"max-size": str(10 << 20), "max-file": "2"}
    }  # fmt: skip


@pytest.mark.parametrize("driver", ["journald", "fluentd", ""])
def test_docker_log_drivers_that_do_not_write_to_files_are_not_overridden(driver: str) -> None:
    assert "LogConfig" not in config_of(driver)["HostConfig"]


def test_two_host_ports_can_map_to_the_same_container_port() -> None:
    ports = tuple(
        LaunchPort(f"p{host}", host, 80, protocol, "127.0.0.1")
        for host, protocol in ((1, Protocol.TCP), (2, Protocol.TCP), (1, Protocol.UDP))
    )
    config = config_of(ports=ports)
    assert config["ExposedPorts"] == {"80/tcp": {}, "80/udp": {}}
    assert config["HostConfig"]["PortBindings"] == {
        "80/tcp": [
            {"HostIp": "127.0.0.1", "HostPort": "1"},
            {"HostIp": "127.0.0.1", "HostPort": "2"},
        ],
        "80/udp": [{"HostIp": "127.0.0.1", "HostPort": "1"}],
    }
    on_host = config_of(ports=ports, docker=DockerOptions(network_mode="host"))
    assert "PortBindings" not in on_host["HostConfig"]


@pytest.mark.parametrize(
    ("mode", "network"), [("", "bridge"), ("default", "bridge"), ("own", "own")]
)
def test_mac_address_goes_where_the_api_version_expects_it(mode: str, network: str) -> None:
    config, mac = config_of(docker=DockerOptions(network_mode=mode)), "06:c0:be:00:00:01"
    assert with_mac_address(config, "", "1.44") == config
    assert with_mac_address(config, mac, "1.41") == config | {"MacAddress": mac}
    new = with_mac_address(config, mac, "1.44")
    assert new["HostConfig"]["NetworkMode"] == network
    assert new["NetworkingConfig"] == {"EndpointsConfig": {network: {"MacAddress": mac}}}


def test_confined_container_has_no_container_wide_mac_address() -> None:
    """Engine 29 refuses to create a container that has one."""
    network = LaunchNetwork(parent="cube0", gateway="10.210.0.1", address="10.210.0.2")
    launch = msgspec.structs.replace(LAUNCH, network=network)
    endpoint = Endpoint("06:c0:be:00:00:01")
    config = container_config(launch, MARKS, DockerSettings(), "json-file", endpoint)
    assert "MacAddress" not in with_mac_address(config, endpoint.mac_address, "1.52")


def test_error_lists_all_missing_permissions_and_the_container_can_start_once_they_are_granted() -> (
    None
):
    launch = msgspec.structs.replace(
        LAUNCH,
        mounts=(
            MountSpec(MountType.BIND, "/x", source="/etc"),
            MountSpec(MountType.FILESYSTEM, "/n", ":/n", fs_type="nfs"),
        ),
        docker=DockerOptions(
            privileged=True,
            network_mode="host",
            cap_add=("X", "CHOWN"),
            devices=("/dev/x",),
            gpus="all",
            metadata=True,
            security_opt=("label=x",),
            pid="host",
            sysctls={"net.core.somaxconn": "1024", "net.ipv4.ip_forward": "1"},
        ),
    )
    permissions = [
        permission for permission in ALLOW_WORDS if permission not in ("network", "volumes")
    ]
    with pytest.raises(DriverFailed) as failed:
        check_allowed(launch, ("network",))
    assert ", ".join(permissions) in failed.value.message
    assert "[drivers.docker] allow = [" + ", ".join(
        f'"{permission}"' for permission in permissions
    ) + "]" in (failed.value.message)
    check_allowed(launch, ALLOW_WORDS)


@pytest.mark.parametrize(
    "changes",
    [
        {"working_dir": "/srv/../proc/self/fd/8"},
        {"mounts": (MountSpec(type=MountType.BIND, source="/srv", target="/proc/self"),)},
    ],
)
def test_launch_cannot_use_proc_as_workdir_or_mount_target(
    changes: dict[str, object],
) -> None:
    with pytest.raises(DriverFailed) as failed:
        check_allowed(msgspec.structs.replace(LAUNCH, **changes), ALLOW_WORDS)
    assert (failed.value.code, failed.value.transient) == ("path_refused", False)


def test_joining_the_network_of_another_container_requires_the_host_network_permission() -> None:
    joined = DockerOptions(network_mode="container:database")
    assert required_privileges(joined, ()) == ("host_network", "network")
    assert required_privileges(DockerOptions(network_mode="mine"), ()) == ("network",)


@pytest.mark.parametrize("mode", ["", "bridge", "none", "default"])
def test_plain_container_needs_no_permissions(mode: str) -> None:
    options = DockerOptions(
        network_mode=mode,
        cap_drop=("ALL",),
        cap_add=("cap_chown",),
        gpus="0",
        security_opt=("no-new-privileges:true",),
    )
    check_allowed(msgspec.structs.replace(LAUNCH, docker=options), ())


# -- engine responses ------------------------------------------------------------------------------

START = (
    "failed to create shim task: OCI runtime create failed: runc create failed: unable to start "
)
PORT = "driver failed programming external connectivity on endpoint x (0caff367f4cb): "


@pytest.mark.parametrize(
    ("text", "code"),
    [
        ("No such image: nothere:1", "image_missing"),
        ("invalid reference format: repository name must be lowercase", "image_invalid"),
        (f'{START}container process: exec: "x": executable file not found in $PATH: unknown',
         "command_not_found"),
        (f'{START}container process: exec: "/x/y": stat /x/y: no such file or directory: unknown',
         "command_not_found"),
        (f'{START}container process: exec: "/etc/passwd": permission denied: unknown',
         "command_not_executable"),
        ("unable to find user x: no matching entries in passwd file", "user_missing"),
        ("network nonet not found", "network_missing"),
        ('invalid mount config for type "bind": bind source path does not exist: /nosuch',
         "mount_missing"),
        ('error gathering device information while adding custom device "/dev/x": no such file or '
         "directory", "device_missing"),
        ("failed to discover GPU vendor from CDI: no known GPU vendor found", "device_missing"),
        ("CDI device injection failed: unresolvable CDI devices nvidia.com/gpu=all", "device_missing"),
        (f"{PORT}Error starting userland proxy: listen tcp4 192.0.2.1:2: bind: cannot assign "
         "requested address", "address_missing"),
        (f"{PORT}Error starting userland proxy: listen tcp4 127.0.0.1:2: bind: address already in "
         "use", "port_taken"),
        (f"{PORT}Bind for 127.0.0.1:2 failed: port is already allocated", "port_taken"),
        ('error setting interface "veth0" MAC to "ca:e8:05:7a:5b:a6": address already in use',
         "still_running"),
        ("write /var/lib/docker/x: no space left on device", "disk_full"),
        ("client version 1.99 is too new. Maximum supported API version is 1.41", "engine_down"),
    ],
)  # fmt: skip
def test_known_engine_error_messages_map_to_error_codes(text: str, code: str) -> None:
    known = explain(text)
    assert known is not None
    assert known[0] == code


def test_engine_error_message_is_stripped_of_wrappers_and_truncated() -> None:
    text = f'{START}container process: exec: "x": executable file not found in $PATH: unknown'
    assert shorten(text) == 'exec: "x": executable file not found in $PATH'
    assert len(shorten("x" * 10_000)) == 500


def test_engine_connection_errors_get_human_readable_descriptions() -> None:
    nested = "('Connection aborted.', FileNotFoundError(2, 'No such file or directory'))"
    assert "installed" in describe(requests.ConnectionError(nested))
    assert "timed out" in describe(requests.ReadTimeout("Read timed out. (read timeout=2)"))
    assert "docker group" in describe(PermissionError(13, "Permission denied"))
    assert describe(OSError()) == "OSError"


@pytest.mark.parametrize(
    ("text", "ns"),
    [
        ("0001-01-01T00:00:00Z", 0),
        ("", 0),
        ("yesterday", 0),
        ("1970-01-01T00:00:01Z", 1_000_000_000),
        ("1970-01-01T00:00:00.000000001Z", 1),
        ("1970-01-01T00:00:00.5Z", 500_000_000),
        ("1970-01-01T01:00:00.25+01:00", 250_000_000),
        ("2026-11-23T14:50:10.345037708Z", 1_795_445_410_345_037_708),
    ],
)
def test_engine_timestamps_are_parsed_with_nanosecond_precision(text: str, ns: int) -> None:
    assert time_ns(text) == ns


def inspected(status: str, **state: Any) -> dict[str, Any]:
    base = {
        "Status": status,
        "ExitCode": 0,
        "OOMKilled": False,
        "Error": "",
        "StartedAt": "1970-01-01T00:00:01Z",
        "FinishedAt": "0001-01-01T00:00:00Z",
    }
    return {"Id": "abc", "State": base | state}


EXITED = Observation(
    task_id=TASK,
    attempt=1,
    state=RunState.EXITED,
    handle="abc",
    exit_code=0,
    started_at_ms=1000,
    finished_at_ms=2000,
)
END = "1970-01-01T00:00:02Z"


@pytest.mark.parametrize(
    ("reported", "wanted"),
    [
        (inspected("exited", FinishedAt=END), EXITED),
        (inspected("dead", FinishedAt=END), EXITED),
        (inspected("exited", FinishedAt=END, ExitCode=137, OOMKilled=True),
         msgspec.structs.replace(EXITED, exit_code=137, oom_killed=True, reason="oom_killed")),
        # The OOM killer killed only a child process.
        (inspected("exited", FinishedAt=END, OOMKilled=True), EXITED),
        # The container exited before the engine recorded its start.
        (inspected("exited", FinishedAt="1970-01-01T00:00:00.9Z"),
         msgspec.structs.replace(EXITED, finished_at_ms=1000)),
        (inspected("exited", FinishedAt=END, Error="x" * 999),
         msgspec.structs.replace(EXITED, reason="x" * 200)),
        (inspected("created"), Observation(task_id=TASK, attempt=1, state=RunState.GONE)),
        (inspected("removing"), Observation(task_id=TASK, attempt=1, state=RunState.GONE)),
        (inspected("paused"), Observation(task_id=TASK, attempt=1, state=RunState.RUNNING,
                                          handle="abc", reason="paused", started_at_ms=1000)),
    ],
)  # fmt: skip
def test_docker_inspect_output_is_converted_to_the_observed_task_status(
    reported: dict[str, Any], wanted: Observation
) -> None:
    assert observe(reported, TASK, 1) == wanted


@pytest.mark.parametrize(
    ("status", "code", "output", "health", "reported"),
    [
        ("none", 0, "", Health.NONE, ""),
        ("starting", 0, "fine", Health.UNKNOWN, ""),
        ("starting", 7, "", Health.UNKNOWN, "curl localhost → exit code 7"),
        ("healthy", 0, "fine", Health.HEALTHY, ""),
        ("unhealthy", 1, "a\n b\n", Health.UNHEALTHY, "curl localhost → exit code 1: a b"),
        ("unhealthy", -1, "exceeded 5s", Health.UNHEALTHY, "curl localhost → exceeded 5s"),
        ("a new word", 1, "", Health.NONE, ""),
    ],
)
def test_result_of_the_image_healthcheck_is_included_in_the_observed_task_status(
    status: str, code: int, output: str, health: Health, reported: str
) -> None:
    log = [{"ExitCode": 9, "Output": "older"}, {"ExitCode": code, "Output": output}]
    inspection = inspected("running", Health={"Status": status, "Log": log})
    inspection["Config"] = {"Healthcheck": {"Test": ["CMD", "curl", "localhost"]}}
    observation = observe(inspection, TASK, 1)
    assert (observation.health, observation.health_message) == (health, reported)
    before_the_first = inspected("running", Health={"Status": "starting", "Log": None})
    assert observe(before_the_first, TASK, 1).health is Health.UNKNOWN


@pytest.mark.parametrize(
    ("status", "health"),
    [
        ("Up 5 minutes", Health.NONE),
        ("Up 5 minutes (Paused)", Health.NONE),
        ("Up 1 second (health: starting)", Health.UNKNOWN),
        ("Up 2 days (healthy)", Health.HEALTHY),
        ("Up About a minute (unhealthy)", Health.UNHEALTHY),
    ],
)
def test_health_is_parsed_from_the_status_in_a_container_listing(
    status: str, health: Health
) -> None:
    assert listed_health({"Status": status}) is health


@pytest.mark.parametrize(
    ("name", "changes", "is_ours", "is_kept"),
    [
        ("cube-00ff-2", {}, True, False),
        ("cube-logs-00ff-2", {}, True, True),
        ("cube-00ff-2", {"cube.attempt": "1"}, True, False),  # restarted in the same container
        ("cube-00fe-2", {}, False, False),
        ("elsewhere", {}, False, False),
        ("cube-00ff-2", {"cube.node": "other"}, False, False),
        ("cube-00ff-2", {"cube.cluster": "other"}, False, False),
        ("cube-00ff-2", {"cube.attempt": "-2"}, False, False),
    ],
)
def test_container_belongs_to_this_node_only_if_labels_and_name_match(
    name: str, changes: dict[str, str], is_ours: bool, is_kept: bool
) -> None:
    labels = MARKS.labels(LAUNCH) | changes
    listed = {"Id": "abc", "Names": [f"/{name}"], "Labels": labels, "State": "exited"}
    found = MARKS.found(listed)
    assert (found is not None) == is_ours
    if found is not None:
        assert (found.task_id, found.attempt, found.is_kept) == (TASK, 2, is_kept)


# -- container names -------------------------------------------------------------------------------


class NameConflictEngine:
    """A fake engine whose first `busy_for` attempts to create a container hit a name conflict."""

    def __init__(self, busy_for: int) -> None:
        self.busy_for = busy_for
        self.started: list[str] = []

    def create_container_from_config(
        self, config: object, name: str, platform: object
    ) -> dict[str, str]:
        if self.busy_for > 0:
            self.busy_for -= 1
            conflict = requests.Response()
            conflict.status_code = 409
            raise docker.errors.APIError("Conflict", conflict, "the name is already in use")
        return {"Id": "abc"}

    def inspect_container(self, name: str) -> dict[str, Any]:
        if not self.started:
            raise docker.errors.NotFound("No such container")
        return inspected("running") | {"Config": {"Labels": MARKS.labels(LAUNCH)}}

    def start(self, container_id: str) -> None:
        self.started.append(container_id)


def test_start_retries_while_container_name_is_temporarily_in_use(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(containers, "NAME_RETRY_S", 0.0)
    engine = NameConflictEngine(busy_for=3)
    client = cast("docker.APIClient", engine)
    observation = containers.start(client, MARKS, LAUNCH, {})
    assert (observation.state, engine.started) == (RunState.RUNNING, ["abc"])
    client = cast("docker.APIClient", NameConflictEngine(busy_for=999))
    with pytest.raises(DriverFailed) as failed:
        containers.start(client, MARKS, LAUNCH, {})
    assert (failed.value.code, failed.value.transient) == ("engine_busy", True)


@pytest.mark.parametrize(
    ("text", "code", "part"),
    [
        ("dial tcp 127.0.0.1:7705: connect: connection refused", "registry_unreachable", "refused"),
        ("manifest unknown: manifest unknown", "image_unavailable", "no reachable node"),
        (
            "received unexpected HTTP status: 503 Service Unavailable",
            "image_unavailable",
            "from this cluster: no reachable node has the complete image",
        ),
        ("unexpected EOF", "image_unavailable", "from this cluster: unexpected EOF"),
        ("write /data/x: no space left on device", "disk_full", "free some space"),
    ],
)
def test_pull_failures_from_the_cluster_registry_are_transient(
    text: str, code: str, part: str
) -> None:
    failure = own_pull_failed("shop/web:1", text)
    assert (failure.code, failure.transient) == (code, True)
    assert "cannot pull shop/web:1 from this cluster" in failure.message
    assert part in failure.message
