"""Tests for unusual forms that Docker Compose accepts.

Expected values come from `docker compose config` 5.5 and from crontab(5).
"""

from typing import Any

import msgspec
import pytest

from cube.compose.surroundings import LocalFiles
from cube.model.security.privileges import required_privileges
from tests.unit.compose.composing import around, composed, errors, service, service_errors


def warnings(tree: dict[str, Any], **top: Any) -> str:
    return "\n".join(composed({"services": {"web": {"image": "nginx", **tree}}, **top}).warnings)


@pytest.mark.parametrize(
    "text",
    [
        "x-base: &base {image: nginx, user: ann}\nservices:\n  web:\n    !!merge <<: *base\n",
        "x-key: &key user\nservices:\n  web:\n    image: nginx\n    *key : ann\n",
        "x-users: {&name ann: 1}\nservices:\n  web: {image: nginx, user: *name}\n",
    ],
)
def test_keys_may_have_a_merge_tag_an_alias_or_an_anchor(text: str) -> None:
    assert composed(text).spec.groups["web"].user == "ann"


@pytest.mark.parametrize(
    ("condition", "policy"), [("always", "always"), ("unless-stopped", "always"), ("no", "never")]
)
def test_restart_values_are_accepted_as_conditions(condition: str, policy: str) -> None:
    group = service({"deploy": {"restart_policy": {"condition": condition}}})
    assert group.restart.policy == policy


@pytest.mark.parametrize(
    "tree",
    [
        {"restart": ""},
        {"deploy": {"mode": ""}},
        {"cap_add": [""]},
        {"group_add": [""]},
        {"mem_limit": -1},
    ],
)
def test_empty_and_unlimited_values_mean_the_default(tree: dict[str, Any]) -> None:
    assert service(tree) == service({})


@pytest.mark.parametrize(("text", "user"), [(":", "0"), ("1000:", "1000"), (":44", "0:44")])
def test_user_or_group_may_be_empty(text: str, user: str) -> None:
    assert service({"user": text}).user == user


@pytest.mark.parametrize("options", ["roz", "RO", "rw,noexec"])
def test_unknown_mount_option_is_ignored_with_a_warning(options: str) -> None:
    tree = {"volumes": [f"data:/data:{options}"]}
    assert not service(tree, volumes={"data": None}).mounts[0].read_only
    assert "is ignored, as in Docker Compose" in warnings(tree, volumes={"data": None})


@pytest.mark.parametrize("options", [{"type": "", "o": "", "device": ""}, {"o": ""}, {}])
def test_volume_with_empty_driver_options_is_an_ordinary_volume(options: dict[str, str]) -> None:
    tree = {"volumes": ["data:/data"]}
    found = service(tree, volumes={"data": {"driver_opts": options}})
    assert found == service(tree, volumes={"data": None})


def test_unconfined_system_paths_need_a_permission() -> None:
    options = ["systempaths=unconfined"]
    spec = composed({"services": {"web": {"image": "a", "security_opt": options}}}).spec
    assert required_privileges(spec.groups["web"].docker, ()) == ("security_opt",)


def test_words_after_cmd_shell_are_passed_to_the_shell() -> None:
    group = service({"healthcheck": {"test": ["CMD-SHELL", "true", "-q"]}})
    assert group.checks[0].command == ("/bin/sh", "-c", "true", "-q")
    [problem] = service_errors({"healthcheck": {"test": ["CMD-SHELL"]}}).values()
    assert "no command after CMD-SHELL" in problem


def test_duration_may_be_in_nanoseconds() -> None:
    assert service({"stop_grace_period": "5000000000ns"}) == service({"stop_grace_period": "5s"})


@pytest.mark.parametrize(
    "hosts", [["db:10.0.0.1", "db=[::1]"], {"db": ["10.0.0.1", "::1"]}, ["db=10.0.0.1,::1"]]
)
def test_extra_host_keeps_all_of_its_addresses(hosts: object) -> None:
    assert service({"extra_hosts": hosts}).docker.extra_hosts == ("db:10.0.0.1", "db:::1")


@pytest.mark.parametrize(
    ("line", "words", "is_cut"),
    [
        ("serve && echo done", ("serve",), True),
        ("serve -p 80; echo done", ("serve", "-p", "80"), True),
        ("serve -p 80 > log", ("serve", "-p", "80"), True),
        ("serve 2>&1", ("serve",), True),
        ("sh -c 'a && b' \"c | d\" e\\;", ("sh", "-c", "a && b", "c | d", "e;"), False),
    ],
)
def test_command_line_ends_at_a_shell_operator(
    line: str, words: tuple[str, ...], is_cut: bool
) -> None:
    assert service({"command": line}).command == words
    assert ("not run by a shell" in warnings({"command": line})) is is_cut


def test_network_mode_may_name_the_container_of_another_service() -> None:
    def file(mode: str) -> dict[str, Any]:
        vpn = {"image": "vpn", "container_name": "tunnel"}
        return {"services": {"vpn": vpn, "web": {"image": "nginx", "network_mode": mode}}}

    assert composed(file("container:tunnel")).spec == composed(file("service:vpn")).spec
    assert list(errors(file("container:other"))) == ["services.web.network_mode"]


@pytest.mark.parametrize(
    "tree",
    [
        {"healthcheck": {"interval": "5s"}},
        {"oom_kill_disable": True},
        {"oom_score_adj": -500},
        {"cpu_shares": 512},
        {"mem_swappiness": 10},
        {"annotations": {"a": "b"}},
    ],
)
def test_ignored_key_that_changes_behavior_is_reported(tree: dict[str, Any]) -> None:
    [key] = tree
    assert f"services.web.{key}: " in warnings(tree)


def test_macvlan_network_is_reported() -> None:
    found = warnings({"networks": ["lan"]}, networks={"lan": {"driver": "macvlan"}})
    assert "no LAN address" in found


def cron_file(schedule: str) -> dict[str, Any]:
    x_cube = {"type": "cron", "cron": {"schedule": schedule}}
    return {"services": {"web": {"image": "nginx"}}, "x-cube": x_cube}


@pytest.mark.parametrize(
    ("nickname", "schedule"),
    [
        ("@yearly", "0 0 1 1 *"),
        ("@annually", "0 0 1 1 *"),
        ("@monthly", "0 0 1 * *"),
        ("@weekly", "0 0 * * 0"),
        ("@daily", "0 0 * * *"),
        ("@midnight", "0 0 * * *"),
        ("@hourly", "0 * * * *"),
    ],
)
def test_cron_nickname_is_expanded(nickname: str, schedule: str) -> None:
    assert composed(cron_file(nickname)).spec == composed(cron_file(schedule)).spec


def test_unknown_cron_nickname_lists_the_known_ones() -> None:
    [problem] = errors(cron_file("@reboot")).values()
    assert "is not one of @yearly" in problem


@pytest.mark.parametrize(("mode", "expected"), [(0o700, 0o700), (0o777, 0o777), (0o755, 0)])
def test_empty_directory_of_root_keeps_an_unusual_mode(mode: int, expected: int) -> None:
    mounted = {"keys": LocalFiles({}, is_directory=True, mode=mode)}
    inputs = msgspec.structs.replace(around(), mounted=mounted)
    assert service({"volumes": ["./keys:/keys"]}, inputs).mounts[0].mode == expected
