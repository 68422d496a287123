"""Tests that common but minor compose keys either work or are ignored without a warning."""

from typing import Any

import pytest

from cube.compose.notes import LINES_MAX, Note, Weight, summarize_notes
from cube.model.job import DockerOptions, MountSpec, MountType, RestartCondition
from cube.model.security.privileges import required_privileges
from tests.unit.compose.composing import composed, service, service_errors


def warnings_for(tree: dict[str, Any]) -> tuple[str, ...]:
    """Return the warnings shown for a compose file whose only service has the given keys."""
    return composed({"services": {"web": {"image": "nginx", **tree}}}).warnings


@pytest.mark.parametrize(
    ("tree", "options"),
    [
        ({"tty": True, "stdin_open": True}, {"tty": True, "stdin_open": True}),
        ({"sysctls": ["net.core.somaxconn=1024"]}, {"sysctls": {"net.core.somaxconn": "1024"}}),
        ({"sysctls": {"net.ipv4.tcp_syncookies": 0}}, {"sysctls": {"net.ipv4.tcp_syncookies": "0"}}),
        ({"group_add": ["video", 44]}, {"group_add": ("video", "44")}),
        ({"dns_opt": ["use-vc"], "dns_search": "a.example"},
         {"dns_opt": ("use-vc",), "dns_search": ("a.example",)}),
        ({"hostname": "my_app", "domainname": "example.com"},
         {"hostname": "my_app", "domainname": "example.com"}),
        ({"pid": "host", "ipc": "host", "uts": "host", "userns_mode": "host", "cgroup": "host"},
         {"pid": "host", "ipc": "host", "uts": "host", "userns_mode": "host", "cgroup": "host"}),
        ({"device_cgroup_rules": ["c 189:* rmw"]}, {"device_cgroup_rules": ("c 189:* rmw",)}),
        ({"runtime": "nvidia"}, {"gpus": "all"}),
        ({"pull_policy": "daily"}, {"pull": "always"}),
        ({"init": True}, {"init": True}),
        ({}, {}),
    ],
)  # fmt: skip
def test_engine_options_are_passed_to_docker_without_warnings(
    tree: dict[str, Any], options: dict[str, Any]
) -> None:
    assert service(tree).docker == DockerOptions(
        **{"init": False, "new_privileges": True, **options}
    )
    assert warnings_for(tree) == ()


@pytest.mark.parametrize(
    "tree",
    [
        {"oom_score_adj": 0}, {"cpu_shares": 1024}, {"expose": [80]}, {"container_name": "web"},
        {"logging": {"driver": "json-file", "options": {"max-size": "10m"}}},
        {"healthcheck": {"disable": False}},
        {"healthcheck": {"test": "NONE"}}, {"healthcheck": {"test": ["NONE"]}}, {"isolation": "hyperv"},
        {"memswap_limit": -1}, {"pids_limit": -1}, {"develop": {"watch": []}}, {"x-mine": 1},
        {"deploy": {"update_config": {"failure_action": "continue", "delay": "10s"}}},
        {"deploy": {"endpoint_mode": "vip"}}, {"restart": "on-failure:5"}, {"attach": False},
    ],
)  # fmt: skip
def test_harmless_compose_keys_produce_no_warnings(tree: dict[str, Any]) -> None:
    assert warnings_for(tree) == ()


@pytest.mark.parametrize(
    "options", ["z", "Z", "ro,z", "cached", "delegated", "consistent", "nocopy"]
)
def test_common_bind_mount_options_are_accepted(options: str) -> None:
    (mount,) = service({"volumes": [f"/srv:/data:{options}"]}).mounts
    is_ro = "ro" in options
    assert mount == MountSpec(MountType.BIND, "/data", "/srv", read_only=is_ro, create=not is_ro)


def test_propagation_of_a_bind_mount_is_kept() -> None:
    assert service({"volumes": ["/srv:/data:ro,rslave"]}).mounts[0].options == "rslave"


def test_anonymous_volume_counts_as_a_volume_of_the_image() -> None:
    found = service({"volumes": ["/var/lib/data/", {"type": "volume", "target": "/cache"}]})
    assert (found.mounts, found.docker.volumes) == ((), ("/var/lib/data", "/cache"))


def test_service_can_mark_its_data_as_disposable() -> None:
    assert service({"x-cube": {"disposable": True}}).disposable


def test_anonymous_volume_of_a_global_service_gets_a_stable_name() -> None:
    volumes = ["/var/lib/data", {"type": "volume", "target": "/cache"}]
    short, long = service({"volumes": volumes, "deploy": {"mode": "global"}}).mounts
    assert short == MountSpec(MountType.VOLUME, "/var/lib/data", "shop_web-var-lib-data")
    assert long == MountSpec(MountType.VOLUME, "/cache", "shop_web-cache")


def test_tmpfs_allows_execution_only_with_the_exec_option() -> None:
    mounts = service({"tmpfs": ["/run:exec,uid=1000,mode=755", "/tmp:rw,noexec"]}).mounts
    assert [mount.exec for mount in mounts] == [True, False]


@pytest.mark.parametrize(
    ("options", "words"),
    [
        (DockerOptions(sysctls={"net.core.somaxconn": "1", "net.ipv4.tcp_rmem": "1"}), ()),
        (DockerOptions(sysctls={"net.ipv4.ip_forward": "1"}), ("sysctls",)),
        (DockerOptions(pid="host"), ("host_namespaces",)),
        (DockerOptions(ipc="private", cgroup="private"), ()),
        (DockerOptions(device_cgroup_rules=("c 1:1 r",)), ("devices",)),
    ],
)
def test_privileged_docker_options_require_a_permission(
    options: DockerOptions, words: tuple[str]
) -> None:
    assert required_privileges(options, ()) == words


def test_swarm_manager_and_worker_role_constraints_are_dropped() -> None:
    expressions = [
        "node.role == manager",
        "node.role!=worker",
        "node.labels.a==b",
        "engine.labels.c==d",
    ]
    constraints = service(
        {"deploy": {"placement": {"constraints": expressions}}}
    ).placement.constraints
    assert [(one.attribute, one.value) for one in constraints] == [
        ("node.labels.a", "b"), ("node.labels.c", "d"),
    ]  # fmt: skip
    wrong = {"deploy": {"placement": {"constraints": ["node.role==boss"]}}}
    assert (
        "is not a supported attribute"
        in service_errors(wrong)["services.web.deploy.placement.constraints[0]"]
    )


def test_service_that_others_require_to_complete_successfully_becomes_a_one_shot_group() -> None:
    done = {"migrate": {"condition": "service_completed_successfully"}}
    services = {
        "web": {"image": "a", "depends_on": done, "restart": "always"},
        "migrate": {"image": "a", "restart": "unless-stopped"},
        "once": {"image": "a"},
        "never": {"image": "a", "restart": "no"},
    }
    groups = composed({"services": services}).spec.groups
    actual = {name: (group.one_shot, group.restart.policy) for name, group in groups.items()}
    assert actual == {
        "web": (False, RestartCondition.ALWAYS),
        "migrate": (True, RestartCondition.ON_FAILURE),
        "once": (False, RestartCondition.ON_FAILURE),
        "never": (False, RestartCondition.NEVER),
    }


def test_warnings_are_grouped_by_kind_and_sorted_by_importance() -> None:
    notes = [
        Note("services.web.build", "builds nothing"),
        Note('services."a.b".build', "builds nothing"),
        Note("services.web.labels", "quiet", Weight.QUIET),
        Note("more.yaml: services.db.ports[0]", "is taken"),
        Note("volumes.data", "is empty", Weight.DANGER),
    ]
    assert summarize_notes(notes) == (
        "volumes.data: is empty",
        'build (web, "a.b"): builds nothing',
        "more.yaml: services.db.ports[0]: is taken",
    )
    many = [Note(f"services.web.{number}", str(number)) for number in range(30)]
    assert len(summarize_notes(many)) == LINES_MAX
    assert summarize_notes(many)[-1].startswith("and 21 more")


@pytest.mark.parametrize(
    ("config", "min_healthy_s"),
    [
        ({"parallelism": 2}, None),
        ({"delay": "0s"}, None),
        ({"monitor": "10s"}, 10),
        ({"delay": "2s"}, 10),
        ({"delay": "30s"}, 30),
        ({"delay": "2s", "monitor": "1s"}, 2),
        ({"delay": "2s", "monitor": "5s"}, 5),
    ],
)
def test_update_delay_and_monitor_apply_to_every_task(
    config: dict[str, object], min_healthy_s: int | None
) -> None:
    update = service({"deploy": {"update_config": config}}).update
    assert (None if update.is_adaptive else update.min_healthy_ms / 1000) == min_healthy_s
