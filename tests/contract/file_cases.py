"""Contract tests for how every driver provides secrets and configs to a task."""

import os
from pathlib import Path
from typing import Protocol

import msgspec

from cube.drivers.task_files import ROOTS, TaskFiles
from cube.model.ids import NodeId, TaskId
from cube.model.launch import Launch, LaunchFile, LaunchValue
from cube.model.storage.stored_values import StoredKind, StoredRef
from tests.contract.driver_cases import Rig, ended, new_task_id, read, text, wait_for_output

CANARY = b"canary-in-a-file\n\x00\xff"
SECRET_TEXT = "a-word-to-read\n"


class FileRig(Rig, Protocol):
    node_id: NodeId
    has_paths: bool  # True if each file has its own path, False if they share one directory

    def runs(self, launch: Launch, script: str) -> Launch:
        """Return a launch spec for a task that runs a shell script.

        SIGTERM stops the script while it is waiting.
        """
        ...


def file_of(
    rig: FileRig, name: str, data: bytes, kind: StoredKind = StoredKind.SECRET, mode: int = 0o400
) -> LaunchFile:
    target = f"/run/{kind.value}s/{name}" if rig.has_paths else name
    ref = StoredRef(kind, name)
    return LaunchFile(value=LaunchValue(ref, 1), target=target, mode=mode, data=data)


def script_of(rig: FileRig, script: str) -> str:
    """Prefix the script so that `$S` and `$C` name the secrets and configs directories."""
    if rig.has_paths:
        return f"S=/run/secrets; C=/run/configs; {script}"
    return f"S=$CUBE_SECRETS_DIR; C=$CUBE_CONFIGS_DIR; {script}"


def with_files(rig: FileRig, task_id: TaskId, script: str, *files: LaunchFile) -> Launch:
    launch = rig.runs(rig.launch(task_id), script_of(rig, script))
    return msgspec.structs.replace(launch, files=files)


def attempt_directories(rig: FileRig, task_id: str = "*") -> list[Path]:
    """Return the directories on this host that hold the files of the task's attempts."""
    pattern = f"cube-{os.geteuid()}/{rig.node_id}/{rig.driver.name}/{task_id}/*"
    return [path for root in ROOTS for path in Path(root).glob(pattern)]


class FileContract:
    async def test_secret_and_config_files_exist_with_correct_modes_when_task_starts(
        self, rig: FileRig
    ) -> None:
        task_id = new_task_id()
        script = (
            'stat -c "%a" "$S/words" "$S/open" "$C/conf"; cat "$S/words" "$C/conf"; '
            'wc -c < "$S/open" | tr -d " "'
        )
        launch = with_files(
            rig,
            task_id,
            script,
            file_of(rig, "words", SECRET_TEXT.encode()),
            file_of(rig, "open", CANARY, mode=0o440),
            file_of(rig, "conf", b"=settings\n", StoredKind.CONFIG, 0o444),
        )
        await rig.driver.prepare(launch)
        _ = await rig.driver.start(launch)
        assert (await ended(rig, task_id)).exit_code == 0
        output = text(await read(rig, task_id, ("stdout",)))
        assert output == f"400\n440\n444\n{SECRET_TEXT}=settings\n{len(CANARY)}\n"

    async def test_secret_files_are_stored_in_memory_and_removed_with_task(
        self, rig: FileRig
    ) -> None:
        task_id = new_task_id()
        script = 'cat "$S/words"; sleep 1000 & wait'
        launch = with_files(rig, task_id, script, file_of(rig, "words", SECRET_TEXT.encode()))
        _ = await rig.driver.start(launch)
        await wait_for_output(rig, task_id, SECRET_TEXT)
        (directory,) = attempt_directories(rig, task_id)
        assert os.stat(directory).st_dev != os.stat("/").st_dev
        assert [path.read_bytes() for path in directory.rglob("*") if path.is_file()] == [
            SECRET_TEXT.encode()
        ]
        _ = await rig.driver.stop(task_id, 1, "SIGKILL", 0)
        await rig.driver.remove(task_id, keep_logs=True)
        assert attempt_directories(rig, task_id) == []
        await rig.driver.remove(task_id, keep_logs=False)

    async def test_task_keeps_its_secret_files_across_agent_restart(self, rig: FileRig) -> None:
        task_id = new_task_id()
        script = 'echo ready; while [ ! -s "$S/never" ]; do sleep 0.1; cat "$S/words"; done'
        launch = with_files(rig, task_id, script, file_of(rig, "words", SECRET_TEXT.encode()))
        _ = await rig.driver.start(launch)
        await wait_for_output(rig, task_id, "ready")
        driver = await rig.restart()
        assert [observation.task_id for observation in await driver.recover()] == [task_id]
        since = text(await read(rig, task_id)).count(SECRET_TEXT)
        await wait_for_output(rig, task_id, SECRET_TEXT * (since + 2))
        _ = await driver.stop(task_id, 1, "SIGKILL", 0)
        await driver.remove(task_id, keep_logs=False)
        assert attempt_directories(rig, task_id) == []

    async def test_new_attempt_sees_only_new_secret_values(self, rig: FileRig) -> None:
        task_id = new_task_id()
        script = 'cat "$S/words"'
        first = with_files(rig, task_id, script, file_of(rig, "words", b"old"))
        _ = await rig.driver.start(first)
        _ = await ended(rig, task_id)
        second = msgspec.structs.replace(first, attempt=2, files=(file_of(rig, "words", b"new"),))
        _ = await rig.driver.start(second)
        _ = await ended(rig, task_id, 2)
        assert text(await read(rig, task_id, ("stdout",))) == "oldnew"
        [directory] = attempt_directories(rig, task_id)
        assert [path.read_bytes() for path in directory.glob("*/*")] == [b"new"]
        await rig.driver.remove(task_id, keep_logs=False)

    async def test_recovery_removes_secret_files_that_belong_to_no_task(self, rig: FileRig) -> None:
        stray = rig.launch(new_task_id())
        stray = msgspec.structs.replace(stray, files=(file_of(rig, "words", CANARY),))
        _ = TaskFiles(rig.node_id, rig.driver.name).write(stray, None)
        assert len(attempt_directories(rig)) == 1
        assert await rig.driver.recover() == []
        assert attempt_directories(rig) == []
