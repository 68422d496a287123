"""Tests for building task start requests, deciding on restarts and tracking health checks."""

from typing import Any

import msgspec
import pytest

from cube.model.ids import TaskId
from cube.model.job import (
    CheckSpec,
    CheckType,
    DockerOptions,
    JobType,
    MountSpec,
    MountType,
    Protocol,
    RestartPolicy,
    SecretRef,
)
from cube.model.launch import Launch, LaunchFile, LaunchNetwork, LaunchValue
from cube.model.lifecycle import Health, TaskState
from cube.model.storage.stored_values import StoredKind, StoredRef
from cube.model.task import HistoryEntry, TaskPort
from cube.worker.core.health import (
    CheckState,
    adopted_checks,
    changed_checks,
    fresh_checks,
    overall,
)
from cube.worker.core.launch import LaunchRefused, build_launch
from cube.worker.core.restart import Final, RestartAfter, after_end, restart_times, spread_ms
from tests.support import builders
from tests.support.worker.machine import make_task
from tests.support.worker.parts import NODE, launch_of


def test_task_environment_has_the_documented_cube_variables() -> None:
    env = launch_of("docker", env={"A": "b", "CUBE_SLOT": "99", "CUBE_FENCE": "99"}).env
    assert env == {
        "A": "b",
        "CUBE_JOB": "web",
        "CUBE_GROUP": "g",
        "CUBE_TASK_ID": "task-1",
        "CUBE_TASK_NAME": "web.g.2",
        "CUBE_SLOT": "2",
        "CUBE_JOB_VERSION": "7",
        "CUBE_NODE": "node-a",
        "CUBE_FENCE": "41",
        "CUBE_PORT_MY_HTTP": "80",
        "CUBE_HOST_PORT_MY_HTTP": "20001",
        "CUBE_ADDR_MY_HTTP": "10.0.0.1:20001",
        "CUBE_PORT_DNS": "20002",
        "CUBE_HOST_PORT_DNS": "20002",
        "CUBE_ADDR_DNS": "10.0.0.1:20002",
    }


def test_process_task_listens_directly_on_its_host_port() -> None:
    launch = launch_of("process")
    assert [port.target for port in launch.ports] == [20_001, 20_002]
    assert launch.env["CUBE_PORT_MY_HTTP"] == "20001"


def test_loopback_port_is_bound_and_advertised_on_loopback() -> None:
    port = TaskPort("db", 5432, 5432, Protocol.TCP, "127.0.0.1")
    launch = build_launch(make_task(ports=(port,)), builders.group(), 1, NODE)
    assert isinstance(launch, Launch)
    assert [port.address for port in launch.ports] == ["127.0.0.1"]
    assert launch.env["CUBE_ADDR_DB"] == "127.0.0.1:5432"


@pytest.mark.parametrize(("driver", "told"), [("process", "192.168.1.2"), ("docker", "10.0.0.1")])
def test_ports_behind_nat_are_bound_to_the_local_address(driver: str, told: str) -> None:
    launch = launch_of(driver, msgspec.structs.replace(NODE, local="192.168.1.2"))
    assert {port.address for port in launch.ports} == {"192.168.1.2"}
    assert launch.env["CUBE_ADDR_DNS"] == f"{told}:20002"


def test_ipv6_address_in_task_environment_is_bracketed() -> None:
    node = msgspec.structs.replace(NODE, advertise="fd00::1")
    assert launch_of("process", node).env["CUBE_ADDR_DNS"] == "[fd00::1]:20002"


@pytest.mark.parametrize(("most", "limit"), [(0, 0), (128 << 20, 128 << 20)])
@pytest.mark.parametrize("driver", ["docker", "process"])
def test_cpu_and_memory_reservations_are_passed_to_the_driver_separately_from_limits(
    driver: str, most: int, limit: int
) -> None:
    launch = launch_of(driver, memory_max_bytes=most, cpu_max_milli=500, pids=7)
    assert (launch.memory_bytes, launch.memory_limit_bytes) == (64 << 20, limit)
    assert (launch.cpu_milli, launch.cpu_max_milli, launch.pids_limit) == (100, 500, 7)
    assert launch.attempt == 3


def test_task_cannot_start_if_a_secret_or_config_it_references_is_missing() -> None:
    group = builders.group(env={"P": SecretRef("db")})
    for uses in ({}, {"secret/db": 0}, {"config/db": 1}):
        result = build_launch(make_task(), group, 1, NODE, uses=uses)
        assert isinstance(result, LaunchRefused)
        assert result.code == "secret_missing"
        assert "secret db is missing; run `cube secret set db`" in result.message
    mounted = builders.group(mounts=(MountSpec(MountType.CONFIG, "/run/x", "c"),))
    result = build_launch(make_task(), mounted, 1, NODE, uses={"secret/c": 1})
    assert isinstance(result, LaunchRefused)
    assert result.code == "config_missing"


def test_task_start_request_references_secrets_and_configs_without_their_values() -> None:
    mounts = (
        MountSpec(MountType.SECRET, "/run/secrets/key", "tls", True, 0, 0o440, 101, 0),
        MountSpec(MountType.CONFIG, "/etc/app.toml", "app", True, 0, 0o444),
        MountSpec(MountType.VOLUME, "/data", "data"),
    )
    group = builders.group(
        env={"A": "plain", "P": SecretRef("db")},
        mounts=mounts,
        docker=DockerOptions(registry_secret="login"),
    )
    uses = {"secret/db": 2, "secret/tls": 1, "config/app": 7, "secret/login": 0}
    launch = build_launch(make_task(driver="docker"), group, 1, NODE, uses=uses)
    assert isinstance(launch, Launch)
    assert launch.env["A"] == "plain"
    assert "P" not in launch.env
    assert launch.env_from == {"P": LaunchValue(StoredRef(StoredKind.SECRET, "db"), 2)}
    assert launch.login_from == LaunchValue(StoredRef(StoredKind.SECRET, "login"), 0)
    assert launch.mounts == mounts[2:]
    assert launch.files == (
        LaunchFile(
            value=LaunchValue(StoredRef(StoredKind.SECRET, "tls"), 1),
            target="/run/secrets/key", mode=0o440, uid=101, gid=0,
        ),
        LaunchFile(
            value=LaunchValue(StoredRef(StoredKind.CONFIG, "app"), 7),
            target="/etc/app.toml", mode=0o444,
        ),
    )  # fmt: skip
    assert launch.env["CUBE_SECRETS_DIR"] == "/run/secrets"
    assert launch.env["CUBE_CONFIGS_DIR"] == "/run/configs"


def test_restart_delays_double_with_jitter_and_have_a_minimum() -> None:
    policy = RestartPolicy(attempts=100, delay_ms=1000, max_delay_ms=8000)
    for restarts, delay_ms in enumerate((1000, 2000, 4000, 8000, 8000)):
        verdict = after_end(policy, JobType.SERVICE, False, 0, restarts, TaskId("t"), restarts + 1)
        assert isinstance(verdict, RestartAfter)
        assert delay_ms <= verdict.delay_ms <= delay_ms * 1.1
    no_delay = RestartPolicy(delay_ms=0)
    verdict = after_end(no_delay, JobType.SERVICE, False, 0, 0, TaskId("t"), 1)
    assert isinstance(verdict, RestartAfter)
    assert verdict.delay_ms >= 100


def test_task_fails_without_restart_when_policy_allows_zero_attempts() -> None:
    verdict = after_end(RestartPolicy(attempts=0), JobType.SERVICE, False, 0, 0, TaskId("t"), 1)
    assert verdict == Final(TaskState.FAILED, exhausted=True)


def test_jitter_is_deterministic_and_within_its_range() -> None:
    spreads = [spread_ms(f"task-{n}", 50) for n in range(200)]
    assert spreads == [spread_ms(f"task-{n}", 50) for n in range(200)]
    assert min(spreads) >= 0
    assert max(spreads) <= 50
    assert len(set(spreads)) > 25


def test_restart_times_are_derived_from_the_task_history() -> None:
    history = tuple(
        HistoryEntry(TaskState.RUNNING, at_ms, attempt)
        for at_ms, attempt in ((1000, 1), (2000, 2), (2500, 2), (9000, 3))
    )
    assert restart_times(make_task(history=history), 10_000, 500) == [-7500, -500]


def check(**changes: Any) -> CheckSpec:
    return CheckSpec("c", CheckType.EXEC, command=("x",), **changes)


def test_extra_probes_before_the_first_interval_do_not_count_as_failures() -> None:
    state = fresh_checks(builders.group(checks=(check(interval_ms=10_000),)), 0)["c"]
    counted = []
    while state.status is Health.UNKNOWN:
        now_ms, before = state.due_ms, state.failures
        state.on_result(False, "no", now_ms, 500)
        if state.failures > before:
            counted.append(now_ms)
    assert counted == [10_000, 20_000, 30_000]
    assert state.status is Health.UNHEALTHY


@pytest.mark.parametrize("start_period_ms", [0, 45_000])
@pytest.mark.parametrize("ready_ms", [200, 30_200, 46_000, 61_000, 89_000])
def test_slow_starter_is_healthy_within_half_a_second_whatever_the_interval(
    start_period_ms: int, ready_ms: int
) -> None:
    spec = check(interval_ms=30_000, start_period_ms=start_period_ms)
    state = fresh_checks(builders.group(checks=(spec,)), 0)["c"]
    now_ms = 0
    while state.status is Health.UNKNOWN:
        now_ms = state.due_ms
        state.on_result(now_ms >= ready_ms, "no", now_ms, 500)
    assert state.status is Health.HEALTHY
    assert now_ms - ready_ms <= 500
    assert state.due_ms == now_ms + 30_000


def test_check_becomes_healthy_only_after_enough_consecutive_passes() -> None:
    state = fresh_checks(builders.group(checks=(check(healthy_after=3),)), 0)["c"]
    for answer in (True, True, False, True, True):
        state.on_result(answer, "", state.due_ms, 500)
    assert overall({"c": state}) is Health.UNKNOWN
    state.on_result(True, "", state.due_ms, 500)
    assert overall({"c": state}) is Health.HEALTHY


def test_health_check_becomes_unhealthy_at_its_threshold_and_can_recover() -> None:
    state = CheckState(check(unhealthy_after=2), due_ms=0, grace_until_ms=0)
    statuses = []
    for now_ms in range(0, 30_000, 10_000):
        state.on_result(False, "no", now_ms, 500)
        statuses.append(state.status)
    assert statuses == [Health.UNKNOWN, Health.UNHEALTHY, Health.UNHEALTHY]
    state.on_result(True, "", 30_000, 500)
    assert state.status is Health.HEALTHY


def test_check_of_an_adopted_healthy_task_starts_healthy_and_gets_no_start_period() -> None:
    group = builders.group(checks=(check(unhealthy_after=1, start_period_ms=60_000),))
    state = adopted_checks(group, Health.HEALTHY, 100)["c"]
    assert (state.status, overall({"c": state})) == (Health.HEALTHY, Health.HEALTHY)
    state.on_result(False, "no", 100, 500)
    assert state.status is Health.UNHEALTHY
    assert adopted_checks(group, Health.UNHEALTHY, 100)["c"].status is Health.UNKNOWN


def test_update_resets_only_the_checks_that_changed() -> None:
    other = msgspec.structs.replace(check(), name="d")
    checks = fresh_checks(builders.group(checks=(check(), other)), 0)
    changed = msgspec.structs.replace(other, interval_ms=1)
    after = changed_checks(checks, builders.group(checks=(check(), changed)), 5)
    assert after["c"] is checks["c"]
    assert after["d"] is not checks["d"]
    assert changed_checks(checks, builders.group(), 5) == {}


@pytest.mark.parametrize(
    ("statuses", "whole"),
    [
        ([], Health.NONE),
        ([Health.HEALTHY, Health.HEALTHY], Health.HEALTHY),
        ([Health.HEALTHY, Health.UNKNOWN], Health.UNKNOWN),
        ([Health.UNKNOWN, Health.UNHEALTHY], Health.UNHEALTHY),
    ],
)
def test_task_health_is_that_of_its_worst_check(statuses: list[Health], whole: Health) -> None:
    checks = {
        str(n): CheckState(check(), due_ms=0, grace_until_ms=0, status=status)
        for n, status in enumerate(statuses)
    }
    assert overall(checks) is whole


def test_container_gets_the_dns_names_and_networks_of_its_group() -> None:
    launch = launch_of("docker", aliases=("database",))
    names = (
        "g",
        "database",
        "g.web",
        "database.web",
        "g.web.cube",
        "database.web.cube",
        "2.g",
        "tasks.g",
        "web_g",
        "web-g-3",
    )
    # By default, the task joins its job's network.
    assert launch.network == LaunchNetwork(names, ("web",))
    named = launch_of("docker", networks=("front", "back")).network
    assert named is not None
    assert named.networks == ("front", "back")


def test_process_tasks_and_containers_on_the_host_network_do_not_join_a_cube_network() -> None:
    assert launch_of("process").network is None
    assert launch_of("docker", docker=DockerOptions(network_mode="host")).network is None
