"""Order builds so that an image is built before the Dockerfiles that use it."""

import itertools
import re
from collections.abc import Sequence
from pathlib import Path

from cube.compose.builds import is_remote
from cube.compose.preparation import Build

DOCKERFILE_BYTES_MAX = 1 << 20
_USE = re.compile(r"(?:^[ \t]*FROM[ \t]+(?:--\S+[ \t]+)*|[-,=]from=)([^\s,]+)", re.I | re.M)
_IMAGE_CONTEXT = "=docker-image://"


def bases_first(builds: Sequence[Build], directory: Path) -> list[Build]:
    """Return the builds in their given order, except that each follows the images that it uses.

    The builds must have passed check_build(), because their Dockerfiles are read.
    """
    used = {build: _used_images(build, directory) for build in builds}
    ordered: list[Build] = []
    seen: set[Build] = set()

    def visit(build: Build) -> None:
        if build in seen:
            return
        seen.add(build)
        for other in builds:
            if used[build].intersection(map(_short, (*other.images, *other.tags))):
                visit(other)
        ordered.append(build)

    for build in builds:
        visit(build)
    return ordered


def _used_images(build: Build, directory: Path) -> set[str]:
    local = "" if is_remote(build.context) else read_build_file(dockerfile_path(build, directory))
    names = _USE.findall(build.dockerfile or local)
    names += [flag.partition(_IMAGE_CONTEXT)[2] for flag in build.flags if _IMAGE_CONTEXT in flag]
    return set(map(_short, names))


def dockerfile_path(build: Build, directory: Path) -> Path:
    named = dict(itertools.pairwise(build.flags)).get("--file")
    return directory / (named or f"{build.context}/Dockerfile")


def read_build_file(path: Path) -> str:
    """Return the text of a Dockerfile or .dockerignore, or "" if it cannot be read."""
    try:
        if not path.is_file():
            return ""
        with path.open("rb") as file:
            return file.read(DOCKERFILE_BYTES_MAX).decode(errors="replace")
    except OSError:  # `docker build` will report the problem
        return ""


def _short(image: str) -> str:
    return image.removeprefix("docker.io/").removeprefix("library/").removesuffix(":latest")
