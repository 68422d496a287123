"""Check the local paths that `docker build` would use for a compose file."""

import itertools
import os
import re
from collections.abc import Iterator, Sequence
from pathlib import Path

from cube.cli.exits import USAGE, CommandError
from cube.cli.files.read_gate import ReadGate, real_path
from cube.compose.preparation import Build

_SSH_URL = re.compile(r"ssh://|[\w.-]+@[\w.-]+:", re.IGNORECASE)
_OCI_LAYOUT = "oci-layout://"
_S3_CACHE = re.compile(r"type\s*=\s*s3", re.IGNORECASE)
_AWS_FILE_VARIABLES = ("AWS_SHARED_CREDENTIALS_FILE", "AWS_CONFIG_FILE")
LINKS_MAX = 40  # maximum number of symlinks followed in one path, as in Linux


def check_build(
    build: Build, directory: Path, files: Sequence[str] = (), staged: Sequence[Path] = ()
) -> None:
    """Raise CommandError if the build would use a path that the compose `files` may not read.

    They may also read the `staged` directories (see cube.cli.images.staging).
    """
    gate = ReadGate(directory, files, staged)
    for path in _interpretations(directory, _paths(build)):
        _check_route(path)
        gate.check(path)
    for store in dict.fromkeys(_interpretations(directory, _stores(build))):
        _check_route(store)
        gate.check(store)
        _check_links(real_path(store))
    for store in dict.fromkeys(_interpretations(directory, _outputs(build))):
        _check_route(store)
        gate.check_output(store)
        for link in _links(real_path(store)):
            # Reject all links, because even a link that stays within the project could make the
            # build write to .git/config.
            why = "an exported build cache must not contain links"
            raise CommandError(USAGE, f"cannot build with {str(link)!r}", why)


def _check_route(path: Path) -> None:
    """Reject a path that could resolve to a different file when Docker opens it."""
    what = f"cannot build with {str(path)!r}"
    current = Path("/")
    links = 0
    remaining = list(reversed(path.absolute().parts))
    while remaining:
        step = Path(os.path.normpath(current / remaining.pop()))
        if step.parts[1:2] == ("proc",):
            why = (
                "the path goes through /proc, where links such as self/cwd differ between processes"
            )
            raise CommandError(USAGE, what, why)
        if os.path.islink(step):
            if (links := links + 1) > LINKS_MAX:
                raise CommandError(USAGE, what, "too many levels of symbolic links")
            remaining += reversed(step.readlink().parts)
        elif os.path.exists(step):
            current = step
        # Reject `..` after a missing directory, because an earlier build could create that
        # directory as its cache.
        elif ".." in remaining:
            raise CommandError(
                USAGE, what, f"the path goes through {str(step)!r}, which does not exist"
            )
        else:
            # raises an exception if the path appears to be missing only because it is too long
            real_path(step)
            return


def _interpretations(directory: Path, paths: Iterator[str]) -> Iterator[Path]:
    """Yield each path as written and with `..` collapsed, since Docker uses both forms."""
    for path in paths:
        yield directory / path
        for base in (directory, real_path(directory)):
            yield Path(os.path.normpath(base / path))


def _check_links(store: Path) -> None:
    """Reject symlinks that point out of a cache or image directory.

    Docker follows these links, although it does not follow links in a build context.
    """
    for link in _links(store):
        _check_route(link)
        if not real_path(link).is_relative_to(store):
            why = "links in a cache or image layout must not point outside its directory"
            raise CommandError(USAGE, f"cannot build with {str(link)!r}", why)


def _links(store: Path) -> Iterator[Path]:
    """Yield the links below a directory. Raise CommandError if any part of the tree cannot be examined."""
    pending = [store] if os.path.isdir(store) else []
    try:
        while pending:
            with os.scandir(pending.pop()) as entries:
                for entry in entries:
                    if entry.is_symlink():
                        yield Path(entry.path)
                    elif entry.is_dir():
                        pending.append(Path(entry.path))
    except OSError as error:
        what = f"cannot build with {str(error.filename)!r}"
        raise CommandError(USAGE, what, f"it cannot be listed: {error.strerror}") from None


def _stores(build: Build) -> Iterator[str]:
    """Yield the cache directories and image directories that the build reads from."""
    for flag, value in itertools.pairwise(build.flags):
        if flag == "--cache-from":
            yield from _field_paths(flag, value)
        elif flag == "--build-context" and (url := value.partition("=")[2]).startswith(_OCI_LAYOUT):
            path = url.removeprefix(_OCI_LAYOUT)
            # Versions of buildx disagree on where the path ends and the tag or digest begins.
            yield from (path[: end.start()] for end in re.finditer(r"[:@]|\Z", path))


def _outputs(build: Build) -> Iterator[str]:
    for flag, value in itertools.pairwise(build.flags):
        if flag == "--cache-to":
            yield from _field_paths(flag, value)


def _paths(build: Build) -> Iterator[str]:
    """Yield every build argument that could be a local path.

    URLs are included, because Docker prefers a local directory of the same name.
    """
    yield build.context
    # For SSH URLs, buildx also exposes the SSH agent to the Dockerfile.
    if _SSH_URL.match(build.context):
        yield os.environ.get("SSH_AUTH_SOCK", "")
    for name in ("Dockerfile", "dockerfile", ".dockerignore", "Dockerfile.dockerignore"):
        yield os.path.join(build.context, name)
    for flag, value in itertools.pairwise(build.flags):
        if flag == "--file":
            # The project can choose BuildKit's frontend, which may read the whole directory.
            yield from (value, f"{value}.dockerignore", os.path.dirname(value))
        elif flag == "--build-context":
            path = value.partition("=")[2]
            yield from (path, os.path.join(path, ".dockerignore"))
        elif flag == "--ssh":
            paths = value.partition("=")[2].split(",")
            yield from (path or os.environ.get("SSH_AUTH_SOCK", "") for path in paths)
        elif flag == "--secret":
            yield from _field_paths(flag, value)
        elif flag == "--cache-from" and _S3_CACHE.search(value):
            # An S3 cache counts as reading the user's AWS credentials, because buildx sends them to
            # a builder that the project controls.
            yield os.path.expanduser("~/.aws")
            yield from (os.environ.get(name, "") for name in _AWS_FILE_VARIABLES)


def _field_paths(flag: str, value: str) -> Iterator[str]:
    """Yield the paths in a comma-separated option.

    Reject any text that could conceal a field or inject an extra field.
    """
    fields = value.split(",")
    if any(sign in value for sign in '"\r\n') or (flag == "--secret" and len(fields) != 2):
        why = "names and paths must not contain quotes, commas or line breaks"
        raise CommandError(USAGE, f"cannot build with {flag} {value!r}", why)
    for field in fields:
        key, _, path = field.partition("=")
        if key.strip().lower() in ("src", "source", "dest"):
            # If the path is empty, BuildKit uses the secret's id as the name of the file to read.
            if not path:
                raise CommandError(
                    USAGE, f"cannot build with {flag} {value!r}", "the path is empty"
                )
            yield path
