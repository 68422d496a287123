"""Tests that `cube run -- CMD` uses the current directory only if the task can access it."""

import json
import os
import socket
from pathlib import Path
from types import SimpleNamespace

import pytest

from cube.cli.commands.jobs import run_directory
from cube.cli.commands.jobs.run_directory import run_here
from cube.client.client import Client
from tests.fakes.client import FakeClient

PROCESS = b'{"name": "x", "groups": {"main": {"driver": "process"}}}'
CONTAINER = b'{"name": "x", "groups": {"main": {"driver": "docker"}}}'


def nodes(*addresses: str, through: str = "") -> FakeClient:
    client = FakeClient(nodes=[SimpleNamespace(http_address=address) for address in addresses])
    Client.__init__(client, [through or addresses[0]])
    return client


LOCAL = nodes("127.0.0.1:7700", "[::1]:7710")


def directory_of(job: bytes) -> str | None:
    found = json.loads(job)["groups"]["main"].get("working_dir")
    assert found is None or isinstance(found, str)
    return found


@pytest.fixture
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Change into a directory that only its owner can read, and return it."""
    tmp_path.chmod(0o700)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    return tmp_path


def listening(monkeypatch: pytest.MonkeyPatch, *owners: int) -> None:
    monkeypatch.setattr(run_directory, "_listener_uids", lambda _ports: set(owners))


def test_process_job_runs_in_current_directory_when_local_agent_runs_as_the_same_user(
    here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    listening(monkeypatch, 1000)
    job, message = run_here(LOCAL, PROCESS)
    assert directory_of(job) == str(here)
    assert message == f"the command runs in {here}"


def test_process_job_does_not_inherit_private_working_directory_when_agent_runs_as_root(
    here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    listening(monkeypatch, 0, 1000)
    job, message = run_here(LOCAL, PROCESS)
    assert directory_of(job) is None
    assert "its own empty directory" in message
    assert f"cannot read {here}" in message


def test_process_job_inherits_world_readable_working_directory_when_agent_runs_as_root(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    listening(monkeypatch, 0)
    monkeypatch.chdir("/usr")
    assert directory_of(run_here(LOCAL, PROCESS)[0]) == "/usr"
    monkeypatch.chdir("/proc")
    assert directory_of(run_here(LOCAL, PROCESS)[0]) is None


def test_job_does_not_inherit_the_current_directory_when_cluster_has_remote_nodes(
    here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    listening(monkeypatch, 1000)
    job, message = run_here(nodes("127.0.0.1:7700", "10.0.0.2:7700"), PROCESS)
    assert directory_of(job) is None
    assert f"{here} may not exist on other nodes" in message


def test_container_job_does_not_inherit_the_current_directory() -> None:
    assert run_here(LOCAL, CONTAINER) == (CONTAINER, "")


def test_owner_of_a_listening_port_is_detected() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        assert run_directory._listener_uids({server.getsockname()[1]}) == {os.geteuid()}
    assert run_directory._listener_uids(set()) == set()


def test_process_job_behind_ssh_does_not_use_the_current_directory(
    here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    listening(monkeypatch, 1000)
    job, _ = run_here(nodes("127.0.0.1:7700", through="ssh://root@web"), PROCESS)
    assert directory_of(job) is None
