"""Resolve and read the job files passed to `cube run`, `cube plan` and `cube job`."""

import difflib
import json
import os
import re
import shlex
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import click
import msgspec

from cube.cli.confirm import reserve_input
from cube.cli.exits import NOT_FOUND, USAGE, CommandError, clean
from cube.cli.files.origin import directory_of
from cube.cli.files.read_gate import ReadGate, allow_read_option, allowed_paths, real_path
from cube.cli.output import note

if TYPE_CHECKING:
    from cube.client.client import Client
    from cube.compose.preparation import Build, BundleToSend, ValueToStore
    from cube.model.job import JobSpec

JOB_BYTES_MAX = 5 << 20  # the same limit that the API enforces
FILES_MAX = 16  # maximum number of compose files that can be merged
FORMATS = {"toml": "application/toml", "json": "application/json", "compose": "application/yaml"}
FILES_SCANNED_MAX = 100  # maximum number of files scanned for suggestions when a file is not found
FILES_SHOWN = 5
# A rough match for REGISTRY:PORT/PATH/NAME:TAG@DIGEST. The Docker Engine does the exact validation.
_IMAGE = re.compile(
    r"[a-z0-9][a-z0-9._-]*(:\d+)?(/[a-z0-9][a-z0-9._-]*)*(:[\w.-]+)?(@sha256:[0-9a-f]+)?"
)
_PROJECT = re.compile(r"[a-z0-9][a-z0-9_-]*")  # the project names that Docker Compose accepts
_BY_SUFFIX = {".toml": "toml", ".json": "json", ".yaml": "compose", ".yml": "compose"}
# The file names that Docker Compose looks for by default. Cube only suggests these files, and never
# deploys one automatically.
_COMPOSE_NAMES = ("compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml")


class JobFiles(NamedTuple):
    """A single job file, or several compose files that are merged in order."""

    names: tuple[str, ...]
    format_: str | None = None
    profiles: tuple[str, ...] = ()
    project: str = ""
    tool: str = ""  # see ProjectInputs

    @property
    def are_compose(self) -> bool:
        suffix = Path(self.names[0]).suffix.lower()
        return (self.format_ or _BY_SUFFIX.get(suffix)) == "compose"

    def words(self) -> str:
        """Return the command-line arguments that select these files."""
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
        click.option(
            "--project",
            "--project-name",
            "project",
            metavar="NAME",
            help="Job name; overrides the name in the compose file.",
        ),
        click.option(
            "--profile",
            "profiles",
            multiple=True,
            metavar="NAME",
            help="Activate a profile of a compose file. Can be repeated.",
        ),
        click.option(
            "--format",
            "format_",
            type=click.Choice(list(FORMATS)),
            help="Format of FILE (default: detected from its name).",
        ),
        click.option(
            "-f",
            "--filename",
            "filenames",
            multiple=True,
            metavar="FILE",
            help="File to read. Repeat to merge compose files; later files override earlier ones.",
        ),
    ):
        function = option(function)
    return allow_read_option(function)


def resolve_job_files(
    words: tuple[str, ...],
    filenames: tuple[str, ...],
    format_: str | None,
    profiles: tuple[str, ...],
    verb: str,
    project: str | None = None,
) -> JobFiles:
    """Combine FILE arguments and -f options into a non-empty set of job files.

    Raise CommandError if the arguments are invalid.
    """
    if (words and filenames) or len(words) > 1:
        names = [*words, *filenames]
        each = " ".join(f"-f {shlex.quote(name)}" for name in names)
        raise CommandError(
            USAGE,
            f"expected one file, got {' '.join(names)}",
            hint=f"cube {verb} FILE\ncube {verb} {each} (compose files, merged)",
        )
    names = [*words, *filenames]
    if not names:
        raise CommandError(
            USAGE, "no file given", hint=default_compose_command(verb) or f"cube {verb} FILE"
        )
    if len(names) > FILES_MAX:
        raise CommandError(USAGE, f"cannot merge {len(names)} files; the limit is {FILES_MAX}")
    if names.count("-") > 1:
        raise CommandError(
            USAGE, "standard input can only be read once", hint=f"cube {verb} -f - -f FILE"
        )
    for profile in profiles:
        if not profile.strip() or "," in profile:
            hint = "--profile a --profile b"
            raise CommandError(
                USAGE, f"--profile accepts a single profile, not {profile!r}", hint=hint
            )
    # this check also rejects the empty string produced by an unset shell variable
    if project is not None and not _PROJECT.fullmatch(project):
        why = (
            "a name must use lower-case letters, digits, - and _, and start with a letter or digit"
        )
        raise CommandError(USAGE, f"--project: {project!r} is not a valid name", why)
    return JobFiles(tuple(names), format_, profiles, project or "")


def default_compose_files() -> tuple[str, ...]:
    """Return the compose files that Docker Compose would use in the current directory."""
    from cube.cli.files.compose import override_of

    name = next((name for name in _COMPOSE_NAMES if Path(name).is_file()), "")
    return tuple(filter(None, (name, override_of(name))))


def default_compose_command(verb: str) -> str:
    """Return a command that uses the default compose files, or "" if there are none."""
    match default_compose_files():
        case (name,):
            return f"cube {verb} {name}"
        case (name, override):
            return f"cube {verb} -f {name} -f {override}"
        case _:
            return ""


class ReadJob(NamedTuple):
    """A job that was read from files and is ready to be sent to the API.

    All fields after `content_type` are set only for compose files. `to_store` holds the secrets and
    configs that must be stored first.
    """

    data: bytes
    content_type: str
    name: str = ""
    to_store: tuple[ValueToStore, ...] = ()
    format_: str = ""
    builds: tuple[Build, ...] = ()
    has_processes: bool = False
    project: str = ""
    to_send: tuple[BundleToSend, ...] = ()
    spec: JobSpec | None = None
    # A sentence for each volume that would lose copied files. The user must agree to them.
    deletions: Mapping[str, str] = {}
    notes: tuple[str, ...] = ()  # lines for the user, each beginning with `note:` or `warning:`
    open_routes: tuple[str, ...] = ()  # see Composed


def read_job(files: JobFiles, client: Client | None = None) -> ReadJob:
    """Read a job from its files, converting compose files to JSON.

    Raise CommandError if the files are invalid.
    """
    found, format_ = _read(files)
    if format_ != "compose":
        return ReadJob(found[0][1], FORMATS[format_])
    from cube.cli.files.checkouts import describe_checkout
    from cube.cli.files.compose import notes_on, read_compose, with_free_sites
    from cube.jobfile.render import render
    from cube.model.checkouts import BUILDS_KEY, BUILDS_LEVEL, CHECKOUT_KEY
    from cube.model.job import DriverName

    composed = read_compose(found, files.profiles, files.project, client=client, tool=files.tool)
    notes = notes_on(composed, files.names)
    checkout = None
    deletions: dict[str, str] = {}
    if client is not None:
        composed, left_out = with_free_sites(client, composed)
        notes += left_out
        checkout, deletions = describe_checkout(client, composed, directory_of(files.names[0]))
    added = {CHECKOUT_KEY: msgspec.to_builtins(checkout)} if checkout else {}
    if client and composed.builds and all(node.level >= BUILDS_LEVEL for node in client.nodes()):
        added[BUILDS_KEY] = {image: "" for build in composed.builds for image in build.images}
    data = json.dumps(render(composed.spec) | added).encode()
    has_processes = any(
        group.driver is DriverName.PROCESS for group in composed.spec.groups.values()
    )
    return ReadJob(
        data,
        FORMATS["json"],
        composed.spec.name,
        composed.to_store,
        "compose",
        composed.builds,
        has_processes,
        composed.project,
        composed.to_send,
        composed.spec,
        deletions,
        tuple(notes),
        composed.open_routes,
    )


def check_local_processes(job: ReadJob) -> None:
    """Raise CommandError if a compose file has process tasks but lacks access to all files.

    Call this before submitting the job to an agent on the user's own machine.
    """
    if job.has_processes and Path("/") not in map(real_path, allowed_paths()):
        raise CommandError(
            USAGE,
            f"refusing to run {job.name} on this machine",
            "it has `driver: process`, and a process can read your files, including Cube's tokens",
            "add --allow-read / if you trust the project to read them",
        )


def read_spec(files: JobFiles, *, show_all_notes: bool = False) -> tuple[JobSpec, list[str]]:
    """Return the job spec in the files, and lines of notes and warnings. May raise CommandError.

    Report on stderr any secrets or configs that would have to be stored.
    """
    from cube.jobfile.read import parse_json, parse_toml
    from cube.jobfile.warnings import warnings
    from cube.model.errors import BadConfig

    found, format_ = _read(files)
    notes = []
    if format_ == "compose":
        from cube.cli.files.compose import notes_on, read_compose
        from cube.cli.files.stored_values import print_store_commands

        composed = read_compose(found, files.profiles, files.project)
        notes = notes_on(composed, files.names, is_complete=show_all_notes)
        spec = composed.spec
        print_store_commands(composed.to_store, files.words())
        for item in composed.to_send:
            note(clean(f"cube run {files.words()} sends {item.origin} first"))
    else:
        file, data = found[0]
        try:
            spec = parse_json(data) if format_ == "json" else parse_toml(data)
        except BadConfig as bad:
            problems = "\n".join(str(error) for error in bad.errors)
            has_unknown_key = any(error.is_unknown_key for error in bad.errors)
            hint = "cube job init --all | less    shows every key" if has_unknown_key else ""
            raise CommandError(USAGE, f"{file} is not a valid job", problems, hint) from None
    return spec, notes + [f"warning: {line}" for line in warnings(spec, spec.spelling(format_))]


def _read(files: JobFiles) -> tuple[list[tuple[str, bytes]], str]:
    """Return the name and contents of each file, and their common format."""
    results = []
    formats = {}
    for name in files.names:
        data, format_ = read_file(name, files.format_)
        results.append((name, data))
        formats[name] = format_
    for name, format_ in formats.items():
        if format_ != "compose" and len(results) > 1:
            raise CommandError(
                USAGE,
                f"{name} is not a compose file; only compose files can be merged",
                hint="use --format compose if it is one",
            )
        if format_ != "compose" and files.profiles:
            raise CommandError(USAGE, f"--profile requires a compose file; {name} is not one")
        if format_ != "compose" and files.project:
            raise CommandError(USAGE, f"--project requires a compose file; {name} is not one")
    return results, formats[files.names[0]]


def read_file(file: str, format_: str | None) -> tuple[bytes, str]:
    """Return a file's contents and the name of its format, or raise CommandError."""
    if file == "-":
        reserve_input()
        return sys.stdin.buffer.read(JOB_BYTES_MAX + 1), format_ or "toml"
    path = Path(file)
    # If the file is a symlink, check its target, because the project controls the target even
    # though the user chose the file name. /dev/fd/N is exempt because shells use it for pipes.
    if os.path.islink(path) and not file.startswith(("/dev/", "/proc/self/fd/")):
        ReadGate(path.parent, [file]).check_file(path)
    try:
        with path.open("rb") as opened:
            data = opened.read(JOB_BYTES_MAX + 1)
    except FileNotFoundError:
        hint = "\n".join(_suggestions_for_missing(path))
        raise CommandError(NOT_FOUND, f"no such file: {file}", hint=hint) from None
    except OSError as error:
        raise CommandError(USAGE, f"cannot read {file}: {error.strerror}") from None
    if len(data) > JOB_BYTES_MAX:
        raise CommandError(USAGE, f"{file} is larger than 5 MiB: is it a job file?")
    return data, format_ or _BY_SUFFIX.get(path.suffix.lower(), "toml")


def _suggestions_for_missing(path: Path) -> list[str]:
    """Return suggested commands for when the given file does not exist.

    The user may have omitted the file extension, given an image name instead, or made a typo.
    """
    context = click.get_current_context(silent=True)
    verb = "cube run" if context is None else context.command_path
    with_suffixes = [path.with_name(path.name + suffix) for suffix in _BY_SUFFIX]
    if found := [candidate for candidate in with_suffixes if candidate.is_file()]:
        return [f"{verb} {shlex.quote(str(found[0]))}"]
    if path.suffix.lower() not in _BY_SUFFIX and _IMAGE.fullmatch(str(path)) and verb == "cube run":
        return [f"cube run --image {path}"]
    candidates = [
        candidate
        for pattern, marker in (("*.toml", b"[groups."), ("*compose*.y*ml", b"services:"))
        for candidate in sorted(path.parent.glob(pattern))[:FILES_SCANNED_MAX]
        if os.path.isfile(candidate) and _contains(candidate, marker)
    ]
    names = {candidate.name: candidate for candidate in candidates}
    near = difflib.get_close_matches(path.name, names, n=1)
    shown = [names[name] for name in near] or candidates[:FILES_SHOWN]
    return [f"{verb} {shlex.quote(str(candidate))}" for candidate in shown] or [
        "cube job init > job.toml"
    ]


def _contains(path: Path, marker: bytes) -> bool:
    try:
        with path.open("rb") as opened:
            return marker in opened.read(JOB_BYTES_MAX)
    except OSError:
        return False
