"""Tests for how commands choose platforms and report an image that does not suit the nodes."""

import os
from pathlib import Path

import pytest

from cube.model import commands as c
from cube.model.cluster import NodeFacts
from cube.model.images.repository import Blob, PushedImage
from cube.model.launch import DriverInfo
from tests.fakes.served import served
from tests.support.builders import World, job_spec, node_facts
from tests.support.command_line import cube

AMD, ARM = "linux/amd64", "linux/arm64"
DIGEST = f"sha256:{'1' * 64}"
# The engine is an ARM laptop's. It builds for the platform that it is asked for, unless $BUILT is set.
DOCKER = """#!/bin/sh
case $1 in
info) echo "aarch64 $STORE" ;;
buildx) [ -n "$BUILDX" ] && echo "Platforms: $BUILDX" ;;
image) echo "${BUILT:-$(cat "$0.last")}" ;;
build)
  while [ $# -gt 0 ] && [ "$1" != --platform ]; do shift; done
  echo "$2" >"$0.last"
  exit "${CODE:-0}" ;;
esac
"""
SHOP = job_spec("shop", web={"driver": "docker", "image": "web:1", "count": 1, "ports": {}})
DESKTOP = {"STORE": "[[driver-type io.containerd.snapshotter.v1]]", "BUILDX": f"{ARM}*, {AMD}"}


def world_of(*machines: str) -> World:
    def node(number: int, machine: str) -> NodeFacts:
        docker = DriverInfo("docker", True, attributes={"arch": machine})
        return node_facts(f"n{number}", number, drivers={"docker": docker})

    return World(*(node(number, machine) for number, machine in enumerate(machines, 1)))


def push(world: World, platform: str) -> None:
    image = PushedImage(
        digest=DIGEST, media_type="m", platforms=(platform,), blobs=(Blob(DIGEST, 1),)
    )
    world.do(c.PushImage("web", "1", image, 10))


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    docker = tmp_path / "docker"
    docker.write_text(DOCKER)
    docker.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr("cube.cli.images.build.check_rights", lambda *_: None)
    monkeypatch.setattr("cube.cli.images.build.send", lambda *_, **__: {})
    monkeypatch.setattr("cube.cli.images.engine.remove_tags", lambda *_: None)
    return tmp_path


async def run(world: World, project: Path, keys: str = "build: .") -> tuple[int, str]:
    file = project / "compose.yaml"
    file.write_text(f'name: shop\nservices: {{web: {{image: "web:1", {keys}}}}}')
    async with served(world) as api:
        code, _, err = await cube(api, f"run --yes --detach --build {file}")
    return code, err


BOTH = f"build: {{platforms: [{AMD}, {ARM}]}}"
ON_N2 = "build: ., deploy: {placement: {constraints: [node.hostname == n2]}}"


@pytest.mark.parametrize(
    ("machines", "keys", "engine", "built", "left_out"),
    [
        ("x86_64 x86_64", "build: .", {}, AMD, ""),
        ("x86_64", "build: .", DESKTOP, AMD, ""),
        ("x86_64", f"build: ., platform: {ARM}", {}, ARM, ""),
        ("x86_64", BOTH, {}, AMD, ""),
        ("x86_64", BOTH, DESKTOP, f"{AMD},{ARM}", ""),
        ("x86_64 aarch64", "build: .", DESKTOP, f"{AMD},{ARM}", ""),
        ("x86_64 aarch64", "build: .", DESKTOP | {"BUILDX": ARM}, ARM, "n1"),
        ("x86_64 x86_64 aarch64", "build: .", {}, ARM, "n1, n2"),
        ("x86_64 x86_64 aarch64", "build: .", DESKTOP | {"STORE": ""}, AMD, "n3"),
        ("aarch64 x86_64", ON_N2, {}, AMD, ""),
    ],
)
async def test_build_is_for_the_nodes_as_far_as_the_engine_allows(
    project: Path,
    monkeypatch: pytest.MonkeyPatch,
    machines: str,
    keys: str,
    engine: dict[str, str],
    built: str,
    left_out: str,
) -> None:
    for name, value in engine.items():
        monkeypatch.setenv(name, value)
    code, err = await run(world_of(*machines.split()), project, keys)
    assert (code, (project / "docker.last").read_text().strip()) == (0, built), err
    assert (f"web will not run on {left_out}:" in err) if left_out else ("will not run" not in err)


async def test_build_for_one_platform_keeps_to_the_node_that_has_the_task(project: Path) -> None:
    world = world_of("aarch64", "x86_64", "aarch64")
    world.running(SHOP, "n2")
    code, err = await run(world, project)
    assert (code, f"building web for {AMD}" in err) == (0, True), err


@pytest.mark.parametrize(
    ("variable", "value", "why"),
    [("CODE", "1", f"this Docker Engine is {ARM}"), ("BUILT", ARM, f"its base image is for {ARM}")],
)
async def test_engine_that_cannot_build_for_the_nodes_is_told_to_build_on_one(
    project: Path, monkeypatch: pytest.MonkeyPatch, variable: str, value: str, why: str
) -> None:
    monkeypatch.setenv(variable, value)
    world = world_of("x86_64")
    code, err = await run(world, project)
    assert (code, world.state.job_named("shop")) == (1, None)
    assert why in err
    assert "try: DOCKER_HOST=ssh://root@10.0.0.1 cube run --build " in err


@pytest.mark.parametrize("command", ["plan", "run --detach"])
async def test_plan_and_run_name_both_architectures(tmp_path: Path, command: str) -> None:
    world = world_of("x86_64", "x86_64")
    push(world, ARM)
    (tmp_path / "compose.yaml").write_text('services: {web: {image: "web:1"}}')
    async with served(world) as api:
        _, _, err = await cube(api, f"{command} {tmp_path / 'compose.yaml'}")
    assert (
        f"services.web.image: web:1 cannot run on n1, n2: the image is for {ARM}, but the node is {AMD}"
    ) in err


@pytest.mark.parametrize(
    ("machines", "is_asked"), [("x86_64 x86_64", False), ("x86_64 aarch64", True)]
)
async def test_registry_is_asked_for_platforms_only_in_a_mixed_cluster(
    tmp_path: Path, machines: str, is_asked: bool
) -> None:
    world = world_of(*machines.split())
    (tmp_path / "compose.yaml").write_text("name: shop\nservices: {a: {image: a}, b: {image: b}}")
    async with served(world) as api:
        api.cluster.local_tasks.platforms["a"] = (AMD,)
        code, _, err = await cube(api, f"run --detach {tmp_path / 'compose.yaml'}")
    job = world.state.job_named("shop")
    assert code == 0, err
    assert job is not None
    assert job.versions[-1].platforms == ({"a": (AMD,)} if is_asked else {})


async def test_forecast_says_that_a_job_stays_down_if_only_foreign_nodes_are_left() -> None:
    world = world_of("x86_64", "aarch64", "aarch64")
    push(world, AMD)
    world.running(SHOP, "n1")
    async with served(world) as api:
        _, out, _ = await cube(api, "plan lose n1")
    assert "wrong architecture on 2 of" in out
