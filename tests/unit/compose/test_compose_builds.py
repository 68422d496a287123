"""Tests for converting a service's `build` section into `docker build` arguments.

tests/e2e/images/test_image_push.py checks that Docker accepts the arguments.
"""

from typing import Any

import pytest

from cube.compose.preparation import Build
from tests.unit.compose.composing import around, composed, errors, read


def built(tree: object, **service: Any) -> Build:
    file = {
        "services": {"web": {"build": tree, **service}},
        "secrets": {"npm": {"file": "npmrc"}, "key": {"environment": "KEY"}, "far": {"external": True}},
    }  # fmt: skip
    (build,) = composed(file, around({"KEY": "canary", "FROM": "env"})).builds
    return build


@pytest.mark.parametrize(
    ("tree", "flags"),
    [
        ("./app", []),
        ({"dockerfile": "a/Dockerfile"}, ["--file", "./a/Dockerfile"]),
        ({"context": "x", "dockerfile": "D"}, ["--file", "x/D"]),
        ({"context": "x", "dockerfile": "/D"}, ["--file", "/D"]),
        ({"context": "https://a/b.git", "dockerfile": "D"}, ["--file", "D"]),
        ({"args": {"A": 1, "FROM": None, "UNSET": None}},
         ["--build-arg", "A=1", "--build-arg", "FROM=env"]),
        ({"args": ["A=b=c"]}, ["--build-arg", "A=b=c"]),
        ({"labels": {"a": "b"}}, ["--label", "a=b"]),
        ({"extra_hosts": ["a=10.0.0.1"]}, ["--add-host", "a:10.0.0.1"]),
        ({"extra_hosts": ["a=::1", "a=::2"]}, ["--add-host", "a:::1", "--add-host", "a:::2"]),
        ({"target": "t", "network": "none"}, ["--target", "t", "--network", "none"]),
        ({"shm_size": "1m"}, ["--shm-size", "1048576"]),
        ({"no_cache": True, "pull": "true"}, ["--no-cache", "--pull"]),
        ({"ssh": ["default"]}, ["--ssh", "default"]),
        ({"ssh": {"key": "~/k"}}, ["--ssh", "key=~/k"]),
        ({"ulimits": {"nofile": 9, "nproc": {"soft": 1, "hard": 2}}},
         ["--ulimit", "nofile=9", "--ulimit", "nproc=1:2"]),
        ({"secrets": ["npm"]}, ["--secret", "id=npm,src=npmrc"]),
        ({"secrets": [{"source": "key", "target": "k"}]}, ["--secret", "id=k,env=CUBE_SECRET_KEY"]),
        ({"additional_contexts": ["lib=../lib"]}, ["--build-context", "lib=../lib"]),
    ],
)  # fmt: skip
def test_compose_build_options_are_converted_to_docker_build_flags(
    tree: object, flags: list[str]
) -> None:
    assert list(built(tree).flags) == flags


def test_service_runs_the_image_that_its_build_produces() -> None:
    assert built(".").images == ("shop-web",)
    named = built(".", image="acme/web:${TAG:-1}")
    assert (named.images, named.is_named) == (("acme/web:1",), True)
    both = {"platforms": ["linux/amd64", "linux/arm64"]}
    assert built(both).platforms == ("linux/amd64", "linux/arm64")
    assert built(both, platform="linux/arm64").platforms == ("linux/arm64",)
    found = composed({"services": {"My_App": {"build": "."}}})
    assert found.spec.groups["my-app"].image == "shop-my_app" == found.builds[0].images[0]
    assert not found.warnings


def test_parsed_compose_build_hides_secret_values_in_its_repr() -> None:
    found = built({"secrets": ["npm"], "ssh": "default", "args": {"A": "b"}})
    assert found.buildkit == ("services.web.build.secrets", "services.web.build.ssh")
    assert "canary" not in repr(built({"secrets": ["key"]}))
    assert built({"secrets": ["key"]}).variables == (("CUBE_SECRET_KEY", "canary"),)


def test_services_with_identical_build_sections_share_one_image_build() -> None:
    app = {"build": {"context": ".", "additional_contexts": {"base": "service:base"}}}
    file = {"services": {"web": app, "worker": {**app, "image": "w:2"}, "base": {"build": "base"}}}
    base, both = composed(file).builds
    assert base.images == ("shop-base",)
    assert (both.services, both.images) == (("web", "worker"), ("shop-web", "w:2"))
    assert both.flags == ("--build-context", "base=docker-image://shop-base")


@pytest.mark.parametrize(
    ("tree", "path", "problem"),
    [
        ({"contxt": "."}, "contxt", "did you mean `context`?"),
        ({"secrets": ["nmp"]}, "secrets[0]", 'secret "nmp" is not defined'),
        (
            {"secrets": ["far"]},
            "secrets[0]",
            "builds cannot use secrets that are stored in the cluster",
        ),
        ({"dockerfile": "a", "dockerfile_inline": "b"}, "dockerfile_inline", "conflicts with"),
        ({"additional_contexts": {"a": "service:db"}}, "additional_contexts.a", "is not a service"),
        (
            {"additional_contexts": {"a": "service:web"}},
            "additional_contexts",
            "circular dependency",
        ),
    ],
)
def test_error_for_an_invalid_build_section_gives_the_path_of_the_key(
    tree: object, path: str, problem: str
) -> None:
    file = {"services": {"web": {"build": tree}}, "secrets": {"far": {"external": True}}}
    assert problem in errors(file)[f"services.web.build.{path}"]


def test_build_sections_from_several_compose_files_are_merged() -> None:
    found = read(
        {"a.yaml": "services: { web: { build: . } }",
         "b.yaml": "services: { web: { build: { args: { A: b } } } }"}
    )  # fmt: skip
    assert (found.builds[0].context, found.builds[0].flags) == (".", ("--build-arg", "A=b"))
    below = "services: { web: { build: { dockerfile: D } } }"
    found = read({"a.yaml": "include: [sub/c.yaml]"}, {"sub/c.yaml": below, "sub/.env": None})
    assert (found.builds[0].context, found.builds[0].flags) == ("./sub", ("--file", "./sub/D"))
