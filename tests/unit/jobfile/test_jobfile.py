"""Tests for parsing job files: accepted syntax, defaults and error messages."""

import importlib.resources
import json
from pathlib import Path

import pytest

from cube.jobfile.read import parse_json, parse_toml, parse_tree
from cube.jobfile.render import diff, render
from cube.model.errors import BadConfig
from cube.model.job import (
    CheckType,
    Constraint,
    CronSpec,
    DriverName,
    JobType,
    MountSpec,
    MountType,
    Operator,
    PlacementPolicy,
    PortSpec,
    Protocol,
    RestartCondition,
    SecretRef,
    Ulimit,
    UpdateOrder,
)
from cube.model.resources import Resources
from tests.support.jobfile_mistakes import GROUP, ONE_ERROR, PLACE, PROCESS

EXAMPLES = importlib.resources.files("cube") / "examples"

MINIMAL = """
name = "shop"
type = "service"
[groups.web]
image = "nginx"
"""

WHOLE_PAGE = (Path(__file__).parents[1] / "whole_page.toml").read_text()


def errors_of(text: str) -> list[tuple[str, str, str]]:
    with pytest.raises(BadConfig) as caught:
        parse_toml(text.encode())
    return [(error.path, error.problem, error.hint) for error in caught.value.errors]


@pytest.mark.parametrize("name", ["hello", "shop", "batch", "everywhere", "nightly"])
def test_every_example_job_parses_and_round_trips(name: str) -> None:
    spec = parse_toml((EXAMPLES / f"{name}.toml").read_bytes())
    assert parse_tree(render(spec)) == spec
    assert parse_json(json.dumps(render(spec)).encode()) == spec


def test_compose_example_is_included_in_the_package() -> None:
    assert (EXAMPLES / "compose.yaml").is_file()


def test_minimal_service_job_gets_default_settings() -> None:
    spec = parse_toml(MINIMAL.encode())
    group = spec.groups["web"]
    assert (spec.name, spec.type, spec.priority) == ("shop", JobType.SERVICE, 50)
    assert (group.count, group.driver) == (1, DriverName.DOCKER)
    assert group.resources == Resources(assumed_cpu_milli=100, assumed_memory_bytes=64 << 20)
    assert (group.cpu_max_milli, group.memory_max_bytes, group.pids) == (0, 0, 1024)
    assert (group.stop_signal, group.stop_timeout_ms, group.shutdown_delay_ms) == (
        "", 10_000, 0,
    )  # fmt: skip
    assert (group.restart.policy, group.reschedule.attempts) == (RestartCondition.ALWAYS, 0)
    assert group.placement.policy is None


@pytest.mark.parametrize("job_type", ["batch", "cron"])
def test_batch_and_cron_jobs_default_to_restart_on_failure(job_type: str) -> None:
    text = MINIMAL.replace("service", job_type)
    if job_type == "cron":
        text += '[cron]\nschedule = "0 3 * * MON-FRI"\ntimezone = "Europe/Berlin"\n'
    spec = parse_toml(text.encode())
    assert spec.groups["web"].restart.policy is RestartCondition.ON_FAILURE
    assert spec.groups["web"].reschedule.attempts == 1
    if job_type == "cron":
        assert spec.cron == CronSpec("0 3 * * MON-FRI", "Europe/Berlin")


def test_process_group_with_a_port_gets_a_default_shutdown_delay() -> None:
    spec = parse_toml((EXAMPLES / "hello.toml").read_bytes())
    group = spec.groups["web"]
    assert group.shutdown_delay_ms == 2_000
    assert group.ports == {"http": PortSpec(target=0, host=0)}
    assert group.checks[0].name == "http"
    assert (group.checks[0].interval_ms, group.checks[0].timeout_ms) == (1_000, 2_000)


def test_comprehensive_job_file_is_parsed_into_the_expected_spec() -> None:
    groups = parse_toml(WHOLE_PAGE.encode()).groups
    assert groups["db"].env_services == {"STOCK": "stock.db.5432"}
    group = groups["web"]
    assert group.env == {
        "LOG_LEVEL": "info",
        "DB_PASSWORD": SecretRef("db-password"),
        "N": "3",
        "F": "1.5",
        "ON": "true",
    }
    assert group.mounts[1:] == (
        MountSpec(MountType.SECRET, "/etc/tls/key.pem", "tls-key", True, 0, 0o440, 101, 0),
        MountSpec(MountType.CONFIG, "/run/configs/nginx.conf", "nginx.conf", True, 0, 0o444),
    )
    assert group.command == ("nginx", "-g", "daemon off;")
    assert group.resources == Resources(250, 128 << 20, 100 << 20)
    assert (group.cpu_max_milli, group.memory_max_bytes, group.pids) == (1000, 256 << 20, 256)
    assert group.checks[0].type is CheckType.HTTP
    assert group.checks[0].start_period_ms == 10_000
    assert group.update.order is UpdateOrder.STOP_FIRST
    assert group.ulimits == (Ulimit("core", 0, -1), Ulimit("nofile", 1024, 1024))
    assert group.docker.ulimits == (Ulimit("memlock", -1, -1),)
    assert group.docker.shm_size_bytes == 64 << 20
    assert group.placement.policy is PlacementPolicy.SPREAD
    assert group.placement.constraints[1:4] == (
        Constraint("node.arch", Operator.IN, ("amd64", "arm64")),
        Constraint("node.name", Operator.MATCHES, "^web-[0-9]+$"),
        Constraint("driver.docker.version", Operator.GE, "20"),
    )
    assert group.placement.affinities[0].weight == 50


def test_secrets_and_configs_of_a_process_task_are_mounted_under_their_own_names_by_default() -> (
    None
):
    mounts = """command = ["c"]
mounts = [
  { type = "secret", source = "a" }, { type = "config", source = "a" },
  { type = "secret", source = "b", target = "other", mode = "440" },
]
"""
    group = parse_toml((PROCESS + mounts).encode()).groups["g"]
    assert group.mounts == (
        MountSpec(MountType.SECRET, "a", "a", True, 0, 0o400),
        MountSpec(MountType.CONFIG, "a", "a", True, 0, 0o444),
        MountSpec(MountType.SECRET, "other", "b", True, 0, 0o440),
    )


def test_json_job_accepts_plain_numbers_and_treats_null_as_unset() -> None:
    tree = {
        "name": "a",
        "type": "service",
        "cron": None,
        "groups": {
            "g": {"image": "i", "stop_timeout": 2.5, "resources": {"memory": 1 << 26, "cpu": 1}}
        },
    }
    group = parse_json(json.dumps(tree).encode()).groups["g"]
    assert (group.stop_timeout_ms, group.resources.memory_bytes) == (2_500, 1 << 26)
    assert group.resources.cpu_milli == 1_000


def test_unnamed_health_checks_are_named_after_their_type_and_numbered() -> None:
    text = MINIMAL + "ports.http.target = 80\n"
    text += '[[groups.web.checks]]\nname = "tcp-2"\ntype = "tcp"\nport = "http"\n'
    text += '[[groups.web.checks]]\ntype = "tcp"\nport = "http"\n' * 2
    checks = parse_toml(text.encode()).groups["web"].checks
    assert [check.name for check in checks] == ["tcp-2", "tcp", "tcp-3"]


def test_health_check_without_a_port_uses_the_only_tcp_port() -> None:
    ports = 'ports = { dns = { target = 53, protocol = "udp" }, web = { target = 80 } }\n'
    checks = 'checks = [{ type = "http" }, { type = "exec", command = ["true"] }]\n'
    text = 'name = "j"\ntype = "service"\n[groups.g]\nimage = "i"\n' + ports + checks
    job = parse_toml(text.encode())
    assert [check.port for check in job.groups["g"].checks] == ["web", ""]


def test_default_update_deadline_grows_with_the_health_check_start_period_and_minimum_healthy_time() -> (
    None
):
    start = 'ports.p.target = 80\nchecks = [{ type = "tcp", start_period = "10m" }]'
    for key, minutes in (
        ("", 5),
        (start, 20),
        ('update.min_healthy = "1h"', 120),
        ('stop_timeout = "1h"', 5),
    ):
        spec = parse_toml(f"{MINIMAL}{key}\n".encode())
        assert spec.groups["web"].update.deadline_ms == minutes * 60_000
        assert parse_tree(render(spec)) == spec


def test_default_max_restart_delay_is_at_least_the_initial_delay() -> None:
    text = MINIMAL + 'restart.delay = "5m"\n'
    assert parse_toml(text.encode()).groups["web"].restart.max_delay_ms == 300_000


@pytest.mark.parametrize(("text", "path", "words"), ONE_ERROR, ids=range(len(ONE_ERROR)))
def test_single_job_file_mistake_produces_one_error_with_its_path(
    text: str, path: str, words: str
) -> None:
    found = errors_of(text)
    matching = [error for error in found if error[0] == path]
    assert matching, found
    assert words in f"{matching[0][1]} {matching[0][2]}"
    # A mistake produces a second error only if it is a misspelling of a required key.
    assert len(found) == 1 or "secrt" in text, found


def test_all_job_file_errors_are_reported_together() -> None:
    found = errors_of("""
nam = "x"
type = "service"
[groups.web]
count = -1
imge = "nginx"
[groups.web.ports.http]
hst = 80
""")
    assert [error[0] for error in found] == [
        "name", "groups.web.count", "groups.web.image", "groups.web.ports.http.target",
        "groups.web.ports.http.hst", "groups.web.imge", "nam",
    ]  # fmt: skip


def test_dependency_cycle_error_lists_the_groups_in_the_cycle() -> None:
    text = 'name = "j"\ntype = "service"\n'
    for name, target in [("x", "a"), ("a", "b"), ("b", "j/c"), ("c", "a")]:
        text += f'[groups.{name}]\nimage = "i"\ndepends_on = ["{target}"]\n'
    assert errors_of(text) == [("groups.a.depends_on", "forms a cycle: a → b → c → a", "")]


def test_static_host_port_must_be_unique_per_job_and_protocol() -> None:
    two = GROUP + "ports.a = { target = 53, host = 53 }\n"
    parse_toml((two + "ports.b = { target = 53, host = 53, protocol = 'udp' }").encode())
    found = errors_of(two + '[groups.h]\nimage = "i"\nports.c = { target = 1, host = 53 }')
    assert [error[0] for error in found] == ["groups.h.ports.c.host"]


def test_aliases_networks_ingress_rules_and_published_ports_are_all_parsed() -> None:
    text = (
        GROUP
        + """
aliases = ["my_db", "Redis"]
networks = ["shop_front", "shop"]
ingress = "Shop.example.com/Cart"
ports.http = { target = 80, publish = 8080 }
ports.dns = { target = 53, publish = 8080, protocol = "udp" }
ports.admin = { target = 81, host = 8081, address = "127.0.0.1" }
"""
    )
    group = parse_toml(text.encode()).groups["g"]
    assert (group.aliases, group.networks) == (("my_db", "Redis"), ("shop_front", "shop"))
    assert group.ingress == ("shop.example.com/Cart",)
    assert group.ports == {
        "http": PortSpec(80, publish=8080),
        "dns": PortSpec(53, 0, Protocol.UDP, 8080),
        "admin": PortSpec(81, 8081, address="127.0.0.1"),
    }
    on_host = 'docker.network_mode = "host"\naliases = ["a"]\nports.x = { target = 1, publish = 1 }'
    # a container on the host network may have aliases and published ports, just like a process task
    parse_toml((GROUP + on_host).encode())


def test_port_of_a_container_on_the_host_network_needs_no_target() -> None:
    parse_toml((GROUP + "docker.network_mode = 'host'\nports.http.host = 0").encode())


@pytest.mark.parametrize(
    ("data", "path", "words"),
    [
        (b'{"name": ', "(file)", "line 1, column 10"),
        (b'{"a": 1}\n}', "(file)", "line 2, column 1"),
        (b"\xff", "(file)", "line 1, column 1"),
        (b'{\n"a": "\xff"}', "(file)", "line 2, column 7"),
        (b"[" * 100_000, "(file)", "nested too deeply"),
        (b'{"a":' * 50_000, "(file)", "is not "),  # Python 3.14 has the stack to reach the end
        (b"[]", "(file)", "must be a table, not a list"),
        (b"null", "(file)", "must be a table"),
        (b" " * 6_000_000, "(file)", "the limit is 5242880"),
        (b"[" + b"1," * 600_000, "(file)", "more than 524288 keys and values"),
        (b'{"name": "a", "name": "b"}', "name", "more than once"),
        (b'{"priority": NaN}', "priority", "whole number, not nan"),
        (b'{"priority": 1e999}', "priority", "whole number, not inf"),
        (b'{"priority": -' + b"9" * 9999 + b"}", "priority", "very large number"),
        (b'{"name": "\\ud800"}', "name", "control character"),
    ],
)
def test_invalid_json_job_is_rejected_with_location_or_reason(
    data: bytes, path: str, words: str
) -> None:
    with pytest.raises(BadConfig) as caught:
        parse_json(data)
    found = {error.path: f"{error.problem} {error.hint}" for error in caught.value.errors}
    assert words in found[path]


def test_error_list_for_a_job_file_with_many_bad_keys_is_truncated() -> None:
    text = "\n".join(f"k{number} = 1" for number in range(20_000))
    found = errors_of(text)
    assert len(found) == 201
    assert "19" in found[-1][1]
    assert len(str(found)) < 100_000


@pytest.mark.parametrize(
    ("groups", "variables", "limit"), [(1, 9, "maximum is 524288"), (9, 8, "maximum is 4194304")]
)
def test_job_with_too_many_bytes_of_variables_is_rejected(
    groups: int, variables: int, limit: str
) -> None:
    group = {"image": "i", "env": {f"V{n}": "x" * 65_000 for n in range(variables)}}
    tree = {"name": "j", "type": "service", "groups": {f"g{n}": group for n in range(groups)}}
    with pytest.raises(BadConfig, match=limit):
        parse_tree(tree)


def test_job_too_large_for_a_raft_log_entry_is_rejected() -> None:
    group = {"image": "i", "command": ["x" * 60_000]}
    tree = {"name": "j", "type": "service", "groups": {f"g{n}": group for n in range(6)}}
    with pytest.raises(BadConfig, match="maximum is 262144"):
        parse_tree(tree)


def test_job_file_with_byte_order_mark_and_crlf_is_accepted() -> None:
    parse_toml(b"\xef\xbb\xbf" + MINIMAL.replace("\n", "\r\n").encode())


@pytest.mark.parametrize("name", ["node.kernel", "node.cores", "driver.docker", "node.labels.a/b"])
def test_constraints_accept_additional_node_and_driver_attributes(name: str) -> None:
    text = PLACE + f"constraints = [ {{ attribute = '{name}', operator = 'exists' }} ]"
    parse_toml(text.encode())


def test_job_diff_lists_each_changed_path() -> None:
    old = render(parse_toml(MINIMAL.encode()))
    new = render(parse_toml((MINIMAL + "count = 3\nenv.A = 'b'\ncommand = ['x']\n").encode()))
    assert diff(old, old) == []
    assert diff(old, new) == [
        ("groups.web.command", [], ["x"]),
        ("groups.web.count", 1, 3),
        ("groups.web.env.A", None, "b"),
    ]


@pytest.mark.parametrize("key", [b"name", b"groups", b"labels", b"unknown"])
def test_deeply_nested_but_valid_json_is_rejected(key: bytes) -> None:
    with pytest.raises(BadConfig):
        parse_json(b'{"%s":' % key + b'{"a":' * 20_000 + b"1" + b"}" * 20_001)
