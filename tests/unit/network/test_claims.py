"""Tests for DNS name conflicts, port conflicts, firewall rule order and slow host inspections."""

import socket
from pathlib import Path

import pytest

from cube.agent.network import INSPECTIONS_MAX, inspect_host
from cube.host.file_disk import FileDisk
from cube.jobfile.warnings import warnings
from cube.model.errors import Unavailable
from cube.model.job import Protocol
from cube.model.network.addressing import Mesh, MeshKind
from cube.model.spelling import JOB_FILE
from cube.network.adapters.linux import network, tools
from cube.network.adapters.linux.host import accept_position
from cube.worker.adapters.held_ports import HeldPorts
from tests.fakes.mesh_cluster import container
from tests.fakes.network import FakeNetwork
from tests.support.builders import job
from tests.support.ports import free_port

CUBE_RULE = "-A FORWARD -m mark --mark 0xe0000000 -m comment --comment cube1 -j ACCEPT"
JUMP = "-A FORWARD -j DOCKER-USER"
OTHER = "-A FORWARD -j DOCKER-FORWARD"


def test_job_named_like_a_top_level_domain_gets_a_warning() -> None:
    [warning] = warnings(job("com", {"github": container()}), JOB_FILE)
    assert "github.com resolves to this job" in warning


def test_dns_port_is_not_claimed_if_a_resolver_uses_it_on_any_address() -> None:
    port = (Protocol.UDP, free_port())
    held = HeldPorts(names_port=port[1])
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as resolver:
        resolver.bind(("127.0.0.54", port[1]))
        taken = held.hold(frozenset([port]))
    held.hold(frozenset())
    assert taken == {port}


@pytest.mark.parametrize(
    ("rules", "expected"),
    [
        ([], (1, False)),
        ([JUMP, OTHER], (2, False)),
        ([CUBE_RULE, JUMP, OTHER], (2, True)),
        ([JUMP, OTHER, CUBE_RULE], (0, False)),
        ([JUMP, CUBE_RULE.replace("cube1", "cube12")], (2, False)),
    ],
)
def test_firewall_accept_rule_is_inserted_after_the_docker_user_jump(
    rules: list[str], expected: tuple[int, bool]
) -> None:
    assert accept_position("\n".join(["-P FORWARD DROP", *rules]), "cube1") == expected


TIMEOUT = Unavailable("nft timed out after 20s")
FAILURE = Mesh(MeshKind.ENGINE, reason="nft failed")


@pytest.mark.parametrize(
    ("answers", "had_network", "kind"),
    [
        ([TIMEOUT] * (INSPECTIONS_MAX - 1), False, MeshKind.KERNEL),
        ([TIMEOUT] * INSPECTIONS_MAX, False, MeshKind.ENGINE),
        ([FAILURE], False, MeshKind.ENGINE),
        ([FAILURE, TIMEOUT], True, MeshKind.KERNEL),
        ([FAILURE] * INSPECTIONS_MAX, True, MeshKind.ENGINE),
    ],
)
async def test_network_support_check_is_retried_after_a_timeout_or_if_the_network_worked_before(
    answers: list[Mesh | Unavailable],
    had_network: bool,
    kind: MeshKind,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("cube.agent.network.INSPECTION_PAUSE_S", 0)
    remaining = iter(answers)

    class SlowNetwork(FakeNetwork):
        async def detect_capabilities(self) -> Mesh:
            answer = next(remaining, self.mesh)
            if isinstance(answer, Unavailable):
                raise answer
            return answer

    assert (await inspect_host(SlowNetwork(), had_network=had_network)).kind is kind


async def test_hanging_nft_command_is_reported_as_a_timeout_and_not_as_missing_network_support(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "nft").write_text("#!/bin/sh\nexec /bin/sleep 1000\n")
    (tmp_path / "nft").chmod(0o755)
    monkeypatch.setattr(tools, "PATH", str(tmp_path))
    monkeypatch.setattr(tools, "TIMEOUT_S", 0.01)
    monkeypatch.setattr(network, "_unsupported_reason", lambda: "")
    host = network.LinuxNetwork(
        FileDisk(tmp_path), interface="cube", port=7703, address="10.0.0.1", owner=""
    )
    with pytest.raises(Unavailable, match="nft timed out"):
        await host.detect_capabilities()
