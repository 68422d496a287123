"""Tests for where a task's secrets and configs are stored on the host, and who can access them."""

import os
import stat
import subprocess
from pathlib import Path

import msgspec
import pytest

from cube.drivers import task_files
from cube.drivers.docker.storage.file_mounts import engine_uid, numeric_owner
from cube.drivers.task_files import TaskFiles
from cube.model.errors import DriverFailed
from cube.model.ids import ClusterId, NodeId, TaskId
from cube.model.launch import ROOT_FACT, Launch, LaunchFile, LaunchValue
from cube.model.storage.stored_values import StoredKind, StoredRef
from tests.support.descriptors import no_descriptors

NODE = NodeId("node-1")
TASK = TaskId("task-1")
IS_ROOT = os.geteuid() == 0


@pytest.fixture
def memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """Return a directory that is treated as a tmpfs."""
    monkeypatch.setattr(task_files, "_is_memory", lambda root: root == str(tmp_path))
    return str(tmp_path)


def launch(*files: LaunchFile, task_id: TaskId = TASK) -> Launch:
    return Launch(
        cluster_id=ClusterId("c"),
        node_id=NODE,
        task_id=task_id,
        task_name="j.g.0",
        job="j",
        group="g",
        attempt=1,
        files=files,
    )


def file(name: str = "f", mode: int = 0o400, uid: int | None = None, gid: int | None = None,
         data: bytes = b"value") -> LaunchFile:  # fmt: skip
    value = LaunchValue(StoredRef(StoredKind.SECRET, "s"), 1)
    return LaunchFile(value=value, target=name, mode=mode, uid=uid, gid=gid, data=data)


def test_secret_directories_are_traversable_but_not_listable_under_any_umask(memory: str) -> None:
    old = os.umask(0o077)
    try:
        ((_, path),) = TaskFiles(NODE, "process", [memory]).write(launch(file()), None)
    finally:
        os.umask(old)
    assert (path.read_bytes(), stat.S_IMODE(path.stat().st_mode)) == (b"value", 0o400)
    for directory in list(path.parents)[:6]:
        assert stat.S_IMODE(directory.stat().st_mode) in (0o711, 0o700, 0o755), directory
    assert [stat.S_IMODE(parent.stat().st_mode) for parent in list(path.parents)[:6]] == [0o711] * 6


def test_names_of_secret_files_for_containers_are_numbered_to_avoid_clashes(memory: str) -> None:
    written = TaskFiles(NODE, "docker", [memory]).write(
        launch(file("/a/key", data=b"1"), file("/b/key", data=b"2")), None
    )
    assert [(path.name, path.read_bytes()) for _, path in written] == [("0", b"1"), ("1", b"2")]


def test_writing_secret_files_fails_with_an_explanation_when_no_tmpfs_is_available(
    tmp_path: Path,
) -> None:
    files = TaskFiles(NODE, "process", [str(tmp_path / "none")])
    with pytest.raises(DriverFailed, match="require a tmpfs") as caught:
        _ = files.write(launch(file()), None)
    assert (caught.value.code, caught.value.transient) == ("no_memory_files", False)
    # A task that has no secret or config files does not need a tmpfs.
    assert files.write(launch(), None) == []


def test_dev_shm_is_detected_as_tmpfs_but_proc_and_the_root_directory_are_not() -> None:
    assert not task_files._is_memory("/proc")
    assert not task_files._is_memory("/")
    assert task_files._is_memory("/dev/shm") or not Path("/dev/shm").is_mount()


@pytest.mark.parametrize("depth", [1, 2])
def test_secret_file_cleanup_does_not_follow_symlink_planted_by_another_user(
    memory: str, tmp_path_factory: pytest.TempPathFactory, depth: int
) -> None:
    """Anyone can write to /dev/shm, and a link could point to the root-owned /var/lib/docker."""
    elsewhere = tmp_path_factory.mktemp("lib")
    parts = (f"cube-{os.geteuid()}", NODE, "docker")
    precious = elsewhere.joinpath(*parts[depth:], "image")
    precious.mkdir(parents=True)
    link = Path(memory, *parts[:depth])
    link.parent.mkdir(parents=True, exist_ok=True)
    link.symlink_to(elsewhere)
    files = TaskFiles(NODE, "docker", [memory])
    files.sweep(lambda _: False)
    files.remove(TaskId("image"))
    assert precious.is_dir()


@pytest.mark.skipif(not IS_ROOT, reason="only root can make what is another user's")
def test_secret_file_cleanup_skips_directory_owned_by_another_user(memory: str) -> None:
    home = Path(memory, f"cube-{os.geteuid()}", NODE, "docker")
    (home / "image").mkdir(parents=True)
    os.chown(home.parent.parent, 12345, -1)
    TaskFiles(NODE, "docker", [memory]).sweep(lambda _: False)
    assert (home / "image").is_dir()


def test_secrets_are_not_written_to_a_directory_or_symlink_planted_by_an_attacker(
    memory: str,
) -> None:
    trap = Path(memory, f"cube-{os.geteuid()}")
    trap.mkdir()
    trap.chmod(0o777)
    with pytest.raises(DriverFailed, match="not owned by this agent"):
        _ = TaskFiles(NODE, "process", [memory]).write(launch(file()), None)
    trap.rmdir()
    elsewhere = Path(memory, "elsewhere")
    elsewhere.mkdir()
    trap.symlink_to(elsewhere)
    with pytest.raises(DriverFailed, match="not owned by this agent"):
        _ = TaskFiles(NODE, "process", [memory]).write(launch(file()), None)
    TaskFiles(NODE, "process", [memory]).sweep(lambda _: False)
    assert list(elsewhere.iterdir()) == []


def test_failed_write_leaves_no_secret_files(memory: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "fchmod", _no_space)
    with pytest.raises(DriverFailed, match="No space left") as caught:
        _ = TaskFiles(NODE, "process", [memory]).write(launch(file()), None)
    assert caught.value.transient
    assert [path for path in Path(memory).rglob("*") if path.is_file()] == []


def _no_space(_fd: int, _mode: int) -> None:
    raise OSError(28, "No space left on device")


@pytest.mark.skipif(not IS_ROOT, reason="only root gives files away")
def test_agent_running_as_root_gives_each_file_the_requested_owner(memory: str) -> None:
    written = TaskFiles(NODE, "docker", [memory]).write(
        launch(file("/a"), file("/b", uid=7), file("/c", uid=7, gid=8)), (101, 102)
    )
    owners = [(path.stat().st_uid, path.stat().st_gid) for _, path in written]
    assert owners == [(101, 102), (7, 102), (7, 8)]


@pytest.mark.skipif(not IS_ROOT, reason="only root gives files away")
def test_file_that_all_users_can_read_belongs_to_root_unless_it_has_an_owner(memory: str) -> None:
    files = launch(file("/a", mode=0o644), file("/b", mode=0o444, uid=7))
    written = TaskFiles(NODE, "docker", [memory]).write(files, (101, 102))
    assert [path.stat().st_uid for _, path in written] == [0, 7]


@pytest.mark.skipif(not IS_ROOT, reason="only root can act as other users")
@pytest.mark.parametrize(("uid", "can_read"), [(165_536, True), (165_537, False), (1, False)])
def test_only_the_root_of_a_remapped_engine_reaches_a_readable_secret(
    uid: int, can_read: bool
) -> None:
    facts = {"userns": "userns", ROOT_FACT: "/var/lib/docker/165536.165536"}
    files = TaskFiles(NodeId(f"node-{os.getpid()}"), "docker")
    secret = launch(file("/a", mode=0o444))
    try:
        ((_, path),) = files.write(secret, None, mode=0o700, engine_uid=engine_uid(facts))
        done = subprocess.run(
            ["cat", path], user=uid, group=0, extra_groups=[], capture_output=True, check=False
        )
    finally:
        files.remove(TASK)
    assert (done.stdout == b"value") == can_read


def test_root_of_a_rootless_engine_is_the_owner_of_its_directory(tmp_path: Path) -> None:
    assert engine_uid({"userns": "rootless", ROOT_FACT: str(tmp_path)}) == os.geteuid()
    assert engine_uid({"userns": "", ROOT_FACT: "/srv/1.2"}) == 0


def test_unprivileged_agent_rejects_files_that_must_be_owned_by_another_user(
    memory: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    home = Path(memory, "cube-4321")
    home.mkdir(mode=0o711)
    monkeypatch.setattr(os, "geteuid", lambda: 4321)
    monkeypatch.setattr(task_files, "_is_agent_owned", lambda _: True)
    files = TaskFiles(NODE, "docker", [memory])
    with pytest.raises(DriverFailed, match=r'mode to "0444"') as caught:
        _ = files.write(launch(file("/a")), (101, 101))
    assert caught.value.code == "owner_not_allowed"
    with pytest.raises(DriverFailed):
        _ = files.write(launch(file("/a", uid=7)), None)
    assert len(files.write(launch(file("/a", mode=0o444, uid=7)), None)) == 1
    assert len(files.write(launch(file("/a", mode=0o444)), (101, 101))) == 1


def test_secrets_directory_of_a_node_is_removed_once_no_task_has_files_in_it(memory: str) -> None:
    docker, process = (TaskFiles(NODE, driver, [memory]) for driver in ("docker", "process"))
    home = Path(memory, f"cube-{os.geteuid()}", NODE)
    _ = docker.write(launch(file("/a")), None), process.write(launch(file("a")), None)
    docker.remove(TASK)
    assert [path.name for path in home.iterdir()] == ["process"]
    process.remove(TASK)
    assert not home.exists()
    assert len(docker.write(launch(file("/a")), None)) == 1


def test_secret_file_cleanup_raises_transient_error_when_file_descriptors_run_out(
    memory: str,
) -> None:
    files = TaskFiles(NODE, "process", [memory])
    files.write(launch(file()), None)
    with no_descriptors(), pytest.raises(DriverFailed) as failed:
        files.sweep(lambda _: False)
    assert failed.value.transient


def test_secret_file_cleanup_removes_only_files_of_unknown_tasks(memory: str) -> None:
    files = TaskFiles(NODE, "docker", [memory])
    for task_id in (TASK, TaskId("task-2")):
        _ = files.write(launch(file("/a"), task_id=task_id), None)
    files.sweep(lambda task_id: task_id == TASK)
    names = [path.name for path in Path(memory, f"cube-{os.geteuid()}", NODE, "docker").iterdir()]
    assert names == [TASK]


def test_cleanup_after_node_removal_keeps_secret_files_of_other_nodes_and_drivers(
    memory: str,
) -> None:
    gone, alive = NodeId("removed"), NodeId("alive")
    for node_id in (gone, alive):
        _ = TaskFiles(node_id, "docker", [memory]).write(launch(file("/a")), None)
    _ = TaskFiles(gone, "process", [memory]).write(launch(file("a")), None)
    TaskFiles(NODE, "docker", [memory]).reap({gone, NodeId("../alive"), NodeId("never-here")})
    left = sorted(str(path.relative_to(memory)) for path in Path(memory).glob("*/*/*"))
    assert left == [f"cube-{os.geteuid()}/alive/docker", f"cube-{os.geteuid()}/removed/process"]


@pytest.mark.parametrize(
    ("user", "owner"),
    [
        ("", None), ("nginx", None), ("nginx:1", None), ("101", (101, 0)), ("101:102", (101, 102)),
        ("4294967295", None), ("1:99999999999", None),
    ],
)  # fmt: skip
def test_file_owner_is_derived_from_the_container_user_only_if_that_user_is_numeric(
    user: str, owner: tuple[int, int] | None
) -> None:
    assert numeric_owner(user) == owner


def test_repr_of_task_launch_spec_hides_secret_values() -> None:
    canary = msgspec.structs.replace(
        launch(file(data=b"canary")), env={"A": "canary"}, login="canary"
    )
    assert "canary" not in repr(canary) + repr(canary.files)
