"""Tests that default settings neither lose nor leak anything, on a real engine."""

import io
import subprocess
import tarfile

import docker.errors
import pytest

from tests.e2e.harness import wait_for
from tests.support.projects.deploys import SLEEPER, Project

pytestmark = [pytest.mark.e2e, pytest.mark.docker]

BUSYBOX = SLEEPER | {"image": "busybox"}
PASSWORD = "kq7Vw2xRz9Lm4TbN"


def test_copy_for_an_undo_survives_a_prune_until_it_is_removed(project: Project, engine) -> None:
    volume = f"{project.name}_data"
    project.write({"web": BUSYBOX | {"volumes": ["data:/data"]}}, volumes={"data": {}})
    project.run()
    project.sh("web", "echo first >/data/file")
    with tarfile.open(project.directory / "new.tar", "w") as archive:
        archive.addfile(tarfile.TarInfo("other"), io.BytesIO())
    project.cube("volume", "import", "--yes", volume, "new.tar")

    def keepers(name: str) -> list:
        return engine.containers(filters={"volume": name, "name": "cube-keeper"})

    [keeper] = wait_for("the old copy has a keeper", lambda: keepers(volume))
    own = {"label": f"cube.cluster={keeper['Labels']['cube.cluster']}"}
    engine.prune_containers(own)
    with pytest.raises(docker.errors.APIError, match="in use"):
        engine.remove_volume(volume)
    project.cube("volume", "undo", "--yes", volume)
    assert project.sh("web", "cat /data/file") == "first\n"

    [copy] = project.cluster.cube_json("volume", "ls")["set_aside"]
    wait_for("the imported copy has a keeper", lambda: keepers(copy["name"]))
    project.cube("volume", "rm", "--yes", copy["reference"])
    assert not engine.containers(filters=own | {"name": "cube-keeper"})


def test_secrets_of_a_pipeline_reach_the_task_but_neither_its_image_nor_the_log(
    project: Project, monkeypatch: pytest.MonkeyPatch, tmp_path
) -> None:
    (project.directory / ".env").write_text("GREETING=hello")
    (project.directory / "Dockerfile").write_text("FROM busybox\nCOPY .env /built\n")
    (project.directory / ".dockerignore").write_text("*\n!.env\n")
    (tmp_path / "secrets").write_text(f"DB_PASSWORD={PASSWORD}\n")
    monkeypatch.setenv("CUBE_DOTENV", str(tmp_path / "secrets"))
    web = SLEEPER | {"build": ".", "image": f"acme/{project.name}", "env_file": ".env"}
    web["volumes"] = ["./.env:/mounted:ro"]
    project.write({"web": web})
    project.run("--build")
    assert project.sh("web", "echo $GREETING $DB_PASSWORD") == f"hello {PASSWORD}\n"
    assert PASSWORD in project.sh("web", "cat /mounted")
    assert project.sh("web", "cat /built") == "GREETING=hello"

    monkeypatch.setenv("ONLY_IN_CONFIG", PASSWORD[::-1])
    script = "cat /conf; echo cannot connect to postgres://shop:$$DB_PASSWORD@db; exit 1"
    failing = web | {"command": ["sh", "-c", script], "deploy": {}, "configs": ["conf"]}
    project.write({"web": failing}, configs={"conf": {"content": "key ${ONLY_IN_CONFIG}\n"}})
    printed = project.run(code=1)
    assert "cannot connect to postgres://shop:(hidden)@db" in printed
    assert PASSWORD not in printed
    assert PASSWORD[::-1] not in printed


def test_log_keeps_as_much_as_the_file_asks_for(project: Project, engine) -> None:
    limits = {"big": {"max-size": "500m", "max-file": "10"}, "small": {"max-size": "20k"}}
    project.write({name: BUSYBOX | {"logging": {"options": limits[name]}} for name in limits})
    project.run()
    for name, expected in (("big", ("500000000", "10")), ("small", ("20000", "1"))):
        [listed] = engine.containers(filters={"name": f"{project.name}.{name}."})
        config = engine.inspect_container(listed["Id"])["HostConfig"]["LogConfig"]["Config"]
        assert (config["max-size"], config["max-file"]) == expected


def test_server_whose_image_declares_no_volume_keeps_its_data(project: Project) -> None:
    dockerfile = (
        "FROM busybox\nWORKDIR /data\n"
        "RUN printf '#!/bin/sh\\nexec sleep 1d' >/bin/valkey-server && chmod +x /bin/valkey-server\n"
        'CMD ["valkey-server"]\n'
    )
    image = f"acme/{project.name}"
    subprocess.run(["docker", "build", "-t", image, "-"], input=dockerfile.encode(), check=True)
    queue = {"image": image, "init": True}
    project.write({"queue": queue})
    project.run()
    project.sh("queue", "echo jobs >/data/dump.rdb")
    project.write({"queue": queue | {"environment": {"VERSION": "2"}}})
    project.run()
    assert project.sh("queue", "cat /data/dump.rdb") == "jobs\n"
