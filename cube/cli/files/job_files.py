"""Which files a command is given as a job, and what is in them: `cube run`, `cube plan`, `cube job`."""

from __future__ import annotations

import difflib
import json
import os
import re
import shlex
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from cube.cli.exits import NOT_FOUND, USAGE, CommandError
from cube.cli.files.read_gate import ReadGate, allow_read_option, allowed_paths
from cube.cli.output import note

if TYPE_CHECKING:
    from cube.client.client import Client
    from cube.compose.preparation import Build, ValueToStore
    from cube.model.job import JobSpec

JOB_BYTES_MAX = 1 << 20  # the API's own bound
FILES_MAX = 16  # merged over each other
FORMATS = {"toml": "application/toml", "json": "application/json", "compose": "application/yaml"}
FILES_LOOKED_AT = 100  # of a directory, for what was meant by a file that is not there
FILES_SHOWN = 5
# REGISTRY:PORT/PATH/NAME:TAG@DIGEST, roughly: what is none is told by the engine.
_IMAGE = re.compile(
    r"[a-z0-9][a-z0-9._-]*(:\d+)?(/[a-z0-9][a-z0-9._-]*)*(:[\w.-]+)?(@sha256:[0-9a-f]+)?"
)
_PROJECT = re.compile(r"[a-z0-9][a-z0-9_-]*")  # as Docker Compose requires
_BY_SUFFIX = {".toml": "toml", ".json": "json", ".yaml": "compose", ".yml": "compose"}
# As Docker Compose looks for them where no file is named; here they are only told.
_COMPOSE_NAMES = ("compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml")


class JobFiles(NamedTuple):
    """One file, or compose files of which each is merged over those before it."""

    names: tuple[str, ...]
    format_: str | None = None
    profiles: tuple[str, ...] = ()
    project: str = ""

    @property
    def are_compose(self) -> bool:
        suffix = Path(self.names[0]).suffix.lower()
        return (self.format_ or _BY_SUFFIX.get(suffix)) == "compose"

    def advice(self, text: str) -> str:
        """What is said of a job, with the keys of these files."""
        if not self.are_compose:
            return text
        from cube.cli.files.compose import in_its_words

        return in_its_words(text)

    def words(self) -> str:
        """As they are written on a command line."""
        options = ["--format", self.format_] if self.format_ else []
        options += ["--project", self.project] if self.project else []
        for profile in self.profiles:
            options += ["--profile", profile]
        for path in allowed_paths():
            options += ["--allow-read", path]
        if len(self.names) == 1:
            return shlex.join([*options, self.names[0]])
        for name in self.names:
            options += ["-f", name]
        return shlex.join(options)


def job_files(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options `filenames`, `format_`, `profiles` and `project` to a command."""
    for option in (
        click.option("--project", "--project-name", "project", metavar="NAME",
                     help="Name of the job, in place of the one that the compose file has."),
        click.option("--profile", "profiles", multiple=True, metavar="NAME",
                     help="Activate a profile of a compose file. Can be repeated."),
        click.option("--format", "format_", type=click.Choice(list(FORMATS)),
                     help="Format of FILE (default: by its name)."),
        click.option("-f", "--filename", "filenames", multiple=True, metavar="FILE",
                     help="FILE; of several compose files, each is merged over those before it."),
    ):  # fmt: skip
        function = option(function)
    return allow_read_option(function)


def named(
    words: tuple[str, ...],
    filenames: tuple[str, ...],
    format_: str | None,
    profiles: tuple[str, ...],
    verb: str,
    project: str | None = None,
) -> JobFiles:
    """What FILE and -f name together: at least one file. Raises CommandError."""
    if (words and filenames) or len(words) > 1:
        names = [*words, *filenames]
        each = " ".join(f"-f {shlex.quote(name)}" for name in names)
        raise CommandError(
            USAGE, f"one file at a time, not {' '.join(names)}",
            hint=f"cube {verb} FILE\ncube {verb} {each} (compose files, merged)",
        )  # fmt: skip
    names = [*words, *filenames]
    if not names:
        raise CommandError(USAGE, "no file given", hint=unnamed(verb) or f"cube {verb} FILE")
    if len(names) > FILES_MAX:
        raise CommandError(USAGE, f"{len(names)} files are named; at most {FILES_MAX} are merged")
    if names.count("-") > 1:
        raise CommandError(
            USAGE, "standard input can only be read once", hint=f"cube {verb} -f - -f FILE"
        )
    for profile in profiles:
        if not profile.strip() or "," in profile:
            hint = "--profile a --profile b"
            raise CommandError(USAGE, f"--profile takes one profile, not {profile!r}", hint=hint)
    if project is not None and not _PROJECT.fullmatch(project):  # also an unset "$VARIABLE"
        why = "a name has lower-case letters, digits, - and _, and begins with a letter or digit"
        raise CommandError(USAGE, f"--project: {project!r} is not a valid name", why)
    return JobFiles(tuple(names), format_, profiles, project or "")


def unnamed(verb: str) -> str:
    """The command for the compose files of this directory, as Docker Compose would take them; ""."""
    for name in _COMPOSE_NAMES:
        if Path(name).is_file():
            stem, _, suffix = name.rpartition(".")
            over = [f"{stem}.override.{one}" for one in (suffix, "yaml", "yml")]
            found = next((one for one in over if Path(one).is_file()), None)
            return f"cube {verb} {name}" if found is None else f"cube {verb} -f {name} -f {found}"
    return ""


class ReadJob(NamedTuple):
    """As the API takes it. The rest is of compose files only; `to_store`: what has to be stored first."""

    data: bytes
    content_type: str
    name: str = ""
    to_store: tuple[ValueToStore, ...] = ()
    format_: str = ""
    builds: tuple[Build, ...] = ()


def read_job(files: JobFiles, client: Client | None = None) -> ReadJob:
    """Return the job in the files, as JSON if they are compose files. Raises CommandError.

    With a `client`, volumes that its cluster has under an older name keep that name.
    """
    found, format_ = _read(files)
    if format_ != "compose":
        return ReadJob(found[0][1], FORMATS[format_])
    from cube.cli.files.compose import read_compose, with_existing_volumes
    from cube.jobfile.render import render

    composed = read_compose(found, files.profiles, files.project)
    if client is not None:
        composed = with_existing_volumes(client, composed)
    data = json.dumps(render(composed.spec)).encode()
    return ReadJob(
        data, FORMATS["json"], composed.spec.name, composed.to_store, "compose", composed.builds
    )


def read_spec(files: JobFiles) -> JobSpec:
    """The job in the files; what is not honoured, and what has to be stored for it, is told on stderr.
    Raises CommandError."""
    from cube.jobfile.read import parse_json, parse_toml
    from cube.model.diagnostics.warnings import warnings
    from cube.model.errors import BadConfig

    found, format_ = _read(files)
    if format_ == "compose":
        from cube.cli.files.compose import read_compose
        from cube.cli.files.stored_values import tell

        composed = read_compose(found, files.profiles, files.project, tell_all=True)
        for name, former in composed.former_volumes.items():
            note(
                f"note: Cube 0.2.0 called volume {name} {former}; cube run keeps that name if it exists"
            )
        spec = composed.spec
        tell(composed.to_store, files.words())
    else:
        file, data = found[0]
        try:
            spec = parse_json(data) if format_ == "json" else parse_toml(data)
        except BadConfig as bad:
            problems = "\n".join(str(error) for error in bad.errors)
            is_lost = any(error.problem == "unknown key" for error in bad.errors)
            hint = "cube job init --all | less    shows every key" if is_lost else ""
            raise CommandError(USAGE, f"{file} is not a valid job", problems, hint) from None
    for warning in warnings(spec):
        note(files.advice(f"warning: {warning}"))
    return spec


def _read(files: JobFiles) -> tuple[list[tuple[str, bytes]], str]:
    """Name and bytes of each file, and the format of all of them."""
    found = []
    formats = {}
    for name in files.names:
        data, format_ = read_file(name, files.format_)
        found.append((name, data))
        formats[name] = format_
    for name, format_ in formats.items():
        if format_ != "compose" and len(found) > 1:
            raise CommandError(
                USAGE, f"{name} is not a compose file; only compose files can be merged",
                hint="use --format compose if it is one",
            )  # fmt: skip
        if format_ != "compose" and files.profiles:
            raise CommandError(USAGE, f"--profile requires a compose file; {name} is not one")
        if format_ != "compose" and files.project:
            raise CommandError(USAGE, f"--project requires a compose file; {name} is not one")
    return found, formats[files.names[0]]


def read_file(file: str, format_: str | None) -> tuple[bytes, str]:
    """The bytes of a file and the name of its format. Raises CommandError."""
    if file == "-":
        return sys.stdin.buffer.read(JOB_BYTES_MAX + 1), format_ or "toml"
    path = Path(file)
    # The user chose the name, but the project chose where a link leads. Shells name pipes /dev/fd/N.
    if os.path.islink(path) and not file.startswith(("/dev/", "/proc/self/fd/")):
        ReadGate(path.parent).check_file(path)
    try:
        with path.open("rb") as opened:
            data = opened.read(JOB_BYTES_MAX + 1)
    except FileNotFoundError:
        hint = "\n".join(_instead_of(path))
        raise CommandError(NOT_FOUND, f"there is no file {file}", hint=hint) from None
    except OSError as error:
        raise CommandError(USAGE, f"cannot read {file}: {error.strerror}") from None
    if len(data) > JOB_BYTES_MAX:
        raise CommandError(USAGE, f"{file} is larger than 1 MiB: is it a job file?")
    return data, format_ or _BY_SUFFIX.get(path.suffix.lower(), "toml")


def _instead_of(path: Path) -> list[str]:
    """Commands for who named a file that is not there: `units` for units.toml, an image, a slip."""
    context = click.get_current_context(silent=True)
    verb = "cube run" if context is None else context.command_path
    whole = [path.with_name(path.name + suffix) for suffix in _BY_SUFFIX]
    if found := [one for one in whole if one.is_file()]:
        return [f"{verb} {shlex.quote(str(found[0]))}"]
    if path.suffix.lower() not in _BY_SUFFIX and _IMAGE.fullmatch(str(path)) and verb == "cube run":
        return [f"cube run --image {path}"]
    there = [
        one
        for pattern, mark in (("*.toml", b"[groups."), ("*compose*.y*ml", b"services:"))
        for one in sorted(path.parent.glob(pattern))[:FILES_LOOKED_AT]
        if os.path.isfile(one) and _has(one, mark)
    ]
    names = {one.name: one for one in there}
    near = difflib.get_close_matches(path.name, names, n=1)
    shown = [names[name] for name in near] or there[:FILES_SHOWN]
    return [f"{verb} {shlex.quote(str(one))}" for one in shown] or ["cube job init > job.toml"]


def _has(path: Path, mark: bytes) -> bool:
    try:
        with path.open("rb") as opened:
            return mark in opened.read(JOB_BYTES_MAX)
    except OSError:
        return False
