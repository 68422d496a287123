"""Tests that tasks cannot access host files, other tasks or the agent, which runs as root."""

import contextlib
import ctypes
import os
import pwd
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import msgspec
import pytest

from cube.drivers.process.command import (
    KEYCTL,
    KEYCTL_JOIN_SESSION_KEYRING,
    LANDLOCK_CREATE_RULESET,
)
from cube.drivers.process.settings import ProcessSettings
from cube.host.trees import remove_tree
from cube.model.errors import DriverFailed
from cube.model.ids import TaskId
from cube.model.job import DockerOptions
from cube.model.launch import Launch, RunState
from cube.model.sessions import ExecOrder
from tests.contract.docker_rig import DockerRig, shell
from tests.contract.driver_cases import NEVER_MS, ended, new_task_id, read, text, wait_for_output
from tests.contract.file_cases import SECRET_TEXT, attempt_directories, file_of, with_files
from tests.contract.process_rig import ProcessRig, open_directory, process_rig

pytestmark = [
    pytest.mark.skipif(os.geteuid() != 0, reason="only root runs tasks as others"),
    pytest.mark.root,
]
FIRST_UID, LAST_UID = ProcessSettings().accounts
# the system call returns the Landlock ABI version
HAS_LANDLOCK = ctypes.CDLL(None).syscall(LANDLOCK_CREATE_RULESET, None, 0, 1) >= 2


@pytest.fixture
async def rig(tmp_path: Path) -> AsyncIterator[ProcessRig]:
    async with process_rig(tmp_path / "tasks") as rig:
        yield rig


@pytest.fixture
def public_dir() -> Iterator[Path]:
    with open_directory() as directory:
        yield directory


def changed(launch: Launch, **changes: object) -> Launch:
    return msgspec.structs.replace(launch, **changes)


async def output_of(rig: ProcessRig, launch: Launch) -> str:
    await rig.driver.start(launch)
    await ended(rig, launch.task_id, launch.attempt)
    return text(await read(rig, launch.task_id))


async def start_sleeper(rig: ProcessRig, **changes: object) -> Launch:
    launch = changed(rig.launch(new_task_id()), **changes)
    await rig.driver.start(launch)
    return launch


async def exec_script(rig: ProcessRig, task_id: TaskId, script: str) -> str:
    """Exec a shell script in the task and return its output."""
    result = await rig.driver.execute(task_id, 1, ("sh", "-c", script), NEVER_MS)
    return result.output.decode()


# -- task accounts ---------------------------------------------------------------------------------


async def test_each_task_runs_under_its_own_uid(rig: ProcessRig) -> None:
    script = "id -u; id -g; id -G; grep NoNewPrivs /proc/self/status | cut -f2; echo x > mine"
    uids = set()
    for _ in range(2):
        launch = await start_sleeper(rig)
        uid, gid, groups, privileges = (await exec_script(rig, launch.task_id, script)).split()
        assert FIRST_UID <= int(uid) <= LAST_UID
        assert (gid, groups, privileges) == (uid, uid, "1")
        assert (rig.work(launch.task_id) / "mine").stat().st_uid == int(uid)
        session = await rig.driver.open_exec(launch.task_id, 1, ExecOrder(argv=("id", "-u")))
        try:
            assert b"".join([piece.data async for piece in session.output()]) == f"{uid}\n".encode()
        finally:
            await session.close()
        uids.add(uid)
    assert len(uids) == 2


async def test_task_keeps_uid_and_files_across_attempts_and_agent_restarts(rig: ProcessRig) -> None:
    launch = rig.shell(rig.launch(new_task_id()), "id -u; echo x >> mine; wc -l < mine")
    first = (await output_of(rig, launch)).split()
    await rig.restart()
    again = (await output_of(rig, changed(launch, attempt=2))).split()
    assert again == [*first, first[0], "2"]


async def test_files_of_another_account_get_new_owner_on_next_attempt(
    rig: ProcessRig, public_dir: Path
) -> None:
    """Files that are also linked from outside the task's directory must keep their owner."""
    elsewhere = public_dir / "elsewhere"
    elsewhere.write_text("root's")
    elsewhere.chmod(0o600)
    work = rig.work(new_task_id())
    (work / "a/b").mkdir(parents=True)
    (work / "a/b/old").write_text("old\n")
    (work / "a/link").symlink_to(elsewhere)
    with contextlib.suppress(OSError):  # hard links cannot cross file systems
        os.link(elsewhere, work / "a/other-name")
    work.chmod(0o700)
    launch = rig.shell(rig.launch(TaskId(work.parent.name)), "cat a/b/old; echo new > a/b/old")
    assert await output_of(rig, launch) == "old\n"
    assert (work / "a/b/old").read_text() == "new\n"
    assert elsewhere.stat().st_uid == 0


async def test_uid_is_reused_only_after_its_task_is_removed(tmp_path: Path) -> None:
    """Two agents on one host coordinate through the file system. An agent's uids stay reserved even
    after it dies.
    """
    claims = tmp_path / "claims"
    settings = ProcessSettings(accounts=(FIRST_UID, FIRST_UID + 1), claims=str(claims))
    async with (
        process_rig(tmp_path / "a", settings) as one,
        process_rig(tmp_path / "b", settings) as other,
    ):
        kept = await start_sleeper(one)
        await one.kill_agent()
        gone = await start_sleeper(other)
        with pytest.raises(DriverFailed) as failed:
            await start_sleeper(other)
        assert (failed.value.code, failed.value.transient) == ("no_account", True)
        await other.driver.stop(gone.task_id, 1, "SIGKILL", 0)
        # The uid is not free yet, because the stopped task's files still exist.
        with pytest.raises(DriverFailed):
            await start_sleeper(other)
        await other.driver.remove(gone.task_id, keep_logs=True)
        after = await start_sleeper(other)
        uids = {rig.work(one.task_id).stat().st_uid for rig, one in ((one, kept), (other, after))}
        assert uids == {FIRST_UID, FIRST_UID + 1}
        await one.open()


async def test_uid_of_live_process_is_not_assigned_to_new_task(tmp_path: Path) -> None:
    """The process may be unknown to every agent, for example if its agent's data directory was removed."""
    settings = ProcessSettings(accounts=(FIRST_UID, FIRST_UID + 1), claims=str(tmp_path / "claims"))
    stray = subprocess.Popen(["sleep", "1000"], user=FIRST_UID, group=FIRST_UID, extra_groups=[])
    try:
        async with process_rig(tmp_path / "tasks", settings) as rig:
            launch = await start_sleeper(rig)
            assert rig.work(launch.task_id).stat().st_uid == FIRST_UID + 1
    finally:
        stray.kill()
        _ = stray.wait()


@pytest.mark.parametrize("user", [str(FIRST_UID), f"nobody:{LAST_UID}"])
async def test_job_cannot_request_uid_or_gid_reserved_for_tasks(tmp_path: Path, user: str) -> None:
    async with process_rig(tmp_path / "tasks", ProcessSettings(users=("*",))) as rig:
        with pytest.raises(DriverFailed) as failed:
            await start_sleeper(rig, user=user)
        assert failed.value.code == "not_allowed"


async def test_task_never_runs_as_root_unless_job_requests_it(tmp_path: Path) -> None:
    """This holds even if the node's default user is root."""
    settings = ProcessSettings(allow=("root",))
    async with process_rig(tmp_path / "a", settings) as rig:
        assert int(await output_of(rig, rig.shell(rig.launch(new_task_id()), "id -u"))) >= FIRST_UID
    async with process_rig(tmp_path / "b", msgspec.structs.replace(settings, user="0")) as rig:
        with pytest.raises(DriverFailed) as failed:
            await start_sleeper(rig)
        assert (failed.value.code, failed.value.transient) == ("not_allowed", False)


# -- other tasks ------------------------------------------------------------------------------------


async def test_task_cannot_access_files_or_processes_of_another_task(rig: ProcessRig) -> None:
    """The attacker knows the victim's paths, and the victim's files are world-readable."""
    secret_file = file_of(rig, "words", SECRET_TEXT.encode(), mode=0o444)
    script = 'umask 0; echo mine > mine; cat "$S/words"; echo "$S"; exec sleep 1000'
    victim = with_files(rig, new_task_id(), script, secret_file)
    victim = changed(victim, env={**victim.env, "PASSWORD": "canary"})
    _ = await rig.driver.start(victim)
    await wait_for_output(rig, victim.task_id, "secrets")
    secrets = text(await read(rig, victim.task_id)).split("\n")[1]
    pid = (await rig.driver.inspect(victim.task_id, 1)).handle
    home = rig.work(victim.task_id).parent
    # Run in /, because nothing under pytest's directory would be reachable anyway.
    thief = await start_sleeper(rig, working_dir="/")
    script = (
        f"cat /proc/{pid}/environ {secrets}/words /proc/{pid}/cwd/mine; ls /proc/{pid}/fd; "
        f"kill {pid} && echo killed; cd {secrets} && echo entered"
    )
    output = await exec_script(rig, thief.task_id, f"({script}) 2>/dev/null")
    assert output == ""
    for closed in ("work", "logs", "attempts"):
        assert (home / closed).stat().st_mode & 0o077 == 0
    assert (await rig.driver.inspect(victim.task_id, 1)).state is RunState.RUNNING


async def test_task_that_runs_as_existing_host_user_can_kill_processes_of_that_user(
    rig: ProcessRig,
) -> None:
    """A task that runs as a host user can read that user's secrets from /proc.

    For this reason, `[drivers.process] users` allows no host users by default.
    """
    nobody = pwd.getpwnam("nobody")
    with subprocess.Popen(
        ["/bin/cat"],
        stdin=subprocess.PIPE,
        env={"PASSWORD": "canary"},
        user=nobody.pw_uid,
        group=nobody.pw_gid,
    ) as victim:
        script = f"cat /proc/{victim.pid}/environ; kill {victim.pid} && echo killed"
        launch = rig.shell(rig.launch(new_task_id()), script)
        output = await output_of(rig, changed(launch, user="nobody"))
        assert ("canary" in output) is not HAS_LANDLOCK
        assert "killed" in output


@pytest.mark.docker
async def test_process_task_cannot_read_secret_files_of_container(
    rig: ProcessRig, docker_host: str
) -> None:
    """A container's config files are world-readable, and so are its secret files if their owner is
    defined only in the image. Only their parent directory protects them.
    """
    docker = DockerRig(docker_host)
    await docker.open()
    secret_file = file_of(docker, "words", SECRET_TEXT.encode(), mode=0o444)
    launch = with_files(docker, new_task_id(), 'cat "$S/words"; sleep 1000', secret_file)
    try:
        _ = await docker.driver.start(changed(launch, user="nobody"))
        await wait_for_output(docker, launch.task_id, SECRET_TEXT)
        (directory,) = attempt_directories(docker, launch.task_id)
        thief = await start_sleeper(rig)
        assert await exec_script(rig, thief.task_id, f"cat {directory}/secrets/0 2>/dev/null") == ""
    finally:
        _ = await docker.driver.stop(launch.task_id, 1, "SIGKILL", 0)
        await docker.driver.remove(launch.task_id, keep_logs=False)
        await docker.close()


def reopen_in_isolation(path: str, flags: int) -> str:
    """Have an isolated process reopen a descriptor for `path`, and return the process's stderr.

    A container on the host's network could send such a descriptor through an abstract socket.
    """
    descriptor = os.open(path, os.O_PATH)
    program = (
        "import os; from cube.drivers.process.command import isolate_from_other_processes; "
        f"isolate_from_other_processes(); os.open('/proc/self/fd/{descriptor}', {flags})"
    )
    try:
        return subprocess.run(
            [sys.executable, "-c", program],
            pass_fds=[descriptor],
            capture_output=True,
            text=True,
            check=False,
        ).stderr
    finally:
        os.close(descriptor)


@pytest.mark.docker
@pytest.mark.skipif(not HAS_LANDLOCK, reason="needs Landlock from Linux 5.19")
@pytest.mark.parametrize("user", ["", "nobody"])
async def test_process_task_cannot_open_device_file_in_container_that_runs_under_same_uid(
    rig: ProcessRig, docker_host: str, user: str
) -> None:
    """A container can create a device file for the host's disk, and only the container's cgroup
    prevents it from opening that file. A process task is outside that cgroup. This test uses
    /dev/zero in place of the disk.
    """
    docker = DockerRig(docker_host)
    await docker.open()
    thief = await start_sleeper(rig, user=user)
    uid, gid = (await exec_script(rig, thief.task_id, "id -u; id -g")).split()
    script = (
        f"busybox mknod -m 666 /dev/disk c 1 5; echo 'thief:x:{uid}:{gid}::/:/bin/sh' >> /etc/passwd; "
        "exec busybox start-stop-daemon -S -c thief -n none -a /bin/sh -- -c 'echo ready; sleep 1000'"
    )
    launch = shell(docker.launch(new_task_id()), script)
    try:
        _ = await docker.driver.start(changed(launch, docker=DockerOptions(init=False)))
        await wait_for_output(docker, launch.task_id, "ready")
        device = f"/proc/{docker.inspected(launch.task_id)['State']['Pid']}/root/dev/disk"
        for flags in (os.O_RDONLY, os.O_WRONLY):
            assert "Permission denied" in reopen_in_isolation(device, flags)
        attack = f"head -c 4 {device}"
        assert "Permission denied" in await exec_script(rig, thief.task_id, attack)
        await rig.driver.stop(thief.task_id, 1, "SIGKILL", 0)
        second = changed(rig.shell(thief, f"{attack} 2>&1"), attempt=2)
        assert "Permission denied" in await output_of(rig, second)
    finally:
        _ = await docker.driver.stop(launch.task_id, 1, "SIGKILL", 0)
        await docker.driver.remove(launch.task_id, keep_logs=False)
        await docker.close()


async def test_task_can_link_its_files_into_another_directory(rig: ProcessRig) -> None:
    """Landlock forbids linking files across directories unless a rule allows it."""
    launch = rig.shell(rig.launch(new_task_id()), "mkdir a; echo x > b; ln b a/b; cat a/b")
    assert await output_of(rig, launch) == "x\n"


# -- the host ---------------------------------------------------------------------------------------


async def test_task_fails_to_start_if_its_user_cannot_access_working_directory(
    rig: ProcessRig, public_dir: Path
) -> None:
    """Entering the working directory as root would expose world-readable files inside a private
    directory.

    The error must not reveal whether a path inside a private directory exists.
    """
    closed = public_dir / "closed"
    (closed / "below").mkdir(parents=True)
    closed.chmod(0o700)
    (closed / "below/readable").write_text("root's own")
    messages = []
    for working_dir in (closed / "below", closed / "absent"):
        launch = rig.shell(rig.launch(new_task_id()), "cat readable")
        for user in ("", "nobody"):
            candidate = changed(
                launch, task_id=new_task_id(), user=user, working_dir=str(working_dir)
            )
            _ = await rig.driver.prepare(candidate)
            with pytest.raises(DriverFailed) as failed:
                _ = await rig.driver.start(candidate)
            assert (failed.value.code, failed.value.transient) == ("working_dir_missing", False)
            messages.append(failed.value.message.replace(str(working_dir), "DIR"))
    assert len(set(messages)) == 1
    assert "Permission denied" in messages[0]


async def test_task_does_not_inherit_session_keyring_of_agent(rig: ProcessRig) -> None:
    """The user who started the agent may have unlocked a file system from the same shell."""
    machine, add_key = os.uname().machine, {"x86_64": 248, "aarch64": 217}
    if machine not in add_key:
        pytest.skip("the number of add_key is not known here")
    call = ctypes.CDLL(None).syscall
    if call(KEYCTL[machine], KEYCTL_JOIN_SESSION_KEYRING, None) < 0:
        pytest.skip("no keyrings here")
    assert call(add_key[machine], b"user", b"canary", b"key", 3, ctypes.c_int(-3)) > 0
    assert "canary" in Path("/proc/keys").read_text()
    launch = await start_sleeper(rig)
    assert await exec_script(rig, launch.task_id, "grep canary /proc/keys") == ""
    launch = rig.shell(rig.launch(new_task_id()), "grep canary /proc/keys")
    assert await output_of(rig, launch) == ""


SWAP = """
import os, sys
directory, victim = os.open("p/x", os.O_RDONLY), sys.argv[1]
have = len(os.listdir(directory))
print("ready", flush=True)
while len(os.listdir(directory)) == have: pass
os.close(os.open("last", os.O_CREAT | os.O_WRONLY, dir_fd=directory))
os.rename("p", "p2")
os.symlink(victim, "p")
print("swapped", flush=True)
"""


async def test_task_removal_does_not_follow_symlink_planted_by_process_with_same_uid(
    rig: ProcessRig, public_dir: Path
) -> None:
    """While root is removing a directory, an attacker running inside it replaces part of the tree
    with a symlink.
    """
    (public_dir / "victim/x").mkdir(parents=True)
    (public_dir / "victim/x/precious").write_text("root's own")
    (public_dir / "victim/x").chmod(0o755)
    script = "mkdir -p p/x; seq -f p/x/%g 20000 | xargs touch; echo made; exec sleep 1000"
    launch = rig.shell(rig.launch(new_task_id()), script)
    await rig.driver.start(changed(launch, user="nobody"))
    await wait_for_output(rig, launch.task_id, "made")
    work = rig.work(launch.task_id)
    thief = subprocess.Popen(
        ["/usr/bin/python3", "-c", SWAP, str(public_dir / "victim")],
        stdout=subprocess.PIPE,
        cwd=work,
        user=65534,
        group=65534,
        extra_groups=[],
    )
    try:
        assert thief.stdout is not None
        assert thief.stdout.readline() == b"ready\n"
        await rig.driver.stop(launch.task_id, 1, "SIGKILL", 0)
        await rig.driver.remove(launch.task_id, keep_logs=False)
    finally:
        thief.kill()
        _ = thief.communicate()
    assert not work.parent.exists()
    assert (public_dir / "victim/x/precious").read_text() == "root's own"
    assert (public_dir / "victim").stat().st_mode & 0o777 == 0o755


def test_recursive_delete_does_not_follow_symlinks_that_replace_directories_during_deletion(
    public_dir: Path,
) -> None:
    """The test replaces directories with symlinks that point outside the tree, and with FIFOs that
    block when opened.
    """
    victim = public_dir / "victim"
    (victim / "below").mkdir(parents=True)
    (victim / "below/precious").write_text("root's own")
    tree, stop = public_dir / "tree", threading.Event()

    def swap(top: int) -> None:
        while not stop.is_set():
            for name in map(str, range(200)):
                with contextlib.suppress(OSError):
                    os.rename(name, f"{name}.real", src_dir_fd=top, dst_dir_fd=top)
                    if int(name) % 2:
                        os.symlink(victim, name, dir_fd=top)
                    else:
                        os.mkfifo(name, dir_fd=top)
        os.close(top)

    for _ in range(5):
        for number in range(200):
            (tree / f"{number}/below").mkdir(parents=True)
            (tree / f"{number}/below/precious").write_text("the task's")
        top = os.open(tree, os.O_RDONLY | os.O_DIRECTORY)
        swapper = threading.Thread(target=swap, args=(top,))
        swapper.start()
        try:
            while tree.exists():
                # Removing the directory can fail while the task is replacing files in it, so retry.
                with contextlib.suppress(OSError):
                    remove_tree(tree)
        finally:
            stop.set()
            swapper.join()
            stop.clear()
        assert (victim / "below/precious").read_text() == "root's own"
    remove_tree(tree)
    assert sorted(path.name for path in public_dir.iterdir()) == ["victim"]
