"""Tests that the last release upgrades to this one under load, with the tutorial's project.

The old release's own executable installs the hosts, deploys the project and makes the backups.
"""

import contextlib
import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from cube.model.levels import LEVEL, SETTLED_MS
from tests.application.base_images import CADDY, POSTGRES, REDIS, import_image
from tests.application.story import COMPOSE, STEPS, WAIT_S, Reader, new_reader
from tests.application.writer import Writer
from tests.e2e.harness import Json, wait_for
from tests.e2e.upgrades import older_executable
from tests.support.hosts.rented_hosts import PROGRAMS
from tests.support.hosts.systemd_host import SystemdHost
from tests.support.protection import shows_protection

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.root,
    pytest.mark.docker,
    pytest.mark.variation,
    pytest.mark.needs(*PROGRAMS, "named", "pebble", "restic"),
    pytest.mark.timeout(2700),
    pytest.mark.skipif(not COMPOSE, reason="needs scripts/tools/conda-programs"),
]

QUEUE = {
    "image": REDIS,
    "command": ["redis-server", "--appendonly", "yes"],
    "volumes": ["queue:/data"],
}
SET_UP = (
    "cube secret set dns",
    "cube cluster settings dns",
    "cube run",
    "cube dns",
    "cube secret set backup",
    "cube cluster settings volume_repository",
)
NOTES = "exec notes/db -- psql -U notes -Atc 'select key from notes'"


def load_images(host: SystemdHost) -> None:
    for image in POSTGRES, CADDY, REDIS:
        import_image(f"unix://{host.path('/run/docker.sock')}", image)
    host.run("docker", "tag", CADDY, "caddy:2")  # the old release's proxy
    host.run("sync", "--file-system", "/var/lib/docker")


def wait_until_protected(reader: Reader) -> None:
    """Wait until the project would survive the loss of each of the three hosts."""

    def ask(command: str) -> Json:
        done = reader.bed.laptop.shell(f"cube {command} -o json 2>/dev/null", reader.project)
        return {} if done.returncode else dict(json.loads(done.stdout))

    def survives_each_host() -> bool:
        forecast = ask("plan lose")
        # The forecast leaves out hosts that are down.
        if {host["node"] for host in forecast.get("hosts", ())} != {"h1", "h2", "h3"}:
            return False
        is_lossless = "a dead host loses no commit in db" in str(forecast["projects"])
        volumes = ask("volume ls").get("items", [])
        return is_lossless and shows_protection(forecast, volumes, "notes")

    wait_for("the project is protected", survives_each_host, WAIT_S)


@contextlib.contextmanager
def old_cluster(directory: Path, hosts: int) -> Iterator[tuple[Reader, Path, set[str]]]:
    """Yield a reader whose project runs on the old release, its executable, and the backed-up notes."""
    old = older_executable(directory / "older")
    with new_reader(directory, hosts) as reader:
        home = reader.bed.laptop.home
        (home / "bin/cube").symlink_to(old)
        project = yaml.safe_load((file := reader.project / "compose.yaml").read_text())
        project["services"]["queue"] = QUEUE
        project["volumes"]["queue"] = None
        file.write_text(yaml.safe_dump(project))
        reader.run("cube host add root@10.99.0.1 root@10.99.0.2 root@10.99.0.3")
        for host in reader.bed.hosts[:3]:
            load_images(host)
        printed = "".join(reader.follow(STEPS[line]) for line in STEPS if line.startswith(SET_UP))
        [password] = re.findall(r"(?m)^ +([0-9a-f]{40})$", printed)
        (home / "password.txt").write_text(password)
        reader.run("cube exec notes/db -- psql -U notes -c 'create table notes (key text)'")
        reader.run("cube exec notes/queue -- redis-cli set job waiting")
        wait_for("the site answers", reader.visitor().try_get, WAIT_S)
        wait_until_protected(reader)
        notes: set[str] = set()
        with Writer(reader.visitor(), notes).writing() as writer:
            wait_for("the visitor writes", writer.is_steady)
        shell = reader.bed.laptop.shell
        wait_for(
            "it is backed up",
            lambda: not shell("cube volume backup notes", reader.project).returncode,
            WAIT_S,
        )
        (home / "bin/cube").unlink()
        yield reader, old, notes


def containers(reader: Reader) -> set[str]:
    """Return the id and the start time of each task's container."""
    script = (
        "docker ps -q --filter label=cube.task_name"
        " | xargs docker inspect -f '{{.Name}}@{{.State.StartedAt}}'"
    )
    hosts = reader.bed.hosts[:3]
    return {line for host in hosts for line in host.run("sh", "-c", script).stdout.split()}


def feature_level(reader: Reader) -> int:
    return int(json.loads(reader.run("cube cluster settings -o json"))["feature_level"])


def check_data(reader: Reader, notes: set[str]) -> None:
    assert notes <= set(reader.run(f"cube {NOTES}").split())
    assert "waiting" in reader.run("cube exec notes/queue -- redis-cli get job")


def test_upgrade_and_downgrade_fail_no_request_and_old_backups_restore(tmp_path: Path) -> None:
    with old_cluster(tmp_path, hosts=3) as (reader, old, backed_up):
        history = json.loads(reader.run("cube volume history notes -o json"))
        before, notes = containers(reader), set(backed_up)
        with Writer(reader.visitor(), notes).writing() as writer:
            for program in "", f"--program {old}", "":
                reader.run(f"cube host upgrade {program}")
                wait_until_protected(reader)
            wait_for(
                "the new features are enabled",
                lambda: feature_level(reader) == LEVEL,
                SETTLED_MS / 1000 + WAIT_S,
            )
            wait_until_protected(reader)
        assert (writer.failures, containers(reader)) == (0, before)
        check_data(reader, notes)

        reader.run(f"cube volume restore notes --at {history['backups'][-1]['snapshot']}")
        check_data(reader, backed_up)
        assert notes - set(reader.run(f"cube {NOTES}").split())
        wait_until_protected(reader)
        reader.run("cube volume backup notes && cube volume verify notes")


def test_project_survives_a_power_cut_halfway_and_is_rebuilt_from_old_backups(
    tmp_path: Path,
) -> None:
    with old_cluster(tmp_path, hosts=4) as (reader, _, notes):
        network, spare = reader.bed.network, reader.bed.hosts[3]
        spare.run("sh", "-c", "apt-get update && apt-get install -y docker.io")
        spare.run("systemctl", "start", "docker")
        load_images(spare)
        login = "--credentials-file ../credentials.env --password-file ../password.txt"
        rebuild = f"cube host rebuild --drill --repository {reader.bucket.address()} {login}"
        [copy] = re.findall(r"--context (\S+)", reader.run(f"{rebuild} root@10.99.0.4"))
        assert notes <= set(reader.run(f"cube --context {copy} {NOTES}").split())
        spare.power_off()

        # The standby's host is upgraded first, so an old primary fails over to a new standby.
        volumes = json.loads(reader.run("cube volume ls -o json"))["items"]
        uploads = next(one for one in volumes if one["name"] == "notes_uploads")
        reader.run(f"cube host upgrade {uploads['standby']['node']}")
        wait_until_protected(reader)
        number = int(uploads["node_name"].removeprefix("h"))
        host, other = reader.bed.hosts[number - 1], network.address(number % 3 + 1)
        with Writer(reader.visitor(other), notes).writing() as writer:
            wait_for("the visitor writes", writer.is_steady)
            network.set_plugged(number, False)
            host.power_off()
            wait_for("a write fails", lambda: writer.failures, WAIT_S)
            wait_for("the visitor writes again", writer.is_steady, WAIT_S)
        host.power_on()
        network.set_plugged(number, True)
        wait_until_protected(reader)
        with Writer(reader.visitor(other), notes).writing() as writer:
            reader.run("cube host upgrade")
            wait_until_protected(reader)
        assert not writer.failures
        check_data(reader, notes)
