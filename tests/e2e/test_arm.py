"""A test of the ARM executable, whose agent runs under QEMU next to one for x86-64."""

import compileall
import io
import platform
import re
import sys
import tarfile
from dataclasses import dataclass
from pathlib import Path

import pytest

from cube.onefile.executables import executable_for
from tests.e2e.harness import Node, TestCluster, wait_for
from tests.support.arm import emulating

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.needs("mount"),
    pytest.mark.skipif(platform.machine() != "x86_64", reason="needs an x86-64 host"),
]
START_S = 240  # an emulated agent needs ten times as long as a native one


@dataclass
class MixedCluster(TestCluster):
    """A cluster in which the node called `arm` runs the ARM executable."""

    def _wrap(self, node: Node, command: list[str]) -> list[str]:
        if node.name != "arm":
            return command
        arguments = command[len([sys.executable, "-m", "cube"]) :]
        return [*emulating(), str(executable_for("arm64")), *arguments]


def unpack(executable: Path, programs: Path) -> None:
    """Do what the executable's first run does, since compiling its modules under QEMU takes minutes."""
    head, magic, packed = executable.read_bytes().partition(b"\n\x1f\x8b")
    found = re.search(rb"^name=(\S+)", head, re.MULTILINE)
    assert found
    directory = programs / found[1].decode()
    with tarfile.open(fileobj=io.BytesIO(magic[1:] + packed)) as archive:
        archive.extractall(directory)
    compileall.compile_dir(directory / "lib", quiet=1)


@pytest.mark.variation
@pytest.mark.timeout(600)
def test_arm_agent_joins_an_x86_cluster_and_reports_its_architecture(tmp_path: Path) -> None:
    emulating()  # skips before anything is started
    unpack(executable_for("arm64"), tmp_path / "opt")
    environment = {"CUBE_DRIVERS_DOCKER_ENABLED": "off", "CUBE_PROGRAMS": str(tmp_path / "opt")}
    cluster = MixedCluster(tmp_path, environment, is_secure=True)
    try:
        cluster.form(1)
        first = cluster.nodes[0]
        arm = cluster.start(cluster.add("arm"), first)

        def has_joined() -> bool:
            cluster.check_alive()
            return arm.is_ready()

        wait_for("the ARM agent is ready", has_joined, START_S)
        # The ARM agent proposes a change, and each node answers from its own copy of the state.
        arm.call("PUT", "/v1/nodes/arm/labels", {"cpu": "emulated"})
        expected = {"n1": ("ready", "amd64", {}), "arm": ("ready", "arm64", {"cpu": "emulated"})}

        def seen_by(node: Node) -> dict[str, object]:
            return {
                one["name"]: (one["status"], one["attributes"]["node.arch"], one["labels"])
                for one in node.get("/v1/nodes")["items"]
            }

        cluster.wait_for("both agree", lambda: seen_by(first) == seen_by(arm) == expected)
    except BaseException:
        print(cluster.logs())
        raise
    finally:
        cluster.stop()
