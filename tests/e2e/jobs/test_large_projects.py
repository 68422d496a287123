"""Tests that projects with large directories and thousands of variables run on a real engine."""

import hashlib
import io
import os
import random
import shutil
import subprocess
from pathlib import Path

import docker
import pytest

from tests.e2e.harness import TestCluster, wait_for
from tests.support.projects.docker_walkthroughs import docker_ready
from tests.support.projects.kept_data import DOCKERFILE, IMAGE, SERVICE, write

pytestmark = [pytest.mark.e2e, pytest.mark.docker]

LARGE = f"""
name: large
services:
  app:
    image: {IMAGE}{SERVICE}
    volumes:
      - ./site:/site:ro
      - ./conf:/conf
      - ./logo.png:/logo.png
      - ./places.mmdb:/site/geo/places.mmdb:ro
      - ./extra.txt:/site/extra.txt:ro
"""
ODD_NAMES = ("-rf", "new\nline", "a b*", "é" * 120, os.fsdecode(b"\xff\xfe"))
SUMS = "cd {}; find . -type f ! -name .cube-copies ! -name '*.cube-saved-*' -exec sha256sum {{}} +"


def plant(top: Path, seed: int) -> None:
    data = random.Random(seed).randbytes
    write(top, {f"pages/{number}.html": f"page {number}" for number in range(100)})
    for name in (*ODD_NAMES, "private", "tool"):
        (top / name).write_bytes(data(3000))
    (top / "large.bin").write_bytes(data(5_000_000))
    (top / "private").chmod(0o600)
    (top / "tool").chmod(0o4755)
    (top / "empty").mkdir()
    (top / "current").symlink_to("pages")
    (top / "absolute").symlink_to(top / "tool")


def git(project: Path, *arguments: str) -> None:
    subprocess.run(["git", "-C", project, *arguments], check=True)


def digests_in(*paths: Path) -> set[str]:
    files = [one for path in paths for one in (path, *path.rglob("*")) if one.is_file()]
    return {hashlib.sha256(file.read_bytes()).hexdigest() for file in files}


def test_large_directories_are_sent_once_and_follow_edits_and_rollbacks(
    docker_cluster: TestCluster, engine: docker.APIClient, tmp_path: Path
) -> None:
    cluster, project = docker_cluster, tmp_path / "large"
    list(engine.build(fileobj=io.BytesIO(DOCKERFILE), tag=IMAGE, rm=True, network_mode="none"))
    write(project, {"compose.yaml": LARGE, "extra.txt": "extra"})
    plant(project / "site", 1)
    plant(project / "conf", 2)
    (project / "logo.png").write_bytes(b"\x89PNG\0first")
    (project / "places.mmdb").write_bytes(bytes(2_000_000))
    git(project, "init", "-q")
    git(project, "add", ".")
    cluster.form(1)
    wait_for("the engine answers", lambda: docker_ready(cluster))

    def deploy(*options: str, code: int = 0) -> str:
        return cluster.cube("run", *options, str(project / "compose.yaml"), code=code).stderr

    def shell(script: str) -> str:
        return cluster.cube("exec", "large.app.0", "--", "sh", "-ec", script).stdout

    def digests_at(path: str) -> set[str]:
        return set(shell(SUMS.format(path) + " | grep -aoE '[0-9a-f]{64}'").split())

    def bundle_volumes() -> list[object]:
        return list(engine.volumes(filters={"label": "cube.bundle"})["Volumes"])

    before = bundle_volumes()
    cluster.cube("plan", str(project / "compose.yaml"), code=None)
    assert "cube-files" not in cluster.cube("image", "ls").stdout
    assert "sent site: 108 files" in deploy()
    first = digests_in(project / "site", project / "places.mmdb", project / "extra.txt")
    assert digests_at("/site") == first
    assert digests_at("/conf") == digests_in(project / "conf")
    for top in ("/site", "/conf"):
        found = shell(
            f"cd {top}; stat -c '%a %u' private tool; readlink absolute; ls empty current/7.html"
        )
        assert found.split() == ["600", "1234", "755", "1234", "tool", "current/7.html", "empty:"]
    shell("! touch /site/new; echo task >/conf/upload; echo task >/conf/pages/1.html")

    # Another checkout has other times, and its absolute links differ.
    other = shutil.copytree(project, tmp_path / "other/large", True, copy_function=shutil.copy)
    for copy in (other / "site", other / "conf"):
        (copy / "absolute").unlink()
        (copy / "absolute").symlink_to(copy / "tool")
    again = cluster.cube("run", str(other / "compose.yaml")).stderr
    assert "large v1 is unchanged" in again and "sent " not in again

    write(
        project, {"site/pages/0.html": "second", "conf/pages/1.html": "second", "conf/a/b": "new"}
    )
    (project / "logo.png").write_bytes(b"\x89PNG\0second")
    (project / "conf/large.bin").write_bytes(bytes(6_000_000))
    (project / "conf/pages/2.html").unlink()
    git(project, "add", ".")
    (project / "conf/pages/3.html").chmod(0o755)
    refusal = deploy(code=2)
    assert refusal.count("has changed both") == 1 and "conf/pages/1.html has changed" in refusal
    deploy("--yes")
    assert shell("cat /site/pages/0.html /conf/upload; tail -c 6 /logo.png") == "secondtask\nsecond"
    task = hashlib.sha256(b"task\n").hexdigest()
    assert digests_at("/conf") == digests_in(project / "conf") | {task}
    shell("test ! -e /conf/pages/2.html; test -x /conf/pages/3.html")
    saved = f"large.app.0:/conf/pages/1.html.cube-saved-{task[:8]}"
    cluster.cube("cp", saved, str(tmp_path / "saved"))
    assert (tmp_path / "saved").read_text() == "task\n"

    cluster.cube("rollback", "large")
    assert digests_at("/site") == first
    assert digests_at("/conf") == digests_in(other / "conf") | {task}

    # A fresh clone lacks the files that Git ignores, and the volume may have their only copy.
    git(project, "rm", "-qrf", "--cached", "conf")
    deploy()
    before_clone = digests_at("/conf")
    shutil.rmtree(project / "conf")
    write(project, {"conf/.htaccess": "tracked"})
    assert "volume large.conf keeps 110 files" in deploy()
    assert digests_at("/conf") == before_clone | digests_in(project / "conf")

    cluster.cube("rm", "--purge", "--yes", "large")
    assert "cube-files" not in cluster.cube("image", "ls").stdout
    wait_for("the unpacked files are removed", lambda: bundle_volumes() == before)


@pytest.mark.variation
def test_thousands_of_variables_that_a_dozen_services_share_reach_the_task(
    docker_cluster: TestCluster, tmp_path: Path
) -> None:
    cluster = docker_cluster
    lines = [f"SETTING_{n}={hashlib.md5(b'%d' % n).hexdigest()}" for n in range(3000)]
    services = "".join(
        f"  s{n}:\n    image: busybox{SERVICE}    env_file: all.env\n    scale: {int(n == 11)}\n"
        for n in range(12)
    )
    write(
        tmp_path,
        {"compose.yaml": f"name: wide\nservices:\n{services}", "all.env": "\n".join(lines)},
    )
    cluster.form(1)
    wait_for("the engine answers", lambda: docker_ready(cluster))
    cluster.cube("run", "compose.yaml")
    cluster.cube("update", "wide/s11", "-e", "MORE=1")
    found = cluster.cube("exec", "wide.s11.0", "--", "env").stdout.splitlines()
    assert set(found) >= {*lines, "MORE=1"}


@pytest.mark.variation
def test_read_only_mount_shows_the_paths_that_others_write_to_inside_it(
    docker_cluster: TestCluster, tmp_path: Path
) -> None:
    # The writer is not started, so its container cannot have made the mount points.
    file = f"""
name: nested
services:
  web:
    image: busybox{SERVICE}
    volumes: ["./www:/www:ro"]
  php:
    image: busybox{SERVICE}
    scale: 0
    volumes: ["./www:/www", "./www/a/acme:/acme", "./www/inc/db.php:/db.php"]
"""
    pages = {"www/index": "1", "www/a/acme/token": "2", "www/inc/db.php": "3"}
    write(tmp_path, {"compose.yaml": file, **pages})
    docker_cluster.form(1)
    wait_for("the engine answers", lambda: docker_ready(docker_cluster))
    docker_cluster.cube("run", "compose.yaml")
    script = f"cd /; cat {' '.join(pages)}; ! touch www/new && ! touch www/a/acme/new"
    assert docker_cluster.cube("exec", "nested.web.0", "--", "sh", "-ec", script).stdout == "123"
