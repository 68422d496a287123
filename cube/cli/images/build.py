"""Build a compose file's images with the local Docker and push them, for `cube run --build`."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from cube.cli.context import Settings
from cube.cli.exits import FAILED, NOT_FOUND, USAGE, CommandError
from cube.cli.files.job_files import JobFiles
from cube.cli.files.origin import directory_of
from cube.cli.files.read_gate import project_environment
from cube.cli.images import engine
from cube.cli.images.build_order import bases_first
from cube.cli.images.build_paths import check_build
from cube.cli.images.push import send
from cube.cli.images.transfer import check_rights, cluster_image_name
from cube.cli.output import note
from cube.client.errors import ApiProblem
from cube.compose.preparation import Build
from cube.model.images.repository import split_own

# Attestations contain the build time, so every build would get a new digest and cause all tasks to
# be replaced.
_REPRODUCIBLE_ENV = {"BUILDX_NO_DEFAULT_ATTESTATIONS": "1"}
# A repository hidden in the build context could use its Git configuration to run programs. Git
# would also fetch private repositories with the user's credentials.
_WITHOUT_GIT = {"BUILDX_GIT_INFO": "0", "BUILDX_GIT_LABELS": "0", "GIT_ALLOW_PROTOCOL": "none"}


def ensure_images(
    settings: Settings, files: JobFiles, builds: Sequence[Build], *, is_built: bool
) -> None:
    """Ensure that images exist for all services that have a `build` key.

    If `is_built` is True, build and push new images. May raise CommandError, ApiProblem or NoAgent.
    """
    if is_built:
        _build(settings, files, builds)
    else:
        _check_built(settings, files, builds)


def _build(settings: Settings, files: JobFiles, builds: Sequence[Build]) -> None:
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
            error.hint = "image: shop/web:1    (of the service, in the compose file)"
            raise
    directory = directory_of(files.names[0])
    for build in builds:
        check_build(build, directory, files.names)
    check_rights(settings.client.registry(), cluster_image_name(images[0])[0])
    engine.check()
    _check_buildkit(builds)
    for build in bases_first(builds, directory):
        _run(build, directory)
    send(settings, images)


def _check_buildkit(builds: Sequence[Build]) -> None:
    needed = [path for build in builds for path in build.buildkit]
    if needed and engine.docker("buildx", "version").returncode:
        raise CommandError(
            FAILED,
            f"{', '.join(needed)}: requires BuildKit, which this machine's docker does not have",
            hint=engine.install_hint(
                "docker-buildx    (or docker-buildx-plugin, of Docker's own packages)",
                "docker-buildx",
            ),
        )


def _run(one: Build, directory: Path) -> None:
    """Run `docker build` and stream its output to stderr."""
    argv = ["docker", "build", *one.flags]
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
    services = ", ".join(one.services)
    note(f"building {services}")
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
    if done.returncode:
        why = f"docker build exited with code {done.returncode}; its output is above"
        raise CommandError(FAILED, f"cannot build {services}", why)


def _check_built(settings: Settings, files: JobFiles, builds: Sequence[Build]) -> None:
    """Check that each service with a `build` key has an image in the cluster or a registry."""
    build_command = f"cube run --build {files.words()}"
    for build in builds:
        for image in build.images:
            if _cluster_has_image(settings, image):
                continue
            services = ", ".join(build.services)
            if not build.is_named:
                what = f"the image of {services} is not built: the cluster has no {image}"
                raise CommandError(NOT_FOUND, what, hint=build_command)
            note(
                f"warning: {services}: the cluster has no {image}, so it is pulled; "
                f"{build_command} builds it"
            )


def _cluster_has_image(settings: Settings, image: str) -> bool:
    own = split_own(image)
    try:
        return own is not None and settings.client.registry().has_image(*own)
    except ApiProblem:  # the agent does not provide an image registry
        return False
