"""Track where a job version came from, so that `cube run` can avoid replacing an unrelated job.

The origin is stored as text: `command` (`cube run --image`), `api`, or `files PROJECT`. A project
is identified by the end of its directory's path, because colleagues and pipelines check out the
same project at different paths.
"""

import re
import zlib
from collections.abc import Sequence

COMMAND = "command"
API = "api"
FILES = "files"
COMMIT = re.compile(r"[0-9a-f]{7,64}(-dirty)?")
NOTE_IDS = re.compile(r"[0-9a-f]{8}(,[0-9a-f]{8})*")
NOTES_MAX = 64  # remembered for each version; further ones are shown at every deploy
ORIGIN_CHARS_MAX = 200  # long enough for a few directory names
# Generic directory names, which describe a project's layout or a machine but do not identify the
# project.
_GENERIC = frozenset(
    (
        "app",
        "build",
        "builds",
        "cd",
        "ci",
        "code",
        "compose",
        "config",
        "configs",
        "containers",
        "cube",
        "current",
        "deploy",
        "deployment",
        "deployments",
        "dev",
        "docker",
        "docker-compose",
        "home",
        "infra",
        "infrastructure",
        "jobs",
        "latest",
        "live",
        "mnt",
        "ops",
        "opt",
        "prod",
        "production",
        "projects",
        "releases",
        "repo",
        "root",
        "runner",
        "services",
        "source",
        "src",
        "srv",
        "stack",
        "stacks",
        "stage",
        "staging",
        "swarm",
        "test",
        "tmp",
        "usr",
        "var",
        "work",
        "workspace",
    )
)
# Directory names that are temporary or specific to one build.
_NUMBERED = re.compile(r"tmp.*|[0-9_.-]+|[0-9a-f-]{12,}", re.IGNORECASE)


def project_of(directories: Sequence[str]) -> str:
    """Return the tail of a path, starting at the last directory that identifies a project.

    For example, /builds/1234/shop/deploy gives `shop/deploy`. Return an empty string if no
    directory name is distinctive.
    """
    suffix: list[str] = []
    for name in reversed(directories):
        if _NUMBERED.fullmatch(name):
            continue
        suffix.insert(0, name)
        if name.lower() not in _GENERIC:
            return "/".join(suffix)[-ORIGIN_CHARS_MAX + len(FILES) + 1 :]
    return ""


def files_of(project: str) -> str:
    """Return the origin of a job defined in the project's files. `project` is empty if unknown."""
    return f"{FILES} {project}".rstrip()


def is_origin(text: str) -> bool:
    """Return True if the text is a job origin that clients are allowed to send."""
    kind, _, project = text.partition(" ")
    if len(text) > ORIGIN_CHARS_MAX or not text.isprintable():
        return False
    return kind == FILES or (kind in (COMMAND, API) and not project)


def origins_differ(old: str, new: str) -> bool:
    """Return True if both origins are known and differ."""
    old_kind, _, old_project = old.partition(" ")
    new_kind, _, new_project = new.partition(" ")
    if not old_kind or not new_kind:
        return False
    if old_kind != new_kind:
        return True
    return bool(old_project and new_project) and old_project != new_project


def describe_origin(origin: str) -> str:
    """Describe an origin in words that complete the phrase `came from …`."""
    kind, _, project = origin.partition(" ")
    match kind:
        case "files":
            return f"files in {project}" if project else "a file"
        case "command":
            return "a command line"
        case "api":
            return "an API client"
        case _:
            return "an unknown source"


def note_id(text: str) -> str:
    """Return a short digest by which the next deploy recognises a note or warning."""
    return f"{zlib.crc32(text.encode(errors='replace')):08x}"
