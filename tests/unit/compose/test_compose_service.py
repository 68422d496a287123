"""Tests for converting compose services into groups and reporting where errors occur."""

from typing import Any

import pytest

from cube.model.job import RESTARTS_UNLIMITED, CheckType, DriverName, JobType, RestartCondition
from tests.unit.compose.composing import composed, errors, service, service_errors

WEB: dict[str, Any] = {"image": "nginx", "mem_limit": "64m"}


@pytest.mark.parametrize(
    ("tree", "path", "problem"),
    [
        ({"image": ["a"]}, "image", "must be text, not a list"),
        ({"image": "a b"}, "image", "is not accepted"),
        ({"command": "a 'b"}, "command", "cannot be split into words"),
        ({"command": {"a": 1}}, "command", "must be a list, not a table"),
        ({"command": [["a"]]}, "command[0]", "must be text, not a list"),
        ({"environment": ["=x"]}, "environment", "has a variable without a name"),
        ({"environment": {"A": [1]}}, "environment.A", "must be text or a number"),
        ({"deploy": {"replicas": 1 << 64}}, "deploy.replicas", "18446744073709551616 is out of range"),
        ({"deploy": {"replicas": "9" * 30}}, "deploy.replicas", "is out of range"),
        ({"deploy": {"replicas": "\uff13"}}, "deploy.replicas", "must be a whole number"),
        ({"deploy": {"replicas": 2.5}}, "deploy.replicas", "must be a whole number, not 2.5"),
        ({"restart": "on-failure:99999999999"}, "restart", "not 99999999999"),
        ({"stop_grace_period": "\uff13s"}, "stop_grace_period", "is not a duration"),
        ({"mem_limit": "\uff16\uff14m"}, "mem_limit", "is not a size"),
        ({"mem_limit": 1 << 63}, "mem_limit", "9223372036854775808 exceeds the maximum of 1 PiB"),
        ({"mem_limit": "2000t"}, "mem_limit", "exceeds the maximum of 1 PiB"),
        ({"mem_limit": -5}, "mem_limit", "-5 is not a size"),
        ({"environment": [1]}, "environment[0]", "must be NAME=VALUE"),
        ({"environment": "A=b"}, "environment", "must be a list, not text"),
        ({"environment": {"CUBE_JOB": "x"}}, "environment.CUBE_JOB", "is reserved for Cube"),
        ({"env_file": [1]}, "env_file[0]", "must be a map"),
        ({"env_file": [{}]}, "env_file[0].path", "is required"),
        ({"user": "a b"}, "user", "is not accepted"),
        ({"working_dir": "x"}, "working_dir", "is not accepted"),
        ({"stop_signal": "SIGNOPE"}, "stop_signal", "is not a signal"),
        ({"stop_grace_period": 10}, "stop_grace_period", "is not a duration (use a duration such as 1m30s"),
        ({"stop_grace_period": "10"}, "stop_grace_period", "is not a duration"),
        ({"stop_grace_period": "5y"}, "stop_grace_period", "is not a duration"),
        ({"stop_grace_period": "99999999999h"}, "stop_grace_period", "exceeds the maximum of ten years"),
        ({"privileged": "maybe"}, "privileged", "must be true or false"),
        ({"init": 3}, "init", "must be true or false"),
        ({"cap_add": ["a b"]}, "cap_add[0]", "is not accepted"),
        ({"dns": "nowhere"}, "dns", "is not an IP address"),
        ({"shm_size": "1x"}, "shm_size", "is not a size (use a number of bytes, or a size such as 64m"),
        ({"shm_size": -1}, "shm_size", "is not a size"),
        ({"mem_limit": "1m"}, "mem_limit", "is below 6MiB"),
        ({"mem_limit": "10m", "mem_reservation": "20m"}, "mem_limit", "less than deploy.resources"),
        ({"memswap_limit": "20m"}, "memswap_limit", "requires mem_limit"),
        ({"mem_limit": "30m", "memswap_limit": "20m"}, "memswap_limit", "requires mem_limit"),
        ({"secrets": ["nope"]}, "secrets[0]", '"nope" is not defined in the top-level secrets'),
        ({"configs": [{"target": "/a"}]}, "configs[0].source", "in the top-level configs"),
        ({"secrets": [1]}, "secrets[0]", "must be a map"),
        ({"secrets": "db"}, "secrets", "must be a list"),
        ({"pull_policy": "sometimes"}, "pull_policy", "is not accepted"),
        ({"extra_hosts": ["a"]}, "extra_hosts[0]", "is not accepted"),
        ({"labels": {"cube.x": "y"}}, 'labels."cube.x"', "is reserved for Cube"),
        ({"depends_on": ["wep"]}, "depends_on.wep", "there is no such service (did you mean `web`?)"),
        ({"depends_on": ["web"]}, "depends_on", "cannot refer to itself"),
        ({"depends_on": [[1]]}, "depends_on[0]", "must be a service name"),
        ({"depends_on": {"web": {"condition": "x"}}}, "depends_on.web.condition", "is not accepted"),
        ({"healthcheck": {"test": []}}, "healthcheck.test", "is required"),
        ({"healthcheck": {"test": ["curl", "x"]}}, "healthcheck.test", '"curl" is not a valid first item'),
        ({"healthcheck": {"test": ["CMD-SHELL"]}}, "healthcheck.test", "has no command"),
        ({"healthcheck": {"test": "a", "interval": "1ms"}}, "healthcheck.interval", "must be at least"),
        ({"healthcheck": {"test": "a", "retries": -1}}, "healthcheck.retries", "must be between"),
        ({"healthcheck": []}, "healthcheck", "must be a map, not a list"),
        ({"restart": "sometimes"}, "restart", 'accepted: "no", always'),
        ({"restart": "on-failure:x"}, "restart", "is not accepted"),
        ({"deploy": {"replicas": -1}}, "deploy.replicas", "must be between"),
        ({"deploy": {"replicas": "many"}}, "deploy.replicas", "must be a whole number"),
        ({"deploy": {"replicas": 2}, "scale": 3}, "scale", "conflicts with deploy.replicas = 2"),
        ({"deploy": {"mode": "globall"}}, "deploy.mode", "is not accepted"),
        ({"deploy": {"mode": "global", "replicas": 2}}, "deploy.replicas", "one task on every node"),
        ({"deploy": {"restart_policy": {"condition": "x"}}}, "deploy.restart_policy.condition", "any"),
        ({"deploy": {"update_config": {"order": "x"}}}, "deploy.update_config.order", "is not accepted"),
        ({"deploy": {"placement": {"constraints": ["node.colour==red"]}}},
         "deploy.placement.constraints[0]", "is not a supported attribute"),
        ({"deploy": {"placement": {"constraints": ["node.id ~ x"]}}},
         "deploy.placement.constraints[0]", "is not a valid constraint"),
        ({"deploy": {"placement": {"constraints": [{"a": 1}]}}},
         "deploy.placement.constraints[0]", "is not a valid constraint"),
        ({"deploy": {"resources": {"limits": {"cpus": "x"}}}},
         "deploy.resources.limits.cpus", "is not a valid number of cores"),
        ({"deploy": {"resources": {"limits": {"cpus": 0.1}, "reservations": {"cpus": 0.2}}}},
         "deploy.resources.limits.cpus", "less than deploy.resources.reservations.cpus"),
        ({"deploy": {"resources": {"reservations": {"devices": [{"capabilities": ["tpu"]}]}}}},
         "deploy.resources.reservations.devices[0].capabilities", "must include gpu"),
        ({"gpus": [{"count": 1}, {"count": 2}]}, "gpus[1].count", "only one device request"),
        ({"cpu_period": 100_000}, "cpu_period", "requires cpu_quota"),
        ({"cpu_period": 1, "cpu_quota": 1}, "cpu_period", "must be between 1000 and 1000000"),
        ({"platform": "windows/amd64"}, "platform", "Cube nodes run Linux"),
        ({"ports": ["http"]}, "ports[0]", '"http" is not a valid port mapping'),
        ({"ports": ["80:90:100"]}, "ports[0]", '"80" is not a valid IP address'),
        ({"ports": ["[fd00::1]:80:80"]}, "ports[0]", "specific IPv6 address"),
        ({"ports": ["[fd00::1]:80:80"]}, "ports[0]", "use the host's IPv4 address"),
        ({"ports": ["1-20002"]}, "ports[0]", "or a range of at most 20001 ports"),
        ({"ports": ["9-8"]}, "ports[0]", "or a range"),
        ({"ports": ["8000-8001:80-82"]}, "ports[0]", "differ in length"),
        ({"ports": ["80/sctp"]}, "ports[0].protocol", "is not accepted"),
        ({"ports": ["70000"]}, "ports[0].target", "must be between 1 and 65535"),
        ({"ports": [{"published": 1}]}, "ports[0].target", "is required"),
        ({"ports": [{"target": 1, "mode": "x"}]}, "ports[0].mode", "accepted: host, ingress"),
        ({"ports": [{"target": 1, "host_ip": "fd00::1"}]}, "ports[0].host_ip", "specific IPv6 address"),
        ({"ports": ["80:80", "80:81"]}, "ports[1]", "is already used by"),
        ({"ports": "80"}, "ports", "must be a list, not text"),
        ({"volumes": ["a:/b"]}, "volumes[0]", 'volume "a" is not defined at the top level'),
        ({"volumes": [{"type": "bind", "source": "/a", "target": "/b", "bind": {"propagation": "other"}}]},
         "volumes[0]", 'the option "other" is not supported'),
        ({"volumes": ["/a:/b:c:d"]}, "volumes[0]", "is not a valid volume specification"),
        ({"volumes": ["/a:b"]}, "volumes[0].target", "is not accepted"),
        ({"volumes": [{"type": "npipe", "source": "a", "target": "/b"}]}, "volumes[0].type", "accepted"),
        ({"volumes": [1]}, "volumes[0]", "must be a map, not a number"),
        ({"tmpfs": "/x:bind"}, "tmpfs", 'the option "bind" is not supported'),
        ({"tmpfs": "/x:size=lots"}, "tmpfs.size", "is not a size"),
        ({"tmpfs": "x"}, "tmpfs.target", "is not accepted"),
        ({"devices": ["a"]}, "devices[0]", "is not accepted"),
        ({"devices": [{"target": "/a"}]}, "devices[0].source", "is required"),
        ({"ulimits": {"nofile": {"soft": 9, "hard": 1}}}, "ulimits.nofile.soft", "is greater than hard"),
        ({"ulimits": {"nofile": [1]}}, "ulimits.nofile", "must be a number"),
        ({"ulimits": {"nofile": "x"}}, "ulimits.soft", "must be a whole number"),
        ({"network_mode": "service:db"}, "network_mode", "there is no service"),
        ({"network_mode": "container:db"}, "network_mode", "use service:NAME"),
        ({"network_mode": "host", "networks": ["default"]}, "networks", "conflicts with network_mode"),
        ({"networks": ["nope"]}, "networks", 'network "nope" is not defined'),
        ({"profiles": "a"}, "profiles", "must be a list"),
        ({"x-cube": []}, "x-cube", "must be a map, not a list"),
        ({"x-cube": {"cuont": 2}}, "x-cube.cuont", "unknown key (did you mean `count`?)"),
        ({"x-cube": {"update": {"canaries": 9}}}, "x-cube.update.canaries", "than deploy.replicas: 1"),
        ({"x-cube": {"checks": [{"type": "tcp", "port": "x"}]}}, "x-cube.checks[0].port", "no port named"),
    ],
)  # fmt: skip
def test_error_for_an_invalid_service_value_gives_the_path_of_the_key(
    tree: dict[str, Any], path: str, problem: str
) -> None:
    found = service_errors(tree)
    assert f"services.web.{path}" in found
    assert problem in found[f"services.web.{path}"]


@pytest.mark.parametrize(
    ("top", "path", "problem"),
    [
        ({"services": []}, "services", "must be a map, not a list"),
        ({"services": {}}, "services", "at least one service is required"),
        ({"services": {"a": None}}, "services.a", "is empty"),
        ({"services": {"a": []}}, "services.a", "must be a map"),
        ({"services": {"a": {}}}, "services.a.image", "is required"),
        ({"services": {"a": {"build": ["."]}}}, "services.a.build", "must be a map"),
        ({"services": {"a.b": WEB, "a_b": WEB}}, "services.a_b", "would be named a-b in Cube"),
        ({"services": {"a": {**WEB, "profiles": ["x"]}}}, "services", "none of their profiles is active"),
        ({"services": {f"s{n}": WEB for n in range(65)}}, "services", "the limit is 64"),
        ({"services": {"a": WEB, "b": {**WEB, "deploy": {"mode": "global"}}}, "x-cube": {"type": "batch"}},
         "x-cube.type", "conflicts with deploy.mode"),
        ({"services": {"a": WEB, "b": {**WEB, "deploy": {"mode": "global", "replicas": 2}}}},
         "services.b.deploy.replicas", "one task on every node"),
        ({"services": {"a": {**WEB, "deploy": {"mode": ["global"]}}}},
         "services.a.deploy.mode", "is not accepted"),
        ({"services": {"a": {**WEB, "deploy": {"mode": "global"}}}, "x-cube": {"type": "batch"}},
         "x-cube.type", "conflicts with deploy.mode"),
        ({"services": {"a": {**WEB, "depends_on": ["b"]}, "b": {**WEB, "profiles": ["x"]}}},
         "services.a.depends_on.b", "is disabled"),
        ({"services": {"a": {**WEB, "depends_on": ["b"]}, "b": {**WEB, "depends_on": ["a"]}}},
         "services.a.depends_on", "forms a cycle"),
        ({"services": {"a": WEB}, "name": "***"}, "name", "is not a valid project name"),
        ({"services": {"a": WEB}, "x-cube": {"groups": {}}}, "x-cube.groups", "unknown key"),
        ({"services": {"a": WEB}, "x-cube": {"priority": 101}}, "x-cube.priority", "must be between"),
        ({"services": {"a": WEB}, "x-cube": {"type": "cron"}}, "x-cube.cron", "by x-cube.type"),
        ({"services": {"a": WEB}, "x-cube": 1}, "x-cube", "must be a map"),
        ({"services": {"a": WEB}, "volumes": {"v": 1}}, "volumes.v", "must be a map"),
        ({"services": {"a": {**WEB, "secrets": [{"source": "s", "mode": "9"}]}},
          "secrets": {"s": {"external": True}}},
         "services.a.secrets[0].mode", "is not accepted"),
        ({"services": {"a": WEB}, "volumes": []}, "volumes", "must be a map"),
        ({"services": {"a": WEB}, "servces": {}}, "servces", "did you mean `services`?"),
        ({"services": {"a": {**WEB, "networks": ["n", "m"]}},
          "networks": {"n": {"external": True, "name": "host"}, "m": None}},
         "services.a.networks", "host conflicts with other networks"),
        ({"services": {"a": {**WEB, "volumes": ["../x:/y"], "ports": [{"target": 1, "x": 2}]}}},
         "services.a.ports[0].x", "unknown key"),
    ],
)  # fmt: skip
def test_error_for_an_invalid_top_level_value_gives_the_path_of_the_key(
    top: dict[str, Any], path: str, problem: str
) -> None:
    assert problem in errors(top)[path]


@pytest.mark.parametrize("text", ["[]", "text", "", "1", "null", "- a"])
def test_yaml_that_is_not_a_mapping_is_rejected_as_a_compose_file(text: str) -> None:
    assert "is not a compose file" in errors(text)["(file)"]


def test_all_compose_errors_are_reported_together() -> None:
    found = errors(
        {
            "services": {
                "a": {"image": "x", "use_api_socket": True, "user": "a b", "mem_limit": "1m"},
                "b": {"command": "x", "links": ["nope"], "ports": ["x"]},
            },
            "configs": {"c": {"file": "x"}},
        }
    )
    assert {
        "services.a.use_api_socket", "services.a.user", "services.a.mem_limit", "services.b.image",
        "services.b.depends_on.nope", "services.b.ports[0]",
    } <= set(found)  # fmt: skip


def test_commands_and_healthchecks_accept_string_and_list_forms() -> None:
    assert service({"command": "a 'b c' --d=\"e\""}).command == ("a", "b c", "--d=e")
    assert service({"entrypoint": ["a", 1, True, 2.5], "command": []}).entrypoint == (
        "a", "1", "true", "2.5",
    )  # fmt: skip
    assert service({"command": None}).command == ()
    for test, command in (
        ("curl -f localhost || exit 1", ("/bin/sh", "-c", "curl -f localhost || exit 1")),
        (["CMD-SHELL", "a | b"], ("/bin/sh", "-c", "a | b")),
        (["CMD", "a", "b"], ("a", "b")),
    ):
        (check,) = service({"healthcheck": {"test": test}}).checks
        assert (check.type, check.command) == (CheckType.EXEC, command)
        assert (check.interval_ms, check.timeout_ms, check.unhealthy_after) == (30_000, 30_000, 3)
    assert service({"healthcheck": {"test": ["NONE"]}}).checks == ()
    assert service({"healthcheck": {"disable": True}}).checks == ()
    assert service({"healthcheck": {"disable": True, "test": "a"}}).checks == ()


@pytest.mark.parametrize(
    ("restart", "policy", "attempts"),
    [
        ("no", RestartCondition.NEVER, 3), (False, RestartCondition.NEVER, 3),
        ("always", RestartCondition.ALWAYS, RESTARTS_UNLIMITED),
        ("unless-stopped", RestartCondition.ALWAYS, RESTARTS_UNLIMITED),
        ("on-failure", RestartCondition.ON_FAILURE, RESTARTS_UNLIMITED),
        ("on-failure:7", RestartCondition.ON_FAILURE, 7),
        (None, RestartCondition.ON_FAILURE, RESTARTS_UNLIMITED),
    ],
)  # fmt: skip
def test_restart_key_determines_the_restart_policy_and_the_number_of_attempts(
    restart: object, policy: RestartCondition, attempts: int
) -> None:
    found = service({"restart": restart}).restart
    assert (found.policy, found.attempts) == (policy, attempts)


@pytest.mark.parametrize(
    ("text", "size"),
    [(64, 64), ("64", 64), ("2k", 2048), ("2kb", 2048), ("2KiB", 2048), ("1.5m", 1_572_864),
     ("1gb", 1 << 30), ("1G", 1 << 30), ("10 mb", 10 << 20), ("7b", 7), (1e3, 1000)],
)  # fmt: skip
def test_compose_size_suffixes_are_powers_of_two(text: object, size: int) -> None:
    assert service({"shm_size": text}).docker.shm_size_bytes == size


@pytest.mark.parametrize(
    ("text", "ms"),
    [("10s", 10_000), ("1m30s", 90_000), ("1h5m30s20ms", 3_930_020), ("1.5s", 1_500), ("2500us", 2),
     ("0", 0), (0, 0), ("1d", 86_400_000), ("1w", 604_800_000)],
)  # fmt: skip
def test_compose_durations_are_parsed_into_milliseconds(text: object, ms: int) -> None:
    assert service({"stop_grace_period": text}).stop_timeout_ms == ms


def test_memory_and_cpu_keys_map_to_reservations_and_limits() -> None:
    def resources(**tree: Any) -> tuple[int, int, int, int]:
        found = service(tree)
        return (
            found.resources.expected.memory_bytes >> 20,
            found.memory_max_bytes >> 20,
            found.resources.expected.cpu_milli,
            found.cpu_max_milli,
        )

    def deploy(limits: dict[str, Any], reserved: dict[str, Any]) -> dict[str, Any]:
        return {"deploy": {"resources": {"limits": limits, "reservations": reserved}}}

    assert resources() == (64, 0, 100, 0)
    assert resources(mem_limit="32m") == (32, 32, 100, 0)
    assert resources(mem_limit="2g") == (64, 2048, 100, 0)
    swapping = service({"mem_limit": "32m", "memswap_limit": "48m"})
    assert swapping.docker.memory_swap_bytes == 16 << 20
    assert resources(mem_limit="32m", memswap_limit="32m") == (32, 32, 100, 0)
    assert resources(mem_reservation="80m") == (80, 0, 100, 0)
    assert resources(mem_limit="90m", mem_reservation="80m") == (80, 90, 100, 0)
    assert resources(cpus=2) == (64, 0, 100, 2000)
    assert resources(cpus="0.05") == (64, 0, 50, 50)
    assert resources(cpu_quota=50_000) == (64, 0, 100, 500)
    assert resources(cpu_quota=50_000, cpu_period=25_000) == (64, 0, 100, 2000)
    assert resources(cpu_quota=-1) == (64, 0, 100, 0)
    assert resources(**deploy({"memory": "1G", "cpus": "1.5"}, {"memory": "512M", "cpus": 0.5})) == (
        512, 1024, 500, 1500,
    )  # fmt: skip
    assert resources(mem_limit="32m", **deploy({"memory": "33m"}, {})) == (33, 33, 100, 0)


def test_deploy_mode_determines_the_job_type() -> None:
    def type_of(*modes: str | None, **x_cube: Any) -> JobType:
        services = {f"s{n}": {**WEB, "deploy": {"mode": mode}} for n, mode in enumerate(modes)}
        return composed({"services": services, "x-cube": x_cube}).spec.type

    assert type_of("replicated", None) is JobType.SERVICE
    assert type_of("global", "global") is JobType.SYSTEM
    assert type_of("global", type="system") is JobType.SYSTEM
    assert type_of("replicated-job") is JobType.BATCH
    assert type_of(None, type="batch") is JobType.BATCH
    assert type_of(None, type="cron", cron={"schedule": "0 3 * * *"}) is JobType.CRON


def test_settings_in_the_cube_extension_take_precedence_over_standard_compose_keys() -> None:
    group = service(
        {
            "mem_limit": "64m",
            "environment": {"A": "1", "B": "2"},
            "ports": ["80"],
            "x-cube": {
                "env": {"B": "3", "C": {"secret": "c"}},
                "resources": {"disk": "1GiB"},
                "ports": {"80": {"host": 8080}},
                "placement": {"policy": "binpack"},
            },
        }
    )
    assert group.env["A"] == "1"
    assert group.env["B"] == "3"
    assert group.resources.assumed_memory_bytes == 64 << 20
    assert group.resources.disk_bytes == 1 << 30
    assert (group.ports["80"].target, group.ports["80"].host) == (80, 8080)
    job = composed({"services": {"a": {"command": "x", "x-cube": {"driver": "process"}}},
                    "x-cube": {"name": "other", "priority": 3, "meta": {"a": "b"}}}).spec  # fmt: skip
    assert (job.name, job.priority, job.meta) == ("other", 3, {"a": "b"})
    assert job.groups["a"].driver is DriverName.PROCESS


def test_job_name_is_derived_from_the_project_name() -> None:
    from tests.unit.compose.composing import around

    web = {"services": {"a": WEB}}
    assert composed(web).spec.name == "shop"
    assert composed(web, around({"COMPOSE_PROJECT_NAME": "Other_One"})).spec.name == "other-one"
    assert composed({**web, "name": "My App"}, around()).spec.name == "my-app"


def test_compose_profiles_environment_variable_selects_the_active_services() -> None:
    from tests.unit.compose.composing import around

    file = {
        "services": {
            "a": WEB,
            "b": {**WEB, "profiles": ["x", "y"]},
            "c": {**WEB, "profiles": ["z"]},
        }
    }
    assert list(composed(file).spec.groups) == ["a"]
    assert list(composed(file, around({"COMPOSE_PROFILES": "w, y"})).spec.groups) == ["a", "b"]
    assert list(composed(file, around({"COMPOSE_PROFILES": "*"})).spec.groups) == ["a", "b", "c"]


def test_optional_dependency_on_an_inactive_service_is_dropped() -> None:
    file = {
        "services": {
            "a": {**WEB, "depends_on": {"b": {"required": False}, "c": None}},
            "b": {**WEB, "profiles": ["x"]},
            "c": WEB,
        }
    }
    assert composed(file).spec.groups["a"].depends_on == ("c",)


def test_external_secrets_and_configs_become_file_mounts() -> None:
    group = service(
        {
            "secrets": [
                "db",
                {"source": "key", "target": "/etc/key.pem", "mode": 0o440, "uid": "7"},
            ],
            "configs": [
                "site",
                {"source": "site", "target": "/etc/site", "gid": 9, "mode": "0400"},
            ],
        },
        secrets={"db": {"external": True}, "key": {"external": True, "name": "tls-key"}},
        configs={"site": {"external": {"name": "nginx.conf"}}},
    )
    assert [(m.type.value, m.source, m.target, m.mode, m.uid, m.gid) for m in group.mounts] == [
        ("secret", "db", "/run/secrets/db", 0o444, None, None),
        ("secret", "tls-key", "/etc/key.pem", 0o440, 7, None),
        ("config", "nginx.conf", "/site", 0o444, None, None),
        ("config", "nginx.conf", "/etc/site", 0o400, None, 9),
    ]
