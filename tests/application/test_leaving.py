"""Tests that docs/guides/leave.md returns a project to Docker Compose, and leaves clean hosts."""

import json
from pathlib import Path

import pytest

from tests.application.base_images import CADDY, POSTGRES, BaseImage, import_image
from tests.application.story import COMPOSE, SITE, STEPS, Reader, new_reader
from tests.documented.pages import ROOT, read_page
from tests.documented.shell import steps_of
from tests.support.hosts.rented_hosts import PROGRAMS
from tests.support.hosts.systemd_host import SystemdHost

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.root,
    pytest.mark.docker,
    pytest.mark.needs(*PROGRAMS, "named", "pebble"),
    pytest.mark.timeout(1200),
    pytest.mark.skipif(not COMPOSE, reason="needs scripts/tools/conda-programs"),
]

PAGE = read_page(ROOT / "docs/guides/leave.md")
DEBIAN = "debian:latest"
LOCAL_SITE = "notes.localhost"  # Caddy signs this name's certificate itself
CURL = "curl -fsSk --max-time 60 --retry 6 --retry-all-errors"
# An anonymous volume has no label, so only the cluster's state shows that it is Cube's.
OTHER_PROJECT = f"""
name: other
services:
  writer:
    image: {CADDY}
    init: true
    command: sh -c 'touch /data/file && exec sleep infinity'
    volumes: [/data, /empty]
"""
# Each command prints nothing on a clean host. The table `inet cube` belongs to the test network.
LEFTOVERS = f"""
docker ps --all --format '{{{{.Names}}}}' | grep -vx own
docker volume ls --quiet | grep -vxe own -e reused
docker network ls --quiet --filter type=custom
docker images --format '{{{{.Repository}}}}:{{{{.Tag}}}}' | grep -vxe {POSTGRES} -e {CADDY}
systemctl list-units --all --no-legend 'cube*.service'
ps -eo args | grep -e '[c]ube' -e '[w]ireguard'
findmnt --list --output TARGET | grep -e cube -e /docker/volumes
ls /sys/class/net | grep -vxe lo -e eth0 -e docker0
{{ nft list ruleset; iptables-save; ip6tables-save; }} 2>/dev/null | grep -i cube | grep -v 'inet cube '
ip rule | grep -v 'from all lookup \\(local\\|main\\|default\\)'
ip route show table all | grep -ve 'dev lo' -e 'dev eth0' -e 'dev docker0'
find /etc /opt /root /home /tmp /usr/local /var/lib /run /dev/shm -path /var/lib/docker -prune \\
    -o -path /var/lib/containerd -prune -o -path /run/systemd -prune \\
    -o -name '*cube*' ! -name cube-host.lock -print
"""


def test_protected_project_runs_under_compose_again_and_the_hosts_are_clean(tmp_path: Path) -> None:
    with new_reader(tmp_path) as reader:
        run_on_cube(reader)
        prepare_laptop(reader)
        first = reader.bed.hosts[0]
        add_own_data(first)
        first.run("cube", "agent", "uninstall", "--purge", code=2)
        first.run("systemctl", "is-active", "cube")

        for step in steps_of(PAGE):
            reader.follow(step)

        reader.run(f"{CURL} -X POST https://{LOCAL_SITE}/new")
        assert reader.run(f"{CURL} https://{LOCAL_SITE}/").split() == ["old", "new"]
        web = "docker compose exec -T web"
        assert reader.run(f"{web} ls /uploads").split() == ["new", "old"]
        assert reader.run(f"{web} cat /uploads/old") == "attachment"
        assert reader.run(f"{web} stat -c %u /uploads /uploads/old").split() == ["33", "33"]
        psql = "docker compose exec -T db psql -U notes -Atc"
        assert reader.run(f"{psql} 'table pg_replication_slots'") == ""
        assert reader.run(f"{psql} 'show archive_mode'") == "off\n"
        for host in reader.bed.hosts[:3]:
            found = host.run("sh", text=LEFTOVERS, code=None)
            assert found.stdout + found.stderr == "", host.name
        assert first.run("docker", "volume", "ls", "--quiet").stdout.split() == ["own", "reused"]
        first.run("docker", "inspect", POSTGRES)
        assert reader.name_server.lookup(SITE)


def run_on_cube(reader: Reader) -> None:
    """Deploy the tutorial's project, wait until it is protected, and write a note with a file."""
    reader.run("cube host add root@10.99.0.1 root@10.99.0.2 ubuntu@10.99.0.3")
    for host in reader.bed.hosts[:3]:
        for image in (POSTGRES, CADDY):
            import_image(f"unix://{host.path('/run/docker.sock')}", image)
    wanted = (
        "cube secret set dns",
        "cube cluster settings dns",
        "cube run",
        "cube dns",
        "cube plan",
    )
    for line, step in STEPS.items():
        if line.startswith(wanted):
            reader.follow(step)
    (reader.project / "other.yaml").write_text(OTHER_PROJECT)
    reader.run("cube run --detach other.yaml")
    reader.run("cube exec notes/db -- psql -U notes -c 'create table notes (key text)' </dev/null")
    write = "curl -fsS -X POST localhost:8000/old && chown -R 33 /uploads"
    reader.run(f"cube exec notes/web -- sh -c '{write}' </dev/null")


def prepare_laptop(reader: Reader) -> None:
    """Add the guide's file and images, and a volume from before the move to Cube."""
    [override] = [block for block in PAGE.blocks if block.file]
    (reader.project / override.file).write_text(override.text.replace(SITE, LOCAL_SITE))
    engine = reader.bed.laptop.environment["DOCKER_HOST"]
    import_image(engine, CADDY)
    import_image(engine, DEBIAN, {DEBIAN: BaseImage(("tar",))})
    reader.run("docker compose run --rm -T --no-deps web touch /uploads/outdated </dev/null")
    reader.own_values["NAME"] = reader.run("cube context ls -o name").strip()


def add_own_data(host: SystemdHost) -> None:
    """Create a volume of the user's, and a container of theirs that uses a volume of Cube's."""
    cluster_id = json.loads(host.path("/var/lib/cube/node.json").read_text())["cluster_id"]
    host.run("docker", "volume", "create", "own")
    host.run("docker", "volume", "create", "--label", f"cube.cluster={cluster_id}", "reused")
    host.run("docker", "create", "--name", "own", "--volume", "reused:/data", CADDY, "true")
