"""What a task of a root agent cannot get at: the host's files, other tasks, the agent."""

from __future__ import annotations

import contextlib
import ctypes
import os
import pwd
import subprocess
import threading
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import msgspec
import pytest

from cube.drivers.process.command import KEYCTL, KEYCTL_JOIN_SESSION_KEYRING
from cube.drivers.process.settings import ProcessSettings
from cube.host.trees import remove_tree
from cube.model.errors import DriverFailed
from cube.model.ids import TaskId
from cube.model.launch import Launch, RunState
from cube.model.sessions import ExecOrder
from tests.contract.docker_rig import DockerRig
from tests.contract.driver_cases import NEVER_MS, ended, new_task_id, read, text, wait_for_output
from tests.contract.file_cases import WORDS, file_of, left_of, with_files
from tests.contract.process_rig import ProcessRig, open_directory, process_rig

pytestmark = [
    pytest.mark.skipif(os.geteuid() != 0, reason="only root runs tasks as others"),
    pytest.mark.root,
]
FIRST, LAST = ProcessSettings().accounts


@pytest.fixture
async def rig(tmp_path: Path) -> AsyncIterator[ProcessRig]:
    async with process_rig(tmp_path / "tasks") as rig:
        yield rig


@pytest.fixture
def everybodys() -> Iterator[Path]:
    with open_directory() as directory:
        yield directory


def changed(launch: Launch, **changes: object) -> Launch:
    return msgspec.structs.replace(launch, **changes)


async def output_of(rig: ProcessRig, launch: Launch) -> str:
    await rig.driver.start(launch)
    await ended(rig, launch.task_id, launch.attempt)
    return text(await read(rig, launch.task_id))


async def sleeper(rig: ProcessRig, **changes: object) -> Launch:
    launch = changed(rig.launch(new_task_id()), **changes)
    await rig.driver.start(launch)
    return launch


async def inside(rig: ProcessRig, task_id: TaskId, script: str) -> str:
    """What a shell beside the task says."""
    result = await rig.driver.execute(task_id, 1, ("sh", "-c", script), NEVER_MS)
    return result.output.decode()


# -- who it is --------------------------------------------------------------------------------------


async def test_each_task_has_an_account_of_its_own(rig: ProcessRig) -> None:
    script = "id -u; id -g; id -G; grep NoNewPrivs /proc/self/status | cut -f2; echo x > mine"
    seen = set()
    for _ in range(2):
        launch = await sleeper(rig)
        uid, gid, groups, privileges = (await inside(rig, launch.task_id, script)).split()
        assert FIRST <= int(uid) <= LAST
        assert (gid, groups, privileges) == (uid, uid, "1")
        assert (rig.work(launch.task_id) / "mine").stat().st_uid == int(uid)
        session = await rig.driver.open_exec(launch.task_id, 1, ExecOrder(argv=("id", "-u")))
        try:
            assert b"".join([one.data async for one in session.output()]) == f"{uid}\n".encode()
        finally:
            await session.close()
        seen.add(uid)
    assert len(seen) == 2


async def test_it_keeps_its_account_and_files_over_attempts_and_agents(rig: ProcessRig) -> None:
    launch = rig.shell(rig.launch(new_task_id()), "id -u; echo x >> mine; wc -l < mine")
    first = (await output_of(rig, launch)).split()
    await rig.restart()
    again = (await output_of(rig, changed(launch, attempt=2))).split()
    assert again == [*first, first[0], "2"]


async def test_what_a_task_of_an_older_agent_has_is_its_own_account_s_from_the_next_attempt_on(
    rig: ProcessRig, everybodys: Path
) -> None:
    """It ran as the agent itself. What has a name elsewhere is not given away with it."""
    elsewhere = everybodys / "elsewhere"
    elsewhere.write_text("root's")
    elsewhere.chmod(0o600)
    work = rig.work(new_task_id())
    (work / "a/b").mkdir(parents=True)
    (work / "a/b/old").write_text("old\n")
    (work / "a/link").symlink_to(elsewhere)
    with contextlib.suppress(OSError):  # another file system
        os.link(elsewhere, work / "a/other-name")
    work.chmod(0o700)
    launch = rig.shell(rig.launch(TaskId(work.parent.name)), "cat a/b/old; echo new > a/b/old")
    assert await output_of(rig, launch) == "old\n"
    assert (work / "a/b/old").read_text() == "new\n"
    assert elsewhere.stat().st_uid == 0


async def test_a_number_is_free_again_once_nothing_of_its_task_is_left(tmp_path: Path) -> None:
    """Two agents of one host: they agree by what is there. An agent that is dead keeps its numbers."""
    claims = tmp_path / "claims"
    settings = ProcessSettings(accounts=(FIRST, FIRST + 1), claims=str(claims))
    async with (
        process_rig(tmp_path / "a", settings) as one,
        process_rig(tmp_path / "b", settings) as other,
    ):
        kept = await sleeper(one)
        await one.kill_agent()
        gone = await sleeper(other)
        with pytest.raises(DriverFailed) as failed:
            await sleeper(other)
        assert (failed.value.code, failed.value.transient) == ("no_account", True)
        await other.driver.stop(gone.task_id, 1, "SIGKILL", 0)
        with pytest.raises(DriverFailed):  # its files are there
            await sleeper(other)
        await other.driver.remove(gone.task_id, keep_logs=True)
        after = await sleeper(other)
        uids = {rig.work(one.task_id).stat().st_uid for rig, one in ((one, kept), (other, after))}
        assert uids == {FIRST, FIRST + 1}
        await one.open()


async def test_a_living_process_keeps_its_number(tmp_path: Path) -> None:
    """Also one of which no agent knows: its data directory was removed, say."""
    settings = ProcessSettings(accounts=(FIRST, FIRST + 1), claims=str(tmp_path / "claims"))
    stray = subprocess.Popen(["sleep", "1000"], user=FIRST, group=FIRST, extra_groups=[])
    try:
        async with process_rig(tmp_path / "tasks", settings) as rig:
            launch = await sleeper(rig)
            assert rig.work(launch.task_id).stat().st_uid == FIRST + 1
    finally:
        stray.kill()
        _ = stray.wait()


@pytest.mark.parametrize("user", [str(FIRST), f"nobody:{LAST}"])
async def test_no_job_can_name_the_account_of_another_task(tmp_path: Path, user: str) -> None:
    async with process_rig(tmp_path / "tasks", ProcessSettings(users=("*",))) as rig:
        with pytest.raises(DriverFailed) as failed:
            await sleeper(rig, user=user)
        assert failed.value.code == "not_allowed"


async def test_nobody_is_root_who_does_not_ask_for_it(tmp_path: Path) -> None:
    """Whatever the node's configuration says."""
    settings = ProcessSettings(allow=("root",))
    async with process_rig(tmp_path / "a", settings) as rig:
        assert int(await output_of(rig, rig.shell(rig.launch(new_task_id()), "id -u"))) >= FIRST
    async with process_rig(tmp_path / "b", msgspec.structs.replace(settings, user="0")) as rig:
        with pytest.raises(DriverFailed) as failed:
            await sleeper(rig)
        assert (failed.value.code, failed.value.transient) == ("not_allowed", False)


# -- other tasks ------------------------------------------------------------------------------------


async def test_nothing_of_another_task_is_open_to_a_task(rig: ProcessRig) -> None:
    """Whose paths it knows, and which lets all read its files."""
    words = file_of(rig, "words", WORDS.encode(), mode=0o444)
    script = 'umask 0; echo mine > mine; cat "$S/words"; echo "$S"; exec sleep 1000'
    victim = with_files(rig, new_task_id(), script, words)
    victim = changed(victim, env={**victim.env, "PASSWORD": "canary"})
    _ = await rig.driver.start(victim)
    await wait_for_output(rig, victim.task_id, "secrets")
    secrets = text(await read(rig, victim.task_id)).split("\n")[1]
    pid = (await rig.driver.inspect(victim.task_id, 1)).handle
    home = rig.work(victim.task_id).parent
    # Below pytest's own directory nothing could be reached anyway.
    thief = await sleeper(rig, working_dir="/")
    script = (
        f"cat /proc/{pid}/environ {secrets}/words /proc/{pid}/cwd/mine; ls /proc/{pid}/fd; "
        f"kill {pid} && echo killed; cd {secrets} && echo entered"
    )
    told = await inside(rig, thief.task_id, f"({script}) 2>/dev/null")
    assert told == ""
    for closed in ("work", "logs", "attempts"):
        assert (home / closed).stat().st_mode & 0o077 == 0
    assert (await rig.driver.inspect(victim.task_id, 1)).state is RunState.RUNNING


async def test_task_with_a_named_account_reads_other_processes_of_that_uid(rig: ProcessRig) -> None:
    """This is why `[drivers.process] users` is empty by default."""
    nobody = pwd.getpwnam("nobody")
    with subprocess.Popen(
        ["/bin/cat"],
        stdin=subprocess.PIPE,
        env={"PASSWORD": "canary"},
        user=nobody.pw_uid,
        group=nobody.pw_gid,
    ) as victim:
        launch = rig.shell(rig.launch(new_task_id()), f"cat /proc/{victim.pid}/environ; echo")
        assert "canary" in await output_of(rig, changed(launch, user="nobody"))


@pytest.mark.docker
async def test_nor_is_what_a_container_may_read(rig: ProcessRig, docker_host: str) -> None:
    """Its configs, and secrets for a user whom only the image knows, are open to all who get there."""
    docker = DockerRig(docker_host)
    await docker.open()
    words = file_of(docker, "words", WORDS.encode(), mode=0o444)
    launch = with_files(docker, new_task_id(), 'cat "$S/words"; sleep 1000', words)
    try:
        _ = await docker.driver.start(changed(launch, user="nobody"))
        await wait_for_output(docker, launch.task_id, WORDS)
        (directory,) = left_of(docker, launch.task_id)
        thief = await sleeper(rig)
        assert await inside(rig, thief.task_id, f"cat {directory}/secrets/0 2>/dev/null") == ""
    finally:
        _ = await docker.driver.stop(launch.task_id, 1, "SIGKILL", 0)
        await docker.driver.remove(launch.task_id, keep_logs=False)
        await docker.close()


# -- the host ---------------------------------------------------------------------------------------


async def test_a_working_directory_is_entered_by_the_task_s_account(
    rig: ProcessRig, everybodys: Path
) -> None:
    """Not by root: what is in a closed directory may be open to all. Nor does anybody learn what there
    is in one."""
    closed = everybodys / "closed"
    (closed / "below").mkdir(parents=True)
    closed.chmod(0o700)
    (closed / "below/readable").write_text("root's own")
    told = []
    for working_dir in (closed / "below", closed / "absent"):
        launch = rig.shell(rig.launch(new_task_id()), "cat readable")
        for user in ("", "nobody"):
            one = changed(launch, task_id=new_task_id(), user=user, working_dir=str(working_dir))
            _ = await rig.driver.prepare(one)
            with pytest.raises(DriverFailed) as failed:
                _ = await rig.driver.start(one)
            assert (failed.value.code, failed.value.transient) == ("working_dir_missing", False)
            told.append(failed.value.message.replace(str(working_dir), "DIR"))
    assert len(set(told)) == 1
    assert "Permission denied" in told[0]


async def test_no_key_of_who_started_the_agent_is_handed_on(rig: ProcessRig) -> None:
    """He may have unlocked a file system from the shell in which he did that."""
    machine, add_key = os.uname().machine, {"x86_64": 248, "aarch64": 217}
    if machine not in add_key:
        pytest.skip("the number of add_key is not known here")
    call = ctypes.CDLL(None).syscall
    if call(KEYCTL[machine], KEYCTL_JOIN_SESSION_KEYRING, None) < 0:
        pytest.skip("no keyrings here")
    assert call(add_key[machine], b"user", b"canary", b"key", 3, ctypes.c_int(-3)) > 0
    assert "canary" in Path("/proc/keys").read_text()
    launch = await sleeper(rig)
    assert await inside(rig, launch.task_id, "grep canary /proc/keys") == ""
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


async def test_a_removal_is_led_nowhere_by_another_task_of_the_same_account(
    rig: ProcessRig, everybodys: Path
) -> None:
    """It stands in the directory that root removes, and puts a link in the way once that has begun."""
    (everybodys / "victim/x").mkdir(parents=True)
    (everybodys / "victim/x/precious").write_text("root's own")
    (everybodys / "victim/x").chmod(0o755)
    script = "mkdir -p p/x; seq -f p/x/%g 20000 | xargs touch; echo made; exec sleep 1000"
    one = rig.shell(rig.launch(new_task_id()), script)
    await rig.driver.start(changed(one, user="nobody"))
    await wait_for_output(rig, one.task_id, "made")
    work = rig.work(one.task_id)
    thief = subprocess.Popen(
        ["/usr/bin/python3", "-c", SWAP, str(everybodys / "victim")], stdout=subprocess.PIPE,
        cwd=work, user=65534, group=65534, extra_groups=[],
    )  # fmt: skip
    try:
        assert thief.stdout is not None
        assert thief.stdout.readline() == b"ready\n"
        await rig.driver.stop(one.task_id, 1, "SIGKILL", 0)
        await rig.driver.remove(one.task_id, keep_logs=False)
    finally:
        thief.kill()
        _ = thief.communicate()
    assert not work.parent.exists()
    assert (everybodys / "victim/x/precious").read_text() == "root's own"
    assert (everybodys / "victim").stat().st_mode & 0o777 == 0o755


def test_a_removal_among_links_pipes_and_devices_that_come_and_go(everybodys: Path) -> None:
    """Directories are swapped for links out, and for pipes, at which whoever opened them would wait for
    ever."""
    victim = everybodys / "victim"
    (victim / "below").mkdir(parents=True)
    (victim / "below/precious").write_text("root's own")
    tree, is_over = everybodys / "tree", threading.Event()

    def swap(top: int) -> None:
        while not is_over.is_set():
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
                with contextlib.suppress(OSError):  # who comes too often in between: once more
                    remove_tree(tree)
        finally:
            is_over.set()
            swapper.join()
            is_over.clear()
        assert (victim / "below/precious").read_text() == "root's own"
    remove_tree(tree)
    assert sorted(path.name for path in everybodys.iterdir()) == ["victim"]
