"""Keys that ordinary files have and no application is about: they work, or nobody is troubled with them."""

from typing import Any

import pytest

from cube.compose.notes import LINES_MAX, Note, Weight, in_short
from cube.model.job import DockerOptions, MountSpec, MountType, RestartCondition
from cube.model.security.privileges import asks
from tests.unit.compose.composing import composed, service, service_errors


def alone(tree: dict[str, Any]) -> tuple[str, ...]:
    """What people are shown of a file with one such service."""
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
def test_options_of_the_engine(tree: dict[str, Any], options: dict[str, Any]) -> None:
    assert service(tree).docker == DockerOptions(**{"init": False, **options})
    assert alone(tree) == ()


@pytest.mark.parametrize(
    "tree",
    [
        {"oom_score_adj": -500}, {"mem_swappiness": 10}, {"cpu_shares": 512}, {"expose": [80]},
        {"container_name": "web"}, {"annotations": {"a": "b"}}, {"cgroup_parent": "x"},
        {"logging": {"driver": "json-file", "options": {"max-size": "10m"}}},
        {"healthcheck": {"disable": False}}, {"healthcheck": {"interval": "1m"}},
        {"healthcheck": {"test": "NONE"}}, {"healthcheck": {"test": ["NONE"]}}, {"isolation": "hyperv"},
        {"memswap_limit": -1}, {"pids_limit": -1}, {"develop": {"watch": []}}, {"x-mine": 1},
        {"deploy": {"update_config": {"failure_action": "continue", "delay": "10s"}}},
        {"deploy": {"endpoint_mode": "vip"}}, {"restart": "on-failure:5"}, {"attach": False},
    ],
)  # fmt: skip
def test_what_nobody_has_to_act_on_is_not_shown(tree: dict[str, Any]) -> None:
    assert alone(tree) == ()


@pytest.mark.parametrize(
    "options", ["z", "Z", "ro,z", "cached", "delegated", "consistent", "nocopy", "ro,rslave"]
)
def test_options_of_mounts_that_ordinary_files_have(options: str) -> None:
    (mount,) = service({"volumes": [f"/srv:/data:{options}"]}).mounts
    is_ro = "ro" in options
    assert mount == MountSpec(MountType.BIND, "/data", "/srv", read_only=is_ro, create=not is_ro)


def test_a_volume_without_a_name_gets_one_that_is_found_again() -> None:
    short, long = service(
        {"volumes": ["/var/lib/data", {"type": "volume", "target": "/cache"}]}
    ).mounts
    assert short == MountSpec(MountType.VOLUME, "/var/lib/data", "shop_web-var-lib-data")
    assert long == MountSpec(MountType.VOLUME, "/cache", "shop_web-cache")


def test_programs_may_run_in_a_tmpfs_that_says_so() -> None:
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
def test_what_gives_rights_has_to_be_allowed(options: DockerOptions, words: tuple[str]) -> None:
    assert asks(options, ()) == words


def test_every_node_is_a_manager_and_a_worker() -> None:
    asked = ["node.role == manager", "node.role!=worker", "node.labels.a==b", "engine.labels.c==d"]
    constraints = service({"deploy": {"placement": {"constraints": asked}}}).placement.constraints
    assert [(one.attribute, one.value) for one in constraints] == [
        ("node.labels.a", "b"), ("node.labels.c", "d"),
    ]  # fmt: skip
    wrong = {"deploy": {"placement": {"constraints": ["node.role==boss"]}}}
    assert (
        "is not an attribute"
        in service_errors(wrong)["services.web.deploy.placement.constraints[0]"]
    )


def test_a_service_whose_end_is_waited_for_is_one_shot() -> None:
    done = {"migrate": {"condition": "service_completed_successfully"}}
    services = {
        "web": {"image": "a", "depends_on": done, "restart": "always"},
        "migrate": {"image": "a", "restart": "unless-stopped"},
        "once": {"image": "a"},
        "never": {"image": "a", "restart": "no"},
    }
    groups = composed({"services": services}).spec.groups
    told = {name: (group.one_shot, group.restart.policy) for name, group in groups.items()}
    assert told == {
        "web": (False, RestartCondition.ALWAYS),
        "migrate": (True, RestartCondition.ON_FAILURE),
        "once": (False, RestartCondition.ON_FAILURE),
        "never": (False, RestartCondition.NEVER),
    }


def test_a_line_for_each_kind_of_warning_the_most_important_first() -> None:
    notes = [
        Note("services.web.build", "builds nothing"),
        Note('services."a.b".build', "builds nothing"),
        Note("services.web.labels", "quiet", Weight.QUIET),
        Note("more.yaml: services.db.ports[0]", "is taken"),
        Note("volumes.data", "is empty", Weight.DANGER),
    ]
    assert in_short(notes) == (
        "volumes.data: is empty",
        "build (2 services): builds nothing",
        "more.yaml: services.db.ports[0]: is taken",
    )
    many = [Note(f"services.web.{number}", str(number)) for number in range(30)]
    assert len(in_short(many)) == LINES_MAX
    assert in_short(many)[-1].startswith("and 21 more")
