"""Cases for the data that a container keeps, which every supported Docker Engine must pass."""

import msgspec

from cube.model.job import DockerOptions, MountSpec, MountType
from cube.model.launch import Launch, LaunchCopy, RunState
from cube.ports.volumes import VolumeInspector
from tests.contract.docker_rig import IMAGE, DockerRig, run, shell
from tests.contract.driver_cases import ended, new_task_id, read, text

COUNT_STARTS = "echo -n x >>{path}; cat {path}; echo"


def counting(rig: DockerRig, path: str = "/starts", **changes: object) -> Launch:
    """Return a task that adds an x to a file, and prints that file."""
    launch = shell(rig.launch(new_task_id()), COUNT_STARTS.format(path=path))
    return msgspec.structs.replace(launch, **changes)


async def finish(rig: DockerRig, launch: Launch) -> list[str]:
    """Run the attempt to its end, and return all lines that the task has printed."""
    await run(rig, launch)
    await ended(rig, launch.task_id, launch.attempt)
    return text(await read(rig, launch.task_id, ("stdout",))).split()


def image_with_volume(rig: DockerRig, script: str) -> str:
    """Return the id of an image whose VOLUME /data has the files that the script leaves there."""
    container = rig.client.create_container(IMAGE, ["sh", "-c", f"mkdir /data; cd /data; {script}"])
    rig.client.start(container)
    rig.client.wait(container)
    rig.client.commit(
        container, repository=(name := f"image-{new_task_id()}"), changes="VOLUME /data"
    )
    rig.client.remove_container(container)
    return name


class DataContract:
    async def test_attempts_share_a_container_even_across_agent_restarts(
        self, rig: DockerRig
    ) -> None:
        launch = counting(rig)
        await finish(rig, launch)
        await finish(rig, msgspec.structs.replace(launch, attempt=2))
        [seen] = await (await rig.restart()).recover()
        assert (seen.attempt, seen.state) == (2, RunState.EXITED)
        assert await finish(rig, msgspec.structs.replace(launch, attempt=3)) == ["x", "xx", "xxx"]
        assert len(rig.containers(launch.task_id)) == 1
        assert (await rig.driver.inspect(launch.task_id, 2)).state is RunState.GONE

    async def test_attempt_in_a_new_container_keeps_the_written_volume(
        self, rig: DockerRig
    ) -> None:
        launch = counting(rig, "/data/starts", docker=DockerOptions(volumes=("/data",)))
        await finish(rig, launch)
        changed = msgspec.structs.replace(launch, attempt=2, env={"NEEDS": "a new container"})
        assert await finish(rig, changed) == ["x", "xx"]
        assert len(rig.containers(launch.task_id)) == 2

    async def test_resumed_task_gets_the_old_files_unless_its_image_is_another(
        self, rig: DockerRig
    ) -> None:
        other, tasks = image_with_volume(rig, "true"), [counting(rig)]
        images = {one["Id"] for one in rig.client.images(all=True)}
        await finish(rig, tasks[0])
        for image, expected in ((IMAGE, "xx"), (IMAGE, "xxx"), (other, "x")):
            await rig.driver.remove(tasks[-1].task_id, keep_logs=True)
            tasks.append(counting(rig, image=image, resumes=tasks[-1].task_id))
            assert await finish(rig, tasks[-1]) == [expected]
        for launch in tasks:
            await rig.driver.remove(launch.task_id, keep_logs=False)
        assert {one["Id"] for one in rig.client.images(all=True)} == images
        rig.client.remove_image(other)

    async def test_slot_volume_is_mounted_only_if_the_image_or_the_job_declares_it(
        self, rig: DockerRig
    ) -> None:
        image, name = image_with_volume(rig, "true"), f"test-{new_task_id()}"
        driver: object = rig.driver
        assert isinstance(driver, VolumeInspector)
        for changes, paths in (
            ({"image": image}, {"/data"}),
            ({"docker": DockerOptions(volumes=("/data/",))}, {"/data"}),
            ({}, set()),
        ):
            launch = msgspec.structs.replace(
                shell(rig.launch(new_task_id()), "true"),
                mounts=(MountSpec(MountType.VOLUME, "/data", name),),
                volume_copies={name: LaunchCopy(name, target="/data")},
                **changes,
            )
            await finish(rig, launch)
            assert await driver.volume_paths([launch.task_id]) == {launch.task_id: paths}
            await rig.driver.remove(launch.task_id, keep_logs=False)
        rig.client.remove_volume(name)
        rig.client.remove_image(image)

    async def test_next_task_takes_over_the_scratch_volumes_and_deletes_them(
        self, rig: DockerRig
    ) -> None:
        before = rig.client.volumes()["Volumes"]
        options = DockerOptions(volumes=("/var/log",))
        tasks = [counting(rig, "/var/log/starts", docker=options)]
        await finish(rig, tasks[0])
        for expected in ("xx", "xxx"):
            await rig.driver.remove(tasks[-1].task_id, keep_logs=True)
            follows = tasks[-1].task_id
            tasks.append(counting(rig, "/var/log/starts", docker=options, follows=follows))
            assert await finish(rig, tasks[-1]) == [expected]
        for launch in tasks:
            await rig.driver.remove(launch.task_id, keep_logs=False)
        assert len(rig.client.volumes()["Volumes"] or ()) == len(before or ())

    async def test_image_volume_counts_as_written_only_after_a_change(self, rig: DockerRig) -> None:
        image = image_with_volume(rig, "mkdir inner; echo seed >inner/seed")
        scripts = {
            "cat inner/seed; ls -R": False,
            "echo row >inner/seed": True,
            "touch new": True,
            "mkdir inner/new": True,
            "rm inner/seed": True,
            "cp -p /bin/busybox old": True,
        }
        launches = {
            script: msgspec.structs.replace(
                shell(rig.launch(new_task_id()), f"cd /data; {script}"), image=image
            )
            for script in scripts
        }
        for launch in launches.values():
            await finish(rig, launch)
        driver: object = rig.driver
        assert isinstance(driver, VolumeInspector)
        found = await driver.anonymous_volumes([one.task_id for one in launches.values()])
        written = {script: found[one.task_id][0].is_written for script, one in launches.items()}
        assert written == scripts
        for launch in launches.values():
            await rig.driver.remove(launch.task_id, keep_logs=False)
        left = {one["Name"] for one in rig.client.volumes()["Volumes"] or ()}
        assert left.isdisjoint(one.engine_name for [one] in found.values())
        rig.client.remove_image(image)
