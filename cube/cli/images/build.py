"""`cube run --build`: this machine's Docker builds the images of a compose file; the cluster gets them."""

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
from cube.cli.images.build_paths import check_build
from cube.cli.images.push import send
from cube.cli.images.transfer import check_rights, own_name
from cube.cli.output import note
from cube.client.errors import ApiProblem
from cube.compose.preparation import Build
from cube.model.images.repository import split_own

# Builders put beside an image when it was built: each build would be a new one, and replace all tasks.
_SAME_AGAIN = {"BUILDX_NO_DEFAULT_ATTESTATIONS": "1"}
# Git would obey the configuration of a repository that is hidden in the context, which can name programs,
# and would fetch the user's private repositories with the user's keys and logins.
_WITHOUT_GIT = {"BUILDX_GIT_INFO": "0", "BUILDX_GIT_LABELS": "0", "GIT_ALLOW_PROTOCOL": "none"}


def make_sure(
    settings: Settings, files: JobFiles, builds: Sequence[Build], *, is_built: bool
) -> None:
    """There are images for what has `build`. `is_built`: new ones, which the cluster has then. Raises
    CommandError, ApiProblem, NoAgent."""
    if is_built:
        _build(settings, files, builds)
    else:
        _check_built(settings, files, builds)


def _build(settings: Settings, files: JobFiles, builds: Sequence[Build]) -> None:
    if not files.are_compose or not builds:
        is_what = "has no service with `build`" if files.are_compose else "is a job file"
        what = f"nothing to build: {files.names[0]} {is_what}"
        raise CommandError(USAGE, what, hint=f"cube run {files.words()}")
    images = list(dict.fromkeys(image for one in builds for image in one.images))
    for image in images:
        try:
            own_name(image)
        except CommandError as error:  # another tag in the engine would not change the job
            error.hint = "image: shop/web:1    (of the service, in the compose file)"
            raise
    directory = directory_of(files.names[0])
    for one in builds:
        check_build(one, directory)
    check_rights(settings.client.registry(), own_name(images[0])[0])
    engine.check()
    _check_buildkit(builds)
    for one in builds:
        _run(one, directory)
    send(settings, images)


def _check_buildkit(builds: Sequence[Build]) -> None:
    needed = [path for one in builds for path in one.buildkit]
    if needed and engine.docker("buildx", "version").returncode:
        raise CommandError(
            FAILED, f"{', '.join(needed)}: requires BuildKit, which this machine's docker does not have",
            hint="apt-get install docker-buildx    (or docker-buildx-plugin, of Docker's own packages)",
        )  # fmt: skip


def _run(one: Build, directory: Path) -> None:
    """What docker prints is seen as it comes."""
    words = ["docker", "build", *one.flags]
    for image in (*one.images, *one.tags):
        words += ["--tag", image]
    if one.dockerfile:
        words += ["--file", "-"]
    environment = {**_SAME_AGAIN, **project_environment(), **_WITHOUT_GIT, **dict(one.variables)}
    services = ", ".join(one.services)
    note(f"building {services}")
    try:
        done = subprocess.run(
            [*words, "--", one.context], cwd=directory, input=one.dockerfile.encode(),
            stdout=sys.stderr.fileno(), check=False, env=environment,
        )  # fmt: skip
    except OSError as error:
        raise engine.no_docker(error) from None
    if done.returncode:
        why = f"docker build exited with code {done.returncode}; its output is above"
        raise CommandError(FAILED, f"cannot build {services}", why)


def _check_built(settings: Settings, files: JobFiles, builds: Sequence[Build]) -> None:
    """Without --build, what has `build` runs an image that the cluster has, or a registry."""
    again = f"cube run --build {files.words()}"
    for one in builds:
        for image in one.images:
            if _has(settings, image):
                continue
            services = ", ".join(one.services)
            if not one.is_named:
                what = f"the image of {services} is not built: the cluster has no {image}"
                raise CommandError(NOT_FOUND, what, hint=again)
            note(
                f"warning: {services}: the cluster has no {image}, so it is pulled; {again} builds it"
            )


def _has(settings: Settings, image: str) -> bool:
    own = split_own(image)
    try:
        return own is not None and settings.client.registry().has_image(*own)
    except ApiProblem:  # an agent without a registry
        return False
