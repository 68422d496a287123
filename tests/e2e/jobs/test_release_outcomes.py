"""Tests that a release either works or leaves the site as it was, on a real engine."""

from typing import Any

import pytest

from tests.e2e.harness import wait_for
from tests.support.projects.deploys import SLEEPER, Project

pytestmark = [pytest.mark.e2e, pytest.mark.docker]

DATA: dict[str, Any] = {"image": "busybox", "volumes": ["data:/data"]}
VOLUMES: dict[str, Any] = {"data": {}}
FETCH = "wget -Y off -qO- http://127.0.0.1:{}/"


def after(service: str, condition: str = "service_completed_successfully") -> dict[str, Any]:
    return {"depends_on": {service: {"condition": condition}}}


def server(*, listens_on: int = 8000, checked_on: int = 8000) -> dict[str, Any]:
    command = f"mkdir -p /w; echo hi >/w/index.html; exec httpd -f -p {listens_on} -h /w"
    check = {"test": FETCH.format(checked_on), "interval": "1s", "timeout": "10s", "retries": 2}
    return {
        "image": "busybox",
        "command": ["sh", "-c", command],
        "stop_grace_period": "0s",
        "healthcheck": check,
        "x-cube": {"update": {"deadline": "20s", "min_healthy": "1s"}},
    }


def wait_until_healthy(project: Project, count: int) -> None:
    def is_healthy() -> bool:
        return [task["health"] for task in project.tasks()] == ["healthy"] * count

    wait_for(f"{count} tasks are healthy", is_healthy)


def test_failed_migration_runs_again_when_its_release_is_deployed_again(project: Project) -> None:
    def deploy(release: str, code: int = 0) -> None:
        script = f"echo {release} >>/data/runs; test ! -e /data/duplicate"
        web = SLEEPER | DATA | after("migrate") | {"environment": {"RELEASE": release}}
        migrate = DATA | {"command": ["sh", "-c", script]}
        project.write({"migrate": migrate, "web": web}, volumes=VOLUMES)
        project.run("--yes", code=code)

    deploy("one")
    project.sh("web", "touch /data/duplicate")
    deploy("two", code=1)
    project.sh("web", "rm /data/duplicate")
    deploy("two")
    assert project.sh("web", "echo $RELEASE; grep -c two /data/runs").split() == ["two", "2"]


def test_migration_waits_for_the_database_of_its_own_release(project: Project) -> None:
    for release in ("one", "two"):
        start = f"sleep 3; echo db-{release} >>/data/log; touch /ready; exec sleep 9999"
        check = {"test": "test -e /ready", "interval": "1s", "start_period": "60s"}
        migrate = {"command": ["sh", "-c", f"echo migrate-{release} >>/data/log"]}
        services = {
            "db": SLEEPER | DATA | {"command": ["sh", "-c", start], "healthcheck": check},
            "migrate": DATA | migrate | after("db", "service_healthy"),
            "web": SLEEPER | {"image": "busybox"} | after("migrate"),
        }
        project.write(services, volumes=VOLUMES)
        project.run()
    log = project.sh("db", "cat /data/log").split()
    assert log == ["db-one", "migrate-one", "db-two", "migrate-two"]


def test_mistyped_health_check_is_rolled_back_on_every_replica(project: Project) -> None:
    replicas = {"deploy": {"replicas": 2}}
    project.write({"web": server() | replicas})
    project.run()
    project.write({"web": server(checked_on=8001) | replicas})
    project.run(code=1)
    wait_until_healthy(project, 2)
    project.write({"web": server() | replicas})
    assert "is unchanged" in project.run()


def test_server_that_never_answers_is_rolled_back_despite_its_volume(project: Project) -> None:
    project.write({"web": server() | DATA}, volumes=VOLUMES)
    project.run()
    project.sh("web", "echo photo >/data/upload")
    project.write({"web": server(listens_on=8001) | DATA}, volumes=VOLUMES)
    project.run(code=1)
    wait_until_healthy(project, 1)
    assert project.sh("web", f"{FETCH.format(8000)}; cat /data/upload").split() == ["hi", "photo"]


def test_rollback_brings_back_the_files_that_a_one_shot_service_published(project: Project) -> None:
    context = project.directory / "app"
    context.mkdir()
    (context / "Dockerfile").write_text("FROM busybox\nCOPY app.css /\n")
    built = {"build": "app", "image": f"acme/{project.name}"}
    services = {
        "collectstatic": DATA | built | {"command": ["cp", "/app.css", "/data/"]},
        "web": SLEEPER | built | after("collectstatic"),
        "nginx": SLEEPER | DATA | {"volumes": ["data:/data:ro"], "depends_on": ["web"]},
    }
    project.write(services, volumes=VOLUMES)
    for release in ("one", "two"):
        (context / "app.css").write_text(release)
        project.run("--build")
    assert project.sh("nginx", "cat /data/app.css") == "two"
    project.cube("rollback", project.name)
    assert project.sh("web", "cat /app.css") == "one"
    assert project.sh("nginx", "cat /data/app.css") == "one"
