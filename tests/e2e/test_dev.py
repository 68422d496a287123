"""Tests for the output and cleanup of `cube dev --run`."""

import contextlib
import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile
import urllib.request
from collections.abc import Iterator, Sequence
from pathlib import Path

import docker
import pytest

from cube.cli.commands import dev_leftovers
from tests.contract.private_engine import private_engine
from tests.e2e.harness import ROOT, wait_for
from tests.support.ports import free_port

CUBE = [sys.executable, "-m", "cube"]
RESTART = r"^  \S*cube (agent .*)$"


class Dev:
    """A `cube dev` process that keeps its directories under `folder`."""

    def __init__(
        self, folder: Path, number: int, job: str = "hello", prefix: Sequence[str] = (), **env: str
    ) -> None:
        self._out = folder / f"dev{number}.out"
        # Hide the Docker Engine unless the test provides one.
        self.env = {**os.environ, "TMPDIR": str(folder), "DOCKER_HOST": f"unix://{folder}/none"}
        self.env |= {"XDG_CONFIG_HOME": str(folder)} | env
        # The current directory may be an untrusted project, so no agent may import from it.
        project = folder / f"project{number}"
        project.mkdir(exist_ok=True)
        for module in ("cube", "click"):
            (project / f"{module}.py").write_text("raise SystemExit('ran code of the project')")
        with self._out.open("wb") as out:
            self.process = subprocess.Popen(
                # Like the `cube` script, -P keeps the current directory out of this process's path.
                [*prefix, sys.executable, "-P", "-m", "cube", "dev", "--run", job],
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=out,
                cwd=project,
                env=self.env,
                start_new_session=True,
            )

    @property
    def output(self) -> str:
        return self._out.read_text()

    def wait(self) -> None:
        wait_for("dev is up", lambda: "Ctrl-C stops everything" in self.output or self._has_ended())
        assert self.process.poll() is None, self.output

    def _has_ended(self) -> bool:
        return self.process.poll() is not None

    @property
    def agents(self) -> dict[str, int]:
        """Return a mapping from each node name to the agent pid that `cube dev` printed."""
        return {
            name: int(pid) for name, pid in re.findall(r"^  (n\d)  pid (\d+)", self.output, re.M)
        }

    @property
    def urls(self) -> list[str]:
        """Return the task URLs that `cube dev` printed."""
        return re.findall(r"^  hello\S+ on n\d  (http://\S+)", self.output, re.M)

    @property
    def survivor(self) -> list[str]:
        """Return the CLI options needed to reach a surviving node after the leader is killed.

        The list is empty if the CLI can find the other nodes automatically.
        """
        found = re.search(r"cube (?:(--addr) (\S+) )?node ls", self.output)
        assert found is not None, self.output
        return [word for word in found.groups() if word]

    @property
    def leader_pid(self) -> int:
        found = re.search(r"kill -9 (\d+) ", self.output)
        assert found is not None, self.output
        return int(found[1])

    def end(self) -> None:
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGINT)
        try:
            self.process.wait(60)
        except subprocess.TimeoutExpired:
            self.process.kill()
            raise


def leftover_processes(folder: Path) -> list[str]:
    """Return the processes whose command line or working directory refers to the folder."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        if int(process.name) == os.getpid():
            continue
        try:
            cmdline = (process / "cmdline").read_bytes().replace(b"\0", b" ").decode()
            where = str((process / "cwd").readlink())
        except OSError:
            continue
        if f"{folder}/cube-dev-" in cmdline or where.startswith(f"{folder}/cube-dev-"):
            found.append(f"{process.name} {cmdline}")
    return found


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[Path]:
    yield tmp_path
    directories = list(tmp_path.glob("cube-dev-*"))
    processes = leftover_processes(tmp_path)
    for directory in directories:  # clean up even if the test failed
        dev_leftovers.stop_agents(directory)
        dev_leftovers.end_tasks(directory)
    assert (directories, processes) == ([], [])


def test_dev_cluster_serves_the_example_then_survives_a_leader_crash_and_cleans_up(
    folder: Path,
) -> None:
    dev = Dev(folder, 1)
    try:
        dev.wait()
        assert "no Docker Engine" in dev.output
        assert len(dev.agents) == 3
        assert len(dev.urls) == 3
        for url in dev.urls:
            with urllib.request.urlopen(url, timeout=10) as answer:
                assert answer.read().startswith(b"hello from hello.web.")
        assert dev.leader_pid in dev.agents.values()
        os.kill(dev.leader_pid, signal.SIGKILL)
        again = wait_for("it says how", lambda: re.findall(RESTART, dev.output, re.M))
        scaled = subprocess.run(
            [*CUBE, *dev.survivor, "scale", "hello/web=4"],
            cwd=ROOT,
            env=dev.env,
            text=True,
            timeout=120,
            check=False,
            capture_output=True,
        )
        assert scaled.returncode == 0, scaled.stderr

        with (folder / "again.out").open("wb") as out:
            back = subprocess.Popen(
                [*CUBE, *shlex.split(again[0])], cwd=ROOT, env=dev.env, stdout=out, stderr=out
            )
        wait_for("it is back", lambda: "is ready" in (folder / "again.out").read_text())
        dev.end()
        assert dev.process.returncode == 0
        back.wait(30)
    finally:
        dev.end()


def test_dev_command_removes_leftovers_of_previous_run_that_was_killed(folder: Path) -> None:
    first = Dev(folder, 1, CUBE_TOKEN="of another cluster")
    second = None
    try:
        first.wait()
        # The printed command must also work for a user who has another cluster configured.
        [ps] = re.findall(r"^  \S*cube (--addr http://\S+ ps)$", first.output, re.M)
        subprocess.run([*CUBE, *ps.split()], cwd=ROOT, env=first.env, timeout=120, check=True)
        first.process.kill()
        first.process.wait(10)
        assert leftover_processes(folder)
        second = Dev(folder, 2)
        second.wait()
        assert "was killed; removing its leftovers" in second.output
        assert set(first.agents.values()).isdisjoint(second.agents.values())
        for pid in first.agents.values():
            assert not Path(f"/proc/{pid}/cwd").exists()
        second.end()
        assert second.process.returncode == 0
    finally:
        for each in (first, second):
            if each is not None:
                each.end()


COMPOSE = """
name: notes
x-cube: {max_loss: 1m}
services:
  web:
    build: .
    restart: unless-stopped
    environment: {GREETING: "${GREETING}"}
    command: sh /start.sh
    depends_on:
      db: {condition: service_healthy}
    volumes: [uploads:/uploads, ./start.sh:/start.sh:ro, ./pages:/pages]
    expose: ["8000"]
    healthcheck: {test: "wget -qO- 127.0.0.1:8000", interval: 1s}
    deploy: {replicas: 2}
    x-cube: {ingress: notes.example.com}
  db:
    image: busybox
    command: sh -c 'echo row | tee /cache/row >>/data/index.html; exec httpd -f -h /data'
    ports: ["${PORT}:80"]
    volumes: [db:/data, /cache]
    healthcheck: {test: "wget -qO- 127.0.0.1", interval: 1s}
volumes: {db: {}, uploads: {}}
"""
PROJECT = {
    "compose.yaml": COMPOSE,
    "Dockerfile": "FROM busybox\nRUN echo built >/built",
    "pages/page": "mounted",
    "start.sh": "echo $GREETING $(cat /built /pages/page) $(wget -qO- db) >/tmp/index.html\n"
    "exec httpd -f -p 8000 -h /tmp",
}
USER_ID = 61234


def fetch(url: str) -> bytes:
    with urllib.request.urlopen(url, timeout=10) as answer:
        return bytes(answer.read())


@pytest.mark.docker
def test_user_without_root_runs_a_compose_project_and_keeps_their_own_data() -> None:
    with (
        private_engine("--net", "bridge") as engine,
        contextlib.closing(docker.APIClient(base_url=engine.host)) as client,
        tempfile.TemporaryDirectory() as home,  # other users cannot enter tmp_path
    ):
        folder = Path(home)
        port = free_port()
        for name, text in (PROJECT | {".env": f"GREETING=hello\nPORT={port}"}).items():
            path = folder / "project1" / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
        for path in (folder, *folder.rglob("*")):
            os.chown(path, USER_ID, USER_ID)
        socket = Path(engine.host.removeprefix("unix://"))
        socket.parent.chmod(0o711)
        os.chown(socket, 0, USER_ID)
        own = client.create_volume("notes_db", labels={"com.docker.compose.project": "notes"})
        data = Path(own["Mountpoint"], "index.html")
        data.write_text("precious")
        networks = len(client.networks())

        as_user = ("setpriv", f"--reuid={USER_ID}", f"--regid={USER_ID}", "--clear-groups")
        dev = Dev(folder, 1, "compose.yaml", as_user, DOCKER_HOST=engine.host, HOME=home)
        try:
            dev.wait()
            urls = re.findall(r"^  web +(http://\S+)", dev.output, re.M)
            assert list(map(fetch, urls)) == [b"hello built mounted row\n"] * 2, dev.output
            assert f"http://127.0.0.1:{port}/" in dev.output
            assert fetch(f"http://127.0.0.1:{port}/") == b"row\n"
            why = subprocess.check_output([*CUBE, *dev.survivor, "why"], env=dev.env, text=True)
            assert "nothing needs attention" in why
        finally:
            dev.end()
            print(dev.output)

        assert dev.process.returncode == 0
        assert data.read_text() == "precious"
        assert [volume["Name"] for volume in client.volumes()["Volumes"]] == ["notes_db"]
        assert client.containers(all=True) == []
        assert len(client.networks()) == networks
        assert list(folder.glob("cube-dev-*")) == []
        assert leftover_processes(folder) == []
