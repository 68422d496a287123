"""Fixtures for the tests of backups, which use a real Docker engine, rsync and restic."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from cube.drivers.docker.engine.engine import Engine
from tests.contract.docker_rig import DockerRig
from tests.contract.volumes.backup_rig import BackupRig
from tests.support.programs import require


@pytest.fixture
async def node(rig: DockerRig, tmp_path: Path) -> AsyncIterator[BackupRig]:
    require("rsync", "restic")
    engine = Engine(rig.settings)
    node = BackupRig(rig, engine, tmp_path)
    yield node
    for container in rig.containers():
        rig.client.remove_container(container["Id"], force=True)
    for name in await node.disk.names():
        await node.disk.remove(name)
    await engine.close()
