"""Convert compose files to a job, reading the local files and variables that they use."""

import json
import os
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from cube.cli.exits import USAGE, CommandError
from cube.cli.files.dotenv import source_of
from cube.cli.files.origin import directory_of
from cube.cli.files.read_gate import ReadGate, project_environment, real_path

if TYPE_CHECKING:
    from cube.client.client import Client
    from cube.compose.assemble import ComposeFile
    from cube.compose.project import Composed, FilesWanted
    from cube.compose.surroundings import LocalFiles, ProjectInputs
    from cube.model.job import JobSpec


def read_compose(
    named: Sequence[tuple[str, bytes]],
    profiles: tuple[str, ...] = (),
    project: str = "",
    *,
    client: Client | None = None,
    tool: str = "",
) -> Composed:
    """Convert compose files to a job, merging each file over the previous ones.

    Paths in all files are relative to the first file's directory. With `client`, the job is adapted
    to the application that owns it. Raise CommandError if the files are invalid.
    """
    from cube.cli.files.mounted_files import files_at
    from cube.compose.assemble import ComposeFile
    from cube.compose.project import FILES_MAX, PROJECT_VARIABLE, Composed
    from cube.compose.surroundings import ProjectInputs
    from cube.model.errors import BadConfig

    first = named[0][0]
    directory = directory_of(first)
    _check_directory([file for file, _ in named])
    gate = ReadGate(directory, [file for file, _ in named])
    variables = project_environment() | ({PROJECT_VARIABLE: project} if project else {})
    composed = tuple(
        ComposeFile(
            data,
            file,
            "" if file == "-" else os.path.relpath(directory_of(file) / Path(file).name, directory),
        )
        for file, data in named
    )
    files: dict[str, bytes | None] = {}
    modes: dict[str, int] = {}
    mounted: dict[str, LocalFiles | None] = {}
    try:
        # Parse repeatedly until all required files are loaded. One pass reads .env, and each later
        # pass reads either at least one more file or all of the mounted files.
        for _ in range(FILES_MAX + 3):
            surroundings = ProjectInputs(
                directory=str(directory),
                home=str(Path.home()),
                project=directory.name,
                variables=variables,
                files=files,
                file_modes=modes,
                mounted=mounted,
                profiles=profiles,
                tool=tool,
            )
            parsed = _parse(composed, surroundings, client)
            if isinstance(parsed, Composed):
                return parsed
            for path in parsed.paths:
                files[path], modes[path] = _read(gate, directory, path)
            for path in parsed.mounted:
                gate.check(directory / path)
                mounted[path] = files_at(source_of(directory, directory / path))
    except BadConfig as bad:
        problems = "\n".join(str(error) for error in bad.errors)
        names = ", ".join(str(file) for file, _ in named)
        what = f"invalid compose project ({names})" if len(named) > 1 else f"{first} has errors"
        pages = {X_CUBE_HINT if "x-cube" in error.path else HINT for error in bad.errors}
        raise CommandError(USAGE, what, problems, "\n".join(sorted(pages))) from None
    raise AssertionError(f"{first} includes files endlessly")


def notes_on(composed: Composed, files: Sequence[str], *, is_complete: bool = False) -> list[str]:
    """Return the lines of notes and warnings about a project, abbreviated unless `is_complete`."""
    from cube.compose.notes import Weight, summarize_notes

    warnings = composed.warnings
    remarks = composed.remarks
    if is_complete:
        warnings = summarize_notes(composed.differences, is_complete=True)
        minor = summarize_notes(composed.differences, (Weight.NOTE, Weight.QUIET), is_complete=True)
        remarks = (*minor, *composed.conversions)
    if len(files) == 1 and (override := override_of(files[0])):
        remarks += (f"{override} is ignored; to merge it, specify both files with -f",)
    return [*(f"note: {line}" for line in remarks), *(f"warning: {line}" for line in warnings)]


def _parse(
    files: tuple[ComposeFile, ...], inputs: ProjectInputs, client: Client | None
) -> Composed | FilesWanted:
    """Parse the files, and parse them again if the cluster's volumes or applications matter."""
    from cube.cli.files.volumes import with_volumes
    from cube.compose.project import Composed, parse_project
    from cube.model.errors import BadConfig

    try:
        parsed = parse_project(files, inputs)
    except BadConfig:
        if client is None or not inputs.mounted:
            raise
        inputs = with_volumes(client, inputs)
        parsed = parse_project(files, inputs)
    else:
        if (
            client
            and isinstance(parsed, Composed)
            and (parsed.to_send or parsed.depends_on_volumes)
        ):
            inputs = with_volumes(client, inputs)
            if inputs.imported or parsed.depends_on_volumes:
                parsed = parse_project(files, inputs)
    if isinstance(parsed, Composed) and client and _nests_in_app(client, parsed.spec):
        return parse_project(files, replace(inputs, may_nest_volumes=False))
    return parsed


def _nests_in_app(client: Client, spec: JobSpec) -> bool:
    """Return True if the job has a volume inside another, and an application has or gets the job."""
    from cube.client.errors import ApiProblem, NoAgent
    from cube.data.deploys.mount_changes import nests_volumes
    from cube.model.security.apps import NameKind

    if not any(map(nests_volumes, spec.groups.values())):
        return False
    try:
        caller = client.status().caller
        if caller is not None and caller.app:
            return True
        return any(NameKind.JOB.of(spec.name) in app.owned for app in client.apps())
    # Submitting the job will report the problem.
    except ApiProblem, NoAgent:
        return False


def _check_directory(files: Sequence[str]) -> None:
    """Raise CommandError if a symlink would let a compose file read outside its directory tree.

    Paths in all compose files are relative to the first file's directory. For each later file, that
    directory must still be inside the two files' common parent after symlinks are resolved. Each
    file is checked separately, so that a file in a distant directory does not expand the tree that
    the other files may read.
    """
    base = directory_of(files[0])
    for file in files[1:]:
        if real_path(directory_of(file)) == real_path(base):
            continue
        common = Path(os.path.commonpath([_written_directory(files[0]), _written_directory(file)]))
        # Do not let a symlink to an ancestor directory expand the tree that may be read.
        trees = [
            directory for directory in (common, *common.parents) if _is_within(directory, common)
        ]
        for tree in trees:
            if not _is_within(base, tree):
                ReadGate(tree).check(base)


def _written_directory(file: str) -> Path:
    """Return a file's directory, resolving only the symlinks that lead to the current directory."""
    path = Path(os.path.normpath(file))
    logical_cwd = directory_of("-")
    if path.is_relative_to(logical_cwd):
        path = path.relative_to(logical_cwd)
    return Path(os.path.abspath(path)).parent


def _is_within(path: Path, directory: Path) -> bool:
    return real_path(path).is_relative_to(real_path(directory))


def with_free_sites(client: Client, composed: Composed) -> tuple[Composed, list[str]]:
    """Return the job without the converted routes that the cluster would reject, and warnings."""
    if not composed.routed:
        return composed, []
    from cube.compose.project import yield_taken_sites
    from cube.jobfile.render import render

    prepared = client.prepare_job(json.dumps(render(composed.spec)).encode(), format_="compose")
    composed, warnings = yield_taken_sites(composed, prepared.refused_sites)
    return composed, [f"warning: {warning}" for warning in warnings]


HINT = "docs/reference/compose.md in Cube's repository explains how Cube handles each key"
X_CUBE_HINT = "docs/reference/x-cube.md in Cube's repository lists the keys of x-cube"


def _read(gate: ReadGate, directory: Path, path: str) -> tuple[bytes | None, int]:
    """Return a file's contents and permission bits. The contents are None if it does not exist.

    One byte beyond the size limit is read, so that the parser can detect an oversized file.
    """
    from cube.model.parsing.tree_text import TEXT_BYTES_MAX

    try:
        file = directory / Path(path).expanduser()
        gate.check_file(file)
        with source_of(directory, file).open("rb") as opened:
            return opened.read(TEXT_BYTES_MAX + 1), os.fstat(opened.fileno()).st_mode & 0o777
    except FileNotFoundError:
        return None, 0
    except OSError as error:
        raise CommandError(USAGE, f"cannot read {path}: {error.strerror}") from None
    # the path contains a NUL byte, or starts with ~USER for an unknown user
    except (ValueError, RuntimeError) as error:
        raise CommandError(USAGE, f"cannot read {path!r}: {error}") from None


def override_of(file: str) -> str:
    """Return the override file that lies next to a compose file, or "" if there is none."""
    stem, _, suffix = file.rpartition(".")
    names = (f"{stem}.override.{candidate}" for candidate in (suffix, "yaml", "yml"))
    return next((name for name in names if stem and os.path.isfile(name)), "")
