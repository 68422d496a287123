"""Tests for the environment, user, directory and limits that the process driver gives a task."""

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from cube.drivers.process.settings import ProcessSettings
from cube.model.errors import DriverFailed
from cube.model.job import MountSpec, MountType, Ulimit
from cube.model.launch import Launch, RunState
from cube.model.sessions import ExecOrder
from tests.contract.driver_cases import (
    NEVER_MS,
    ended,
    new_task_id,
    read,
    text,
    until,
)
from tests.contract.process_rig import ProcessRig, open_directory, pids_of, process_rig
from tests.support.drivers.driver_launch import changed, limited, needs_root, output_of, rig

__all__ = ["limited", "rig"]  # fixtures


@pytest.fixture
def public_dir() -> Iterator[Path]:
    with open_directory() as directory:
        yield directory


async def prepare_and_start(rig: ProcessRig, launch: Launch) -> None:
    await rig.driver.prepare(launch)
    await rig.driver.start(launch)


# -- environment, working directory and exec -------------------------------------------------------


async def test_task_inherits_only_path_home_and_lang_variables_from_agent(
    rig: ProcessRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SECRET_OF_THE_AGENT", "x")
    monkeypatch.setenv("LANG", "C.UTF-8")
    launch = rig.launch(new_task_id())
    env = launch.env | {"GREETING": "grüß\n dich ", "EMPTY": "", "PYTHONPATH": "/nowhere"}
    launch = changed(launch, command=("env", "-0"), env=env)
    pairs = dict(p.split("=", 1) for p in (await output_of(rig, launch)).split("\0")[:-1])
    home = str(rig.work(launch.task_id)) if os.geteuid() == 0 else os.environ["HOME"]
    assert pairs == env | {"HOME": home} | {name: os.environ[name] for name in ("PATH", "LANG")}


async def test_environment_variables_in_launch_spec_override_inherited_ones(
    rig: ProcessRig,
) -> None:
    launch = rig.launch(new_task_id())
    launch = changed(
        launch, command=("/usr/bin/env",), env={"PATH": "/x", "HOME": "/y", "LANG": "z"}
    )
    assert sorted((await output_of(rig, launch)).split()) == ["HOME=/y", "LANG=z", "PATH=/x"]


async def test_command_arguments_are_passed_verbatim(rig: ProcessRig) -> None:
    argv = ("%s\n", "a b", "", "$HOME", "*", "'\"", "ü", "-n")
    launch = changed(rig.launch(new_task_id()), entrypoint=("printf",), command=argv)
    assert await output_of(rig, launch) == "".join(f"{arg}\n" for arg in argv[1:])


@contextlib.contextmanager
def ignored(*numbers: signal.Signals) -> Iterator[None]:
    before = {number: signal.signal(number, signal.SIG_IGN) for number in numbers}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


async def test_task_inherits_no_file_descriptors_or_signal_settings(rig: ProcessRig) -> None:
    with open("/dev/null") as extra:
        os.set_inheritable(extra.fileno(), True)
        script = (
            "import os, signal\n"
            "print(sorted(int(fd) for fd in os.listdir('/proc/self/fd'))[:-1])\n"
            "print(os.readlink('/proc/self/fd/0'))\n"
        )
        launch = rig.launch(new_task_id())
        output = await output_of(rig, changed(launch, command=(sys.executable, "-c", script)))
    assert output == "[0, 1, 2]\n/dev/null\n"
    launch = rig.shell(rig.launch(new_task_id()), "grep -E 'Sig(Blk|Ign)|Umask' /proc/self/status")
    # Simulate an agent that was started from a shell with `&`.
    with ignored(signal.SIGQUIT, signal.SIGUSR2):
        output = await output_of(rig, launch)
    assert output.split() == [
        "Umask:",
        "0022",
        "SigBlk:",
        "0000000000000000",
        "SigIgn:",
        # signals 32 and 33, which posix_spawn ignores and glibc reclaims when needed
        "0000000180000000",
    ]


async def test_task_working_directory_is_private_and_kept_across_attempts(rig: ProcessRig) -> None:
    task_id = new_task_id()
    assert await output_of(rig, rig.shell(rig.launch(task_id), "ls; echo 1 > state")) == ""
    await rig.driver.start(rig.shell(rig.launch(task_id, 2), "ls; pwd"))
    await ended(rig, task_id, 2)
    work = rig.directory / rig.node_id / task_id / "work"
    assert text(await read(rig, task_id)) == f"state\n{work}\n"
    await rig.driver.remove(task_id, keep_logs=True)
    assert not work.exists()


async def test_task_runs_in_configured_working_directory(rig: ProcessRig) -> None:
    launch = changed(rig.launch(new_task_id()), command=("pwd",), working_dir="/usr")
    assert await output_of(rig, launch) == "/usr\n"


async def test_task_files_are_removed_regardless_of_permissions(rig: ProcessRig) -> None:
    script = (
        "mkdir -p a/b; echo x > a/b/c; ln -s /etc here; chmod 000 a/b/c a/b; chmod 555 a; chmod 0 ."
    )
    launch = rig.shell(rig.launch(new_task_id()), script)
    await output_of(rig, launch)
    await rig.driver.remove(launch.task_id, keep_logs=False)
    assert list((rig.directory / rig.node_id).iterdir()) == []
    assert Path("/etc/passwd").exists()


async def test_exec_command_shares_environment_and_directory_and_cgroup_with_task(
    rig: ProcessRig,
) -> None:
    launch = rig.launch(new_task_id())
    launch = changed(launch, env=launch.env | {"PASSWORD": "geheim"}, pids_limit=50)
    await rig.driver.start(launch)
    work = rig.directory / rig.node_id / launch.task_id / "work"
    for _ in range(2):  # The second round uses a restarted agent.
        argv = ("sh", "-c", "pwd; echo $PASSWORD; cat /proc/self/cgroup; ls /proc/self/fd; cat")
        result = await rig.driver.execute(launch.task_id, 1, argv, NEVER_MS)
        assert result.exit_code == 0
        fields = result.output.decode().split()
        assert fields[:2] == [str(work), "geheim"]
        assert fields[-4:-1] == ["0", "1", "2"]
        if rig.process_driver.cgroup_version != "none":
            assert f"{launch.task_id}.1" in result.output.decode()
        await rig.restart()


async def test_exec_output_is_truncated_at_limit(rig: ProcessRig) -> None:
    launch = rig.launch(new_task_id())
    await rig.driver.start(launch)
    argv = ("sh", "-c", "echo start; yes | head -c 3000000; echo >&2 end")
    result = await rig.driver.execute(launch.task_id, 1, argv, NEVER_MS)
    assert (result.exit_code, len(result.output)) == (0, 4096)
    assert result.output.startswith(b"start\ny\ny\n")


async def test_exec_that_times_out_returns_its_partial_output(rig: ProcessRig) -> None:
    launch = rig.launch(new_task_id())
    await rig.driver.start(launch)
    before = pids_of(launch.task_id)
    argv = ("sh", "-c", "echo first; sleep 1000 & sleep 1000")
    result = await rig.driver.execute(launch.task_id, 1, argv, 500)
    assert (result.exit_code, result.output) == (None, b"first\n")

    async def only_task_remains() -> bool:
        return pids_of(launch.task_id) == before

    await until(only_task_remains, rig.patience_s)


async def test_exec_does_not_wait_for_background_children(rig: ProcessRig) -> None:
    launch = rig.launch(new_task_id())
    await rig.driver.start(launch)
    argv = ("sh", "-c", "sleep 1000 & echo done")
    result = await rig.driver.execute(launch.task_id, 1, argv, NEVER_MS)
    assert (result.exit_code, result.output) == (0, b"done\n")


async def test_exec_of_missing_command_exits_with_code_127(rig: ProcessRig) -> None:
    launch = rig.launch(new_task_id())
    await rig.driver.start(launch)
    result = await rig.driver.execute(launch.task_id, 1, ("no-such-command-here",), NEVER_MS)
    assert result.exit_code == 127
    assert b"no-such-command-here not found in PATH" in result.output


# -- rejected launches and protected data ----------------------------------------------------------


async def test_each_invalid_launch_spec_fails_with_its_own_error_code(
    rig: ProcessRig, public_dir: Path
) -> None:
    plain = public_dir / "plain"
    plain.write_text("#!/bin/sh\n")
    script = public_dir / "script"
    script.write_text("#!/no/such/interpreter\n")
    script.chmod(0o755)
    noise = public_dir / "noise"
    noise.write_bytes(b"\x00\x01\x02")
    noise.chmod(0o755)
    good = rig.launch(new_task_id())
    mount = MountSpec(type=MountType.BIND, target="/data", source="/srv")
    cases = [
        (changed(good, command=("/no/such/file",)), "command_not_found", "/no/such/file"),
        (changed(good, command=("nosuchword",)), "command_not_found", "PATH"),
        (changed(good, command=(str(script),)), "command_not_found", "interpreter"),
        (changed(good, command=(str(plain),)), "command_not_executable", "permissions"),
        (changed(good, command=(str(public_dir),)), "command_not_executable", str(public_dir)),
        (changed(good, command=(str(noise),)), "command_not_executable", "format"),
        (changed(good, command=()), "command_missing", "command"),
        (changed(good, command=("a\0b",)), "bad_launch", "NUL"),
        (changed(good, env={"A=B": "c"}), "bad_launch", "environment"),
        (changed(good, user="no-such-user"), "user_unknown", "no-such-user"),
        (changed(good, user="nobody:no-such-group"), "user_unknown", "no-such-group"),
        (changed(good, user=str(1 << 40)), "user_unknown", str(1 << 40)),
        (changed(good, user=f"nobody:{1 << 40}"), "user_unknown", str(1 << 40)),
        (changed(good, ulimits=(Ulimit("locksmith", 1, 1),)), "ulimit_unknown", "locksmith"),
        (changed(good, working_dir="/no/such/dir"), "working_dir_missing", "/no/such/dir"),
        (changed(good, working_dir=str(plain)), "working_dir_missing", str(plain)),
        (changed(good, mounts=(mount,)), "mounts_not_supported", "mounts"),
        (changed(good, command=("true", "x" * 200_000)), "argv_too_long", "true"),
    ]
    for launch, code, hint in cases:
        launch = changed(launch, task_id=new_task_id())
        for _ in range(2):
            with pytest.raises(DriverFailed) as failed:
                await prepare_and_start(rig, launch)
            assert (failed.value.code, failed.value.transient) == (code, False)
            assert hint in failed.value.message
        observation = await rig.driver.inspect(launch.task_id, 1)
        assert observation.state is RunState.GONE or observation.reason == code
        # The next attempt may succeed, for example if the file now exists.
        await rig.driver.start(changed(good, task_id=launch.task_id, attempt=2))
        assert [s.attempt for s in await rig.driver.recover()] == [2]
        await rig.driver.stop(launch.task_id, 2, "SIGKILL", 0)
        await rig.driver.remove(launch.task_id, keep_logs=False)


@needs_root
@pytest.mark.root
async def test_inaccessible_directory_in_search_path_is_skipped(
    rig: ProcessRig, tmp_path: Path
) -> None:
    (tmp_path / "closed").mkdir(mode=0o700)
    path = f"{tmp_path / 'closed'}:{os.environ['PATH']}"
    launch = changed(rig.launch(new_task_id()), env={"PATH": path}, user="nobody")
    assert await output_of(rig, changed(launch, command=("echo", "found"))) == "found\n"
    with pytest.raises(DriverFailed) as failed:
        await rig.driver.start(changed(launch, task_id=new_task_id(), command=("no-such-word",)))
    assert failed.value.code == "command_not_found"


async def test_secrets_in_environment_of_task_are_not_written_to_disk(rig: ProcessRig) -> None:
    launch = rig.launch(new_task_id())
    launch = changed(launch, env=launch.env | {"PASSWORD": "canary-7f3a"})
    await rig.driver.start(launch)
    found = subprocess.run(
        ["grep", "-r", "canary-7f3a", str(rig.directory)], capture_output=True, check=False
    )
    assert found.returncode == 1, found.stdout
    claim = rig.directory / rig.node_id / launch.task_id / "attempts" / "1" / "claim.json"
    assert claim.stat().st_mode & 0o077 == 0


# -- running as another user -----------------------------------------------------------------------


@needs_root
@pytest.mark.root
@pytest.mark.parametrize("user", ["nobody", "65534", "nobody:daemon", "65534:1", "54321"])
@pytest.mark.parametrize("users", ["*", ""], ids=["any", "named"])
async def test_task_runs_as_configured_user_and_group(
    tmp_path: Path, user: str, users: str
) -> None:
    settings = ProcessSettings(users=(users or user,))
    async with process_rig(tmp_path / "tasks", settings) as rig:
        await _as_another_user(rig, user)


async def _as_another_user(rig: ProcessRig, user: str) -> None:
    script = "id -u; id -g; id -G; echo $HOME; echo x > mine; ls -n mine | cut -d' ' -f3"
    launch = changed(rig.shell(rig.launch(new_task_id()), script), user=user)
    words = (await output_of(rig, launch)).split()
    uid = "54321" if user == "54321" else "65534"
    gid = "1" if ":" in user else uid
    home = "/" if user == "54321" else "/nonexistent"
    assert words == [uid, gid, gid, home, uid]
    await rig.driver.remove(launch.task_id, keep_logs=False)
    assert list((rig.directory / rig.node_id).iterdir()) == []


@needs_root
@pytest.mark.root
async def test_exec_and_stop_work_for_task_that_runs_as_another_user(rig: ProcessRig) -> None:
    launch = changed(rig.forks(rig.launch(new_task_id())), user="nobody")
    await rig.driver.start(launch)
    result = await rig.driver.execute(launch.task_id, 1, ("id", "-u"), NEVER_MS)
    assert result.output == b"65534\n"
    observation = await rig.driver.stop(launch.task_id, 1, "SIGTERM", NEVER_MS)
    assert observation.exit_code == 143
    assert pids_of(launch.task_id) == set()


def is_world_executable(program: str) -> bool:
    return (
        subprocess.run(
            ["/bin/sh", "-c", 'test -x "$1"', "sh", program], user=65534, check=False
        ).returncode
        == 0
    )


@needs_root
@pytest.mark.root
@pytest.mark.parametrize("user", ["", "nobody"])
async def test_exec_command_dies_with_agent_regardless_of_user(rig: ProcessRig, user: str) -> None:
    launch = changed(rig.forks(rig.launch(new_task_id())), user=user)
    await rig.driver.start(launch)
    pythons = (getattr(sys, "_base_executable", sys.executable), "/usr/bin/python3")
    python = next((candidate for candidate in pythons if is_world_executable(candidate)), None)
    if python is None:
        pytest.skip("no Python that another user may run")
    argv = (
        python, "-I", "-S", "-c",
        "import ctypes; it = ctypes.c_int(); ctypes.CDLL(None).prctl(2, ctypes.byref(it)); print(it.value)",
    )  # fmt: skip
    result = await rig.driver.execute(launch.task_id, 1, argv, NEVER_MS)
    assert result.output == b"9\n"
    session = await rig.driver.open_exec(launch.task_id, 1, ExecOrder(argv=argv))
    try:
        assert b"".join([piece.data async for piece in session.output()]) == b"9\n"
    finally:
        await session.close()


@needs_root
@pytest.mark.root
@pytest.mark.parametrize("user", ["root", "0", "root:nogroup", "nobody:root", "nobody:0"])
async def test_task_runs_as_root_only_if_node_allows_it(tmp_path: Path, user: str) -> None:
    """The rule also covers jobs that omit `user` on a node whose default user is root."""
    for settings in (ProcessSettings(), ProcessSettings(user=user)):
        async with process_rig(tmp_path / "refused", settings) as rig:
            launch = rig.launch(new_task_id())
            launch = launch if settings.user else changed(launch, user=user)
            with pytest.raises(DriverFailed) as failed:
                await prepare_and_start(rig, launch)
            assert (failed.value.code, failed.value.transient) == ("not_allowed", False)
            assert "[drivers.process] allow" in failed.value.message
    async with process_rig(tmp_path / "allowed", ProcessSettings(allow=("root",))) as rig:
        launch = changed(rig.shell(rig.launch(new_task_id()), "id -u; id -g; id -G"), user=user)
        uid, _, group = user.partition(":")
        gid = "65534" if group == "nogroup" else "0"
        groups = gid if group else " ".join(map(str, os.getgrouplist("root", 0)))
        wanted = "65534" if uid == "nobody" else "0"
        assert (await output_of(rig, launch)).splitlines() == [wanted, gid, groups]


@needs_root
@pytest.mark.root
async def test_task_that_specifies_no_user_runs_as_default_user_of_node(tmp_path: Path) -> None:
    async with process_rig(tmp_path / "tasks", ProcessSettings(user="nobody")) as rig:
        launch = rig.shell(rig.launch(new_task_id()), "id -u; echo x > mine")
        assert await output_of(rig, launch) == "65534\n"
        launch = changed(rig.shell(rig.launch(new_task_id()), "id -u"), user="nobody:nogroup")
        assert await output_of(rig, launch) == "65534\n"


@needs_root
@pytest.mark.root
@pytest.mark.parametrize(
    ("user", "settings"),
    [
        ("daemon", ProcessSettings()),
        ("1", ProcessSettings(users=("daemon",))),
        ("54321", ProcessSettings()),
        ("nobody", ProcessSettings()),
        ("69999", ProcessSettings(users=("*",))),  # the uid reserved for the proxy
        # the user `nobody` is not a member of the group `daemon`
        ("nobody:daemon", ProcessSettings(users=("nobody",))),
        ("daemon:nogroup", ProcessSettings(users=("daemon",))),
        ("daemon", ProcessSettings(users=("daemon:nogroup",))),
        ("daemon", ProcessSettings(user="nobody", users=())),
    ],
)
async def test_task_cannot_run_as_user_who_is_not_in_allowlist_of_node(
    tmp_path: Path, user: str, settings: ProcessSettings
) -> None:
    """Otherwise anyone who can submit jobs could act as any user or group on the host."""
    async with process_rig(tmp_path / "tasks", settings) as rig:
        with pytest.raises(DriverFailed) as failed:
            await prepare_and_start(rig, changed(rig.launch(new_task_id()), user=user))
        assert (failed.value.code, failed.value.transient) == ("not_allowed", False)
        setting = 'allow = ["root"]' if user == "69999" else f'users = ["{user}"]'
        assert f"[drivers.process] {setting}" in failed.value.message


@needs_root
@pytest.mark.root
async def test_task_may_run_with_supplementary_group_of_allowlisted_user(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "getgrouplist", lambda name, gid: [gid, 7])
    async with process_rig(tmp_path / "tasks") as rig:
        launch = changed(rig.shell(rig.launch(new_task_id()), "id -G"), user="nobody:7")
        assert await output_of(rig, launch) == "7\n"
        attributes = (await rig.driver.fingerprint()).attributes
        assert attributes["allow"] == "user:nobody"


@needs_root
@pytest.mark.root
async def test_task_gets_supplementary_groups_of_its_user(
    rig: ProcessRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "getgrouplist", lambda name, gid: [gid, 7, 9])
    launch = changed(rig.shell(rig.launch(new_task_id()), "id -G"), user="nobody")
    assert await output_of(rig, launch) == "65534 7 9\n"
