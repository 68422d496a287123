"""Build a compose file's images with the local Docker and push them, for `cube run --build`."""

import contextlib
import os
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from http import HTTPStatus
from pathlib import Path

from msgspec.structs import replace

from cube.cli.context import Settings
from cube.cli.exits import FAILED, NOT_FOUND, USAGE, CommandError, clean
from cube.cli.files.job_files import JobFiles
from cube.cli.files.origin import directory_of
from cube.cli.files.read_gate import project_environment
from cube.cli.images import engine
from cube.cli.images.build_order import bases_first
from cube.cli.images.build_paths import check_build
from cube.cli.images.copied_files import copied_private_files, ignore_file
from cube.cli.images.platforms import Builder, choose, find_builder, left_out, nodes_for, processor
from cube.cli.images.push import send
from cube.cli.images.staging import Staging
from cube.cli.images.transfer import check_rights, cluster_image_name
from cube.cli.output import note
from cube.cli.waiting.progress import still
from cube.client.client import Client
from cube.client.errors import ApiProblem
from cube.compose.preparation import Build
from cube.host.entropy import short_id
from cube.model.images.platforms import runs_on
from cube.model.images.repository import split, split_own
from cube.model.job import JobSpec
from cube.model.parsing.addresses import split_address
from cube.model.units import listed
from cube.model.views.nodes import NodeView
from cube.model.views.tasks import TaskView

NODES_SHOWN = 5
FILES_SHOWN = 5
# Attestations contain the build time, so every build would get a new digest and cause all tasks to
# be replaced.
_REPRODUCIBLE_ENV = {"BUILDX_NO_DEFAULT_ATTESTATIONS": "1"}
# A repository hidden in the build context could use its Git configuration to run programs. Git
# would also fetch private repositories with the user's credentials.
_WITHOUT_GIT = {"BUILDX_GIT_INFO": "0", "BUILDX_GIT_LABELS": "0", "GIT_ALLOW_PROTOCOL": "none"}


def ensure_images(
    settings: Settings,
    files: JobFiles,
    builds: Sequence[Build],
    spec: JobSpec | None = None,
    *,
    is_built: bool,
) -> dict[str, str]:
    """Ensure that images exist for all services that have a `build` key.

    If `is_built` is True, build and push new images, for the nodes that may run the job `spec`, and
    return their digests by name. May raise CommandError, ApiProblem or NoAgent.
    """
    if is_built:
        return _build(settings, files, builds, spec)
    _check_built(settings, files, builds)
    return {}


def _build(
    settings: Settings, files: JobFiles, builds: Sequence[Build], spec: JobSpec | None
) -> dict[str, str]:
    if not files.are_compose or not builds:
        reason = "has no service with `build`" if files.are_compose else "is a job file"
        what = f"nothing to build: {files.names[0]} {reason}"
        raise CommandError(USAGE, what, hint=f"cube run {files.words()}")
    images = list(dict.fromkeys(image for build in builds for image in build.images))
    for image in images:
        try:
            cluster_image_name(image)
        # Retagging the image would not change the job, so suggest editing the compose file instead.
        except CommandError as error:
            error.hint = "image: shop/web:1    (set this for the service in the compose file)"
            raise
    directory = directory_of(files.names[0])
    # Another deploy that uses this engine can move an image's tag before the image has been pushed.
    suffix = f"cube-{short_id()}"
    private = {image: f"{split(image)[0]}:{suffix}-{number}" for number, image in enumerate(images)}
    with contextlib.ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="cube-build-")))
        staged = list(map(Staging(root, directory, files.names).stage, builds))
        for build in staged:
            check_build(build, directory, files.names, [root])
        check_rights(settings.client.registry(), cluster_image_name(images[0])[0])
        engine.check()
        _check_buildkit(builds)
        stack.callback(engine.remove_tags, *private.values())
        _build_all(settings, files, staged, spec, private)
        for build in builds:  # after Docker's output, which would scroll the warnings away
            _note_private_files(build, directory)
        with still("sending images"):
            return send(settings, private, is_build=True)


def _build_all(
    settings: Settings,
    files: JobFiles,
    builds: Sequence[Build],
    spec: JobSpec | None,
    private: Mapping[str, str],
) -> None:
    """Build the images, and give each the second name that `private` has for it."""
    directory = directory_of(files.names[0])
    builder = find_builder()
    nodes, tasks = ([], []) if spec is None else _nodes_and_tasks(settings.client, spec.name)
    for build in bases_first(builds, directory):
        named = {} if spec is None else spec.groups
        groups = {name: group for name, group in named.items() if group.image in build.images}
        homes = {
            task.node_name or "" for task in tasks if task.group in groups and task.desired == "run"
        }
        candidates = nodes_for(list(groups.values()), nodes)
        platforms = choose(build.platforms, candidates, homes, builder)
        tagged = replace(build, tags=(*build.tags, *(private[image] for image in build.images)))
        with still(f"building {', '.join(build.services)}"):
            _build_for(
                tagged, platforms, directory, _elsewhere(files, platforms, builder, candidates)
            )
        if len(platforms) != len(build.platforms):
            _note_left_out(build, platforms, builder, candidates)


def _note_private_files(build: Build, directory: Path) -> None:
    if names := copied_private_files(build, directory):
        path = Path(os.path.normpath(ignore_file(build, directory)))
        if path.is_relative_to(Path.cwd()):
            path = path.relative_to(Path.cwd())
        them = "it" if len(names) == 1 else "them"
        warning = (
            f"warning: the image for {', '.join(build.services)} contains "
            f"{listed(names, FILES_SHOWN)}, so whoever pulls the image can read {them}; "
            f"to keep secrets out of the image, add {them} to {path}"
        )
        note(clean(warning))


def _nodes_and_tasks(client: Client, job: str) -> tuple[list[NodeView], list[TaskView]]:
    """Return the nodes, and the job's tasks if their places matter for the choice of platforms."""
    nodes = client.nodes()
    if len({processor(node).native for node in nodes}) < 2:
        return nodes, []
    try:
        return nodes, client.tasks(job)
    except ApiProblem as problem:
        if problem.status != HTTPStatus.NOT_FOUND:
            raise
        return nodes, []


def _elsewhere(
    files: JobFiles, platforms: Sequence[str], builder: Builder, nodes: Sequence[NodeView]
) -> tuple[str, str]:
    """Return a likely cause and a remedy for a failed build, if the builder lacks an emulator."""
    foreign = next((one for one in platforms if not builder.can_run(one)), None)
    if foreign is None:
        return "", ""
    cause = (
        f"this Docker Engine is {builder.native}, and cannot run {foreign} programs "
        "without an emulator"
    )
    hints = [
        f"DOCKER_HOST=ssh://root@{node.public or split_address(node.http_address)[0]} cube run --build "
        f"{files.words()}    (builds on {node.name})"
        for node in nodes
        if node.status == "ready" and processor(node).can_run(foreign)
    ]
    return cause, "\n".join([*hints[:1], "apt-get install qemu-user-static    (an emulator)"])


def _build_for(
    build: Build, platforms: Sequence[str], directory: Path, elsewhere: tuple[str, str]
) -> None:
    """Build an image, and check that it has the platform that was asked for."""
    services = ", ".join(build.services)
    (cause, hint) = elsewhere
    flags = ["--platform", ",".join(platforms)] if platforms else []
    note(f"building {services}" + (f" for {', '.join(platforms)}" if platforms else ""))
    built = ""
    # The classic builder may reuse steps that it has cached for another platform.
    for more in ([], ["--no-cache"]):
        if code := _run(build, [*flags, *more], directory):
            why = f"docker build exited with code {code}; its output is above"
            raise CommandError(FAILED, f"cannot build {services}", f"{why}\n{cause}".strip(), hint)
        built = engine.platform_of(build.images[0]) if len(platforms) == 1 else ""
        if not built or runs_on(built, platforms[0]):
            return
        note(f"the image was built for {built}" + ("" if more else "; building without the cache"))
    raise CommandError(
        FAILED,
        f"cannot build {services} for {platforms[0]}",
        f"its base image is for {built}",
        hint or "check the FROM lines of its Dockerfile",
    )


def _note_left_out(
    build: Build, platforms: Sequence[str], builder: Builder, nodes: Sequence[NodeView]
) -> None:
    if unserved := left_out(platforms, nodes):
        names = listed(sorted(node.name for node in unserved), NODES_SHOWN)
        lacks = "an emulator" if builder.holds_several else "buildx and the containerd image store"
        note(
            f"warning: {', '.join(build.services)} will not run on {names}: to build for "
            f"{processor(unserved[0]).native} as well, this Docker Engine needs {lacks}"
        )


def _check_buildkit(builds: Sequence[Build]) -> None:
    needed = [path for build in builds for path in build.buildkit]
    if needed and engine.docker("buildx", "version").returncode:
        raise CommandError(
            FAILED,
            f"{', '.join(needed)}: requires BuildKit, which is not installed on this machine",
            hint=engine.install_hint(
                "docker-buildx    (or docker-buildx-plugin from Docker's repository)",
                "docker-buildx",
            ),
        )


def _run(one: Build, flags: Sequence[str], directory: Path) -> int:
    """Run `docker build`, stream its output to stderr, and return its exit code."""
    argv = ["docker", "build", *one.flags, *flags]
    for image in (*one.images, *one.tags):
        argv += ["--tag", image]
    if one.dockerfile:
        argv += ["--file", "-"]
    environment = {
        **_REPRODUCIBLE_ENV,
        **project_environment(),
        **_WITHOUT_GIT,
        **dict(one.variables),
    }
    try:
        done = subprocess.run(
            [*argv, "--", one.context],
            cwd=directory,
            input=one.dockerfile.encode(),
            stdout=sys.stderr.fileno(),
            check=False,
            env=environment,
        )
    except OSError as error:
        raise engine.no_docker(error) from None
    return done.returncode


def _check_built(settings: Settings, files: JobFiles, builds: Sequence[Build]) -> None:
    """Check that each service with a `build` key has an image in the cluster or a registry."""
    build_command = f"cube run --build {files.words()}"
    for build in builds:
        for image in build.images:
            if _cluster_has_image(settings, image):
                continue
            services = ", ".join(build.services)
            if not build.is_named:
                what = f"the image for {services} has not been built: the cluster has no {image}"
                raise CommandError(NOT_FOUND, what, hint=build_command)
            note(
                f"warning: {services}: the cluster has no {image}, so it will be pulled; "
                f"to build it, run {build_command}"
            )


def _cluster_has_image(settings: Settings, image: str) -> bool:
    own = split_own(image)
    try:
        return own is not None and settings.client.registry().has_image(*own)
    except ApiProblem:  # the agent does not provide an image registry
        return False
