"""Tests that no process with a credential reads a directory that a task can write to."""

import ast
import re
from collections import Counter
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

import cube
from cube.drivers.docker.storage import compose_volumes, contents
from cube.model.errors import VolumeFailed
from cube.volumes import backup_runners
from cube.volumes.adapters.restic import Restic
from cube.volumes.adapters.toolbox import Tool, ToolMount, host_config
from cube.volumes.core.tools import Mounts, Purpose, Trust

pytestmark = pytest.mark.promise("P3")

ROOT = Path(cube.__file__).parent
SOURCES = {str(path.relative_to(ROOT)): path.read_text() for path in ROOT.rglob("*.py")}
LIVE, COPY, STAGED = "shop_db", "shop_db.cube-abcdef", "cube-staging-n1-abcdef"


def tool(purpose: Purpose, **fields: Any) -> Tool:
    fields.setdefault("image", "job" if purpose.trust is Trust.JOB_IMAGE else "")
    return Tool(purpose=purpose, **fields)


def mountable(purpose: Purpose, *, is_writable: bool) -> set[str]:
    names = set()
    for name in (LIVE, "shop_conf.cube-file", COPY, STAGED):
        try:
            tool(purpose, mounts=(ToolMount(name, "data", is_writable),))
        except ValueError:
            continue
        names.add(name)
    return names


def test_containers_are_created_only_for_tasks_and_in_three_confined_ways() -> None:
    creators = {name for name, text in SOURCES.items() if ".create_container" in text}
    assert creators == {
        "drivers/docker/containers.py",  # tasks, including the one that rewinds and runs a standby
        "drivers/docker/storage/keeper.py",  # only sleeps, without a network or capabilities
        "drivers/docker/storage/scratch.py",  # has no input, variables or network
        "volumes/adapters/toolbox.py",
    }


def test_each_tool_has_its_own_row() -> None:
    uses = Counter(
        node.attr
        for text in SOURCES.values()
        if re.search(r"core\.tools import .*Purpose", text)
        for node in ast.walk(ast.parse(text))
        if isinstance(node, ast.Attribute) and ast.unparse(node.value) == "Purpose"
    )
    assert uses == Counter(purpose.name for purpose in Purpose)


@pytest.mark.parametrize("is_writable", [False, True])
@pytest.mark.parametrize("purpose", [row for row in Purpose if row.trust is Trust.CREDENTIALS])
def test_tool_with_credentials_cannot_mount_what_a_task_has(
    purpose: Purpose, is_writable: bool
) -> None:
    reads_standby = purpose is Purpose.BACK_UP and not is_writable
    allowed = {STAGED, COPY} if purpose is Purpose.RESTORE or reads_standby else {STAGED}
    assert mountable(purpose, is_writable=is_writable) <= allowed


@pytest.mark.parametrize("purpose", [row for row in Purpose if row.trust is not Trust.CREDENTIALS])
async def test_other_tools_get_no_credentials_network_or_host_directory(purpose: Purpose) -> None:
    toolbox = Mock()
    with pytest.raises(ValueError, match="must not use the repository"):
        await Restic(toolbox, {"RESTIC_REPOSITORY": "/backups"}).run("init", access=tool(purpose))
    assert not toolbox.mock_calls
    assert host_config(tool(purpose), is_remapped=False)["NetworkMode"] == "none"
    for fields in ({"host_directories": ("/etc",)}, {"readable_directories": {"/a": "/etc"}}):
        with pytest.raises(ValueError, match="directory of the host"):
            tool(purpose, **fields)


@pytest.mark.parametrize("purpose", Purpose)
def test_jobs_image_runs_without_capabilities_and_cannot_write_to_staging(purpose: Purpose) -> None:
    if purpose.trust is not Trust.JOB_IMAGE:
        with pytest.raises(ValueError, match="image"):
            tool(purpose, image="job")
        return
    assert purpose.mounts in (Mounts.NOTHING, Mounts.NEW_COPIES, Mounts.OWN_VOLUME)
    writable = mountable(purpose, is_writable=True)
    assert STAGED not in writable if purpose.mounts is Mounts.OWN_VOLUME else writable <= {COPY}
    assert host_config(tool(purpose, user="0:0"), is_remapped=False)["CapAdd"] == []


async def test_restore_refuses_a_copy_that_an_earlier_operation_left() -> None:
    request = Mock(id="abcdef", names=(LIVE,), as_name="")
    repository = AsyncMock(**{"backups.return_value": [Mock(sizes={LIVE: 1})]})
    disk = AsyncMock(**{"free_bytes.return_value": 1 << 40, "names.return_value": [COPY]})
    with pytest.raises(VolumeFailed, match="name_taken"):
        await backup_runners.restore(Mock(request=request), repository, disk)
    repository.restore.assert_not_called()


def test_agent_does_not_enter_a_directory_that_became_a_link(tmp_path: Path) -> None:
    volume, host = tmp_path / "volume", tmp_path / "host"
    (volume / "outer/inner").mkdir(parents=True)
    (host / "inner").mkdir(parents=True)
    (host / "inner/secret").touch()

    class SwappingMounts(frozenset[str]):
        def __contains__(self, path: object) -> bool:
            assert path != "outer/inner/secret"
            if path == "outer/inner":
                (volume / "outer").rename(volume / "old")
                (volume / "outer").symlink_to(host)
            return False

    with pytest.raises(OSError, match="outer"):
        contents.has_newer_files(str(volume), 1 << 62, 1 << 62, SwappingMounts())


def test_agent_follows_no_link_in_a_volume_of_docker_compose(tmp_path: Path) -> None:
    (tmp_path / "mnesia/rabbit@host").mkdir(parents=True)
    (tmp_path / "link").symlink_to("/")
    names = compose_volumes._first_entries(str(tmp_path)).split()
    assert sorted(names) == ["link", "mnesia", "rabbit@host"]
