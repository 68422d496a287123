"""Tests for joining the task network and for choosing a new cluster's address range."""

import json
import subprocess
from pathlib import Path

import pytest

from cube.agent.network import mesh_if_unsupported
from cube.config import build
from cube.model.errors import Unavailable
from cube.model.network.addressing import RANGES, MeshKind
from cube.network.adapters.linux import ranges

REACHABLE = {"bind": {"advertise": "10.0.0.1"}}


@pytest.mark.parametrize(
    ("tree", "flags", "kind"),
    [
        ({"network": {"enabled": False}}, {}, MeshKind.NONE),
        ({"drivers": {"docker": {"enabled": False}}}, {}, MeshKind.NONE),
        ({"bind": {"advertise": "127.0.0.1"}}, {"insecure": True}, MeshKind.ENGINE),
        ({"bind": {"advertise": "127.0.0.1"}}, {}, MeshKind.ENGINE),
        ({"drivers": {"docker": {"host": "unix:///nowhere/docker.sock"}}}, {}, MeshKind.NONE),
    ],
)
def test_overlay_network_is_not_set_up_if_disabled_or_docker_is_unusable(
    tree: dict[str, object], flags: dict[str, object], kind: MeshKind
) -> None:
    found = mesh_if_unsupported(build(REACHABLE | tree, {}, flags), {}, lambda: False)
    assert found is not None
    assert found.kind is kind
    assert found.reason


def test_overlay_network_is_enabled_on_a_host_with_a_local_docker_engine(tmp_path: Path) -> None:
    socket = tmp_path / "docker.sock"
    socket.touch()
    config = build(REACHABLE, {}, {})
    assert mesh_if_unsupported(config, {"DOCKER_HOST": f"unix://{socket}"}, lambda: False) is None
    # the socket disappears during an engine upgrade, but the containers keep running
    socket.unlink()
    assert mesh_if_unsupported(config, {"DOCKER_HOST": f"unix://{socket}"}, lambda: True) is None


def routes(monkeypatch: pytest.MonkeyPatch, *found: dict[str, str]) -> None:
    def attempt(*argv: str) -> subprocess.CompletedProcess[str]:
        return subprocess.CompletedProcess(argv, 0, json.dumps(found), "")

    monkeypatch.setattr(ranges, "attempt", attempt)


def test_new_cluster_picks_the_first_address_range_without_conflicts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # this route is left over from an earlier cluster on this host
    own = {"dst": "10.212.1.0/24", "dev": "cube1"}
    routes(monkeypatch, {"dst": "default", "dev": "eth0"}, {"dst": "0.0.0.0/1", "dev": "vpn"}, own)
    assert ranges.free_range("cube", ()) == RANGES[0]
    assert ranges.free_range("cube", ("10.213.0.53", "::1")) == RANGES[1]
    routes(monkeypatch, {"dst": "10.212.9.0/24", "dev": "eth0"}, {"dst": "10.164.0.1", "dev": "lo"})
    assert ranges.free_range("cube", ()) == RANGES[2]
    assert ranges.is_taken(RANGES[0], "cube", ()) == "10.212.9.0/24 on eth0"
    assert ranges.is_taken(RANGES[3], "cube", ()) == ""


def test_first_address_range_is_used_when_routes_cannot_be_read(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def attempt(*argv: str) -> subprocess.CompletedProcess[str]:
        raise Unavailable("ip is missing")

    monkeypatch.setattr(ranges, "attempt", attempt)
    assert ranges.free_range("cube", ()) == RANGES[0]
