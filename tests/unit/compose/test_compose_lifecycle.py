"""Tests for hooks, dependencies, default limits and build order.

The expected values were observed with Docker Compose 5.5.
"""

from pathlib import Path

from cube.cli.images.build_order import bases_first
from cube.model.job import PIDS_MAX, Hook
from cube.model.security.privileges import required_privileges
from tests.unit.compose.composing import composed, service, service_errors


def test_service_has_the_default_limits_of_docker() -> None:
    group = service({"mem_limit": "64m"})
    assert group.docker.new_privileges
    assert (group.pids, group.docker.memory_swap_bytes) == (PIDS_MAX, 64 << 20)
    assert service({"pids_limit": -1}).pids == 4_194_303
    assert not service({"security_opt": ["no-new-privileges=true"]}).docker.new_privileges


def test_empty_entrypoint_removes_that_of_the_image_and_empty_command_does_not() -> None:
    group = service({"entrypoint": "", "command": []})
    assert (group.entrypoint, group.command) == (("",), ())


def test_privileged_hook_needs_the_permission_of_the_node() -> None:
    docker = service({"pre_stop": [{"command": "a b", "privileged": True}]}).docker
    assert docker.pre_stop == (Hook(("a", "b"), privileged=True),)
    assert required_privileges(docker, ()) == ("privileged",)


def test_hook_cannot_start_in_proc() -> None:
    assert service_errors({"post_start": [{"command": "a", "working_dir": "/proc/self/fd/7"}]})


def test_plain_dependency_waits_only_for_the_start() -> None:
    spec = composed("services: {a: {image: a, depends_on: [b]}, b: {image: b}}").spec
    assert spec.groups["a"].depends_on_started == ("b",)


def test_builds_follow_depends_on_and_from(tmp_path: Path) -> None:
    (tmp_path / "b").mkdir()
    (tmp_path / "b/Dockerfile").write_text("from --platform=x shop-c:latest AS base\n")
    file = "services: {a: {build: a, depends_on: [b]}, b: {build: b}, c: {build: c}}"
    builds = bases_first(composed(file).builds, tmp_path)
    assert [build.services for build in builds] == [("c",), ("b",), ("a",)]


def test_pre_start_hook_is_confined_to_the_internal_network_of_its_service() -> None:
    web = {"image": "a", "networks": ["back"], "pre_start": [{"command": "b"}]}
    file = {"services": {"web": web}, "networks": {"back": {"internal": True}}}
    assert composed(file).spec.groups["web-pre-start-1"].internal


def test_pre_start_hook_has_the_default_user_and_limits_of_docker() -> None:
    confined = {"user": "5", "cap_drop": ["ALL"], "read_only": True, "pids_limit": 50}
    web = {"image": "a", "security_opt": ["no-new-privileges"], "pre_start": [{"command": "b"}]}
    hook = composed({"services": {"web": web | confined}}).spec.groups["web-pre-start-1"]
    assert (hook.user, hook.docker.cap_drop, hook.docker.read_only) == ("", (), False)
    assert (hook.pids, hook.docker.new_privileges) == (PIDS_MAX, True)
