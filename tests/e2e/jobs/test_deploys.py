"""Tests that a deploy runs its own build and touches only its own data, on a real engine."""

import os
import shutil
from typing import Any

import pytest

from tests.support.projects.deploys import SLEEPER, Project

pytestmark = [pytest.mark.e2e, pytest.mark.docker]

# Plays another deploy on the same engine, which moves the tag as soon as this one has built it.
RACING_DOCKER = """#!/bin/sh
{docker} "$@" || exit
[ "$1" != build ] || {docker} tag busybox {image}
"""


def test_image_changes_only_through_a_deploy_that_built_it_or_a_push(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    image = f"acme/{project.name}"
    context = project.directory / "app"
    context.mkdir()
    (context / "Dockerfile").write_text("FROM busybox\nCOPY v /v\n")
    web = SLEEPER | {"build": "app", "image": image}
    project.write({"web": web})

    def build(text: str, *options: str, code: int = 0) -> str:
        (context / "v").write_text(text)
        return project.run("--build", *options, code=code)

    with monkeypatch.context() as patch:
        wrapper = project.directory / "bin" / "docker"
        wrapper.parent.mkdir()
        wrapper.write_text(RACING_DOCKER.format(docker=shutil.which("docker"), image=image))
        wrapper.chmod(0o755)
        patch.setenv("PATH", f"{wrapper.parent}:{os.environ['PATH']}")
        build("good")
    build("bad")
    project.cube("rollback", project.name)
    project.cube("restart", project.name)
    assert project.sh("web", "cat /v") == "good"
    assert "was rolled back" in build("bad", code=2)
    assert (
        "was rolled back" in project.cube("update", project.name, "--image", image, code=2).stderr
    )

    build("experiment", "--project", f"{project.name}-staging")
    project.write({"web": web | {"environment": {"LOG": "debug"}}})
    assert "keeps its image" in project.run()
    assert project.sh("web", "cat /v") == "good"
    project.cube("image", "push", image)  # the engine has sent this manifest before
    project.run()
    assert project.sh("web", "cat /v") == "experiment"


def test_tool_behind_a_profile_runs_once_with_the_projects_data(project: Project) -> None:
    (project.directory / "report.sh").write_text(
        "cat /files/order | tee -a /out/all; wc -l </out/all"
    )
    web = SLEEPER | {"image": "busybox", "volumes": ["files:/files"]}
    report = {
        "image": "busybox",
        "profiles": ["tools"],
        "command": ["sh", "/report.sh"],
        "depends_on": ["web", "cache"],
        "volumes": ["files:/files", "out:/out", "./report.sh:/report.sh:ro"],
    }
    cache = SLEEPER | {"image": "busybox", "profiles": ["tools"]}
    broken = {"image": "busybox", "profiles": ["tools"], "env_file": "missing.env"}
    volumes = {"files": {"name": f"{project.name}_files"}, "out": {}}
    project.write({"web": web, "report": report, "cache": cache, "broken": broken}, volumes=volumes)
    project.run()
    project.sh("web", "echo book >/files/order")
    for count in (1, 2):
        done = project.cube("task", "run", f"{project.name}/report")
        assert done.stdout == f"book\n{count}\n"
        assert "report depends on cache, which" in done.stderr
        assert f"no deployed service mounts {project.name}_out," in done.stderr
    assert "v1 is unchanged" in project.run()
    project.cube("task", "run", f"{project.name}/typo", code=4)

    refusal = project.run("--yes", "--project", f"{project.name}-staging", code=5)
    assert "name: ${COMPOSE_PROJECT_NAME}_files" in refusal


def test_tool_asks_before_it_replaces_a_secret_or_a_file(project: Project) -> None:
    notes = project.directory / "notes"
    notes.mkdir()
    for name in ("edited", "removed"):
        (notes / name).write_text("first")
    (notes / "bundled").write_bytes(b"\0" * 2_000_000)
    (project.directory / "key").write_text("local")
    mounts = {"image": "busybox", "volumes": ["./notes:/notes"]}
    tool = {"image": "busybox", "profiles": ["tools"], "command": ["cat", "/run/secrets/key"]}
    services = {
        "web": SLEEPER | mounts | {"secrets": ["token"]},
        "sign": tool | {"secrets": ["key", "token"]},
        "tidy": tool | mounts | {"command": ["cat", "/notes/edited"]},
    }
    secrets = {"key": {"file": "key", "name": "signing-key"}, "token": {"file": "key"}}
    project.write(services, secrets=secrets)
    project.run()
    (project.directory / "key").write_text("changed")
    (project.directory / "real").write_text("manual")
    project.cube("secret", "set", "signing-key", "real")
    project.sh("web", "echo theirs >/notes/edited")
    (notes / "edited").write_text("ours")
    (notes / "removed").unlink()

    refusal = project.cube("task", "run", f"{project.name}/sign", code=2).stderr
    assert "signing-key v1 was set manually" in refusal
    assert "notes" not in refusal
    refusal = project.cube("task", "run", f"{project.name}/tidy", code=2).stderr
    assert "has changed both locally and in" in refusal
    assert "would lose 1 file ('removed')" in refusal
    assert project.sh("web", "cat /notes/edited /notes/removed") == "theirs\nfirst"
    assert project.cube("task", "run", "--yes", f"{project.name}/tidy").stdout == "ours"
    signed = project.cube("task", "run", "--yes", f"{project.name}/sign")
    assert signed.stdout == "changed"
    assert "as deployed; cube run deploys your changes" in signed.stderr


@pytest.mark.parametrize("is_built", [True, False], ids=["built", "named"])
def test_tool_asks_before_it_runs_a_rolled_back_build(project: Project, is_built: bool) -> None:
    (project.directory / "app").mkdir()
    (project.directory / "app" / "Dockerfile").write_text("FROM busybox\nRUN echo bad >/v\n")
    built = {"build": "app", "image": f"acme/{project.name}"}
    project.write({"web": SLEEPER | {"image": "busybox"}})
    project.run()
    project.write({"web": SLEEPER | built})
    project.run("--build")
    project.cube("rollback", project.name)
    tool: dict[str, Any] = {"profiles": ["tools"], "command": ["cat", "/v"]}
    tool |= built if is_built else {"image": built["image"]}
    project.write({"web": SLEEPER | {"image": "busybox"}, "migrate": tool})
    name = f"{project.name}/migrate"
    assert "was rolled back" in project.cube("task", "run", name, code=2).stderr
    assert project.cube("task", "run", "--yes", name).stdout == "bad\n"


@pytest.mark.root
def test_mounted_directories_keep_their_group_and_setgid_bit(project: Project) -> None:
    contents = {"empty": b"", "small": b"text", "bundled": b"\0" * 2_000_000}
    for name, data in contents.items():
        top = project.directory / name
        for directory in (top, top / "sub") if data else (top,):
            directory.mkdir()
            os.chown(directory, -1, 2000)
            directory.chmod(0o2770)
        if data:
            (top / "sub" / "file").write_bytes(data)
    shared = {"image": "busybox", "group_add": ["2000"]}
    shared["volumes"] = [f"./{name}:/{name}" for name in contents]
    project.write({f"u{id_}": SLEEPER | shared | {"user": f"{id_}:{id_}"} for id_ in (1000, 1001)})
    project.run()
    paths = ["/empty", "/small", "/small/sub", "/bundled", "/bundled/sub"]
    for user in ("u1000", "u1001"):
        script = "".join(f"touch {path}/{user} && stat -c %g {path}/{user};" for path in paths)
        assert project.sh(user, script).split() == ["2000"] * len(paths)


def test_one_off_cannot_start_a_second_database_server(project: Project) -> None:
    (project.directory / "mysqld").write_text("#!/bin/sh\nexec sleep 9999\n")
    (project.directory / "mysqld").chmod(0o755)
    mounts = ["data:/var/lib/mysql", "./mysqld:/mysqld:ro"]
    db = SLEEPER | {"image": "busybox", "command": ["/mysqld"], "volumes": mounts}
    project.write({"db": db}, volumes={"data": {}})
    project.run()
    for options in ([], ["--detach"]):
        refused = project.cube("task", "run", *options, f"{project.name}/db", code=None)
        assert refused.returncode and "a second server" in refused.stderr
    assert project.cube("task", "run", f"{project.name}/db", "--", "echo", "hi").stdout == "hi\n"
