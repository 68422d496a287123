"""Helpers for reading a compose file's tree.

They check each section against the table of keys, accept values in all the forms that Compose
allows, and record where each key of the job came from.
"""

import re
import shlex
from collections.abc import Iterator, Mapping

from cube.compose.interpolate import VariableUses
from cube.compose.keys import SECTIONS, Key, Support
from cube.compose.notes import Note, Weight
from cube.compose.placed import PlacedErrors, place
from cube.compose.preparation import Build, BundleToSend, ValueToStore
from cube.compose.surroundings import ProjectInputs
from cube.model import units
from cube.model.job import ENV_MAX
from cube.model.parsing import tree_reader
from cube.model.parsing.tree_reader import INTEGER_MAX, join, kind, shown, spelling_hint
from cube.model.parsing.tree_text import limited_int
from cube.model.spelling import INVALID_NAME_CHARS
from cube.model.storage.stored_values import StoredRef

ITEMS_MAX = 512  # maximum number of items in a list, other than variables
TEXT_CHARS_MAX = 64 * 1024
NOTES_MAX = 200  # maximum number of notes of each weight

_WHOLE = re.compile(r"[-+]?[0-9]+(?:_[0-9]+)*")
_DURATION_PART = re.compile(rf"{units.NUMBER}(ns|us|µs|ms|s|m|h|d|w)")
_DURATION = re.compile(f"(?:{_DURATION_PART.pattern})+")
_DURATION_US = {
    "ns": 0.001,
    "us": 1,
    "µs": 1,
    "ms": 1_000,
    "s": 1_000_000,
    "m": 60_000_000,
    "h": 3_600_000_000,
    "d": 86_400_000_000,
    "w": 604_800_000_000,
}
_SIZE = re.compile(rf"{units.NUMBER} ?([kmgtp]?)(?:i?b)?", re.IGNORECASE | re.ASCII)
_SIZE_SHIFT = {"": 0, "k": 10, "m": 20, "g": 30, "t": 40, "p": 50}
# The part of a command line before its first unquoted shell operator. Compose ignores the rest,
# including the file descriptor in a redirection such as 2>&1.
_BEFORE_OPERATOR = re.compile(
    r"""((?:[^'"\\;&|<>]|\\.|'[^']*'|"(?:[^"\\]|\\.)*+")*+)([;&|<>])""", re.DOTALL
)
_TRUE = frozenset({"true", "yes", "y", "on", "1"})
_FALSE = frozenset({"false", "no", "n", "off", "0"})
_INVALID_STORAGE_NAME_CHARS = re.compile(r"[^A-Za-z0-9_.-]+")


class Reading:
    """The results collected so far while reading a compose file."""

    def __init__(self, inputs: ProjectInputs) -> None:
        self.inputs = inputs
        self.errors = PlacedErrors()
        self.notes: list[Note] = []
        self.uses = VariableUses()
        self.conversions: list[str] = []  # see Composed.conversions
        self.open_routes: set[str] = set()
        self.services: dict[str, tuple[str, object]] = {}  # the path and tree of every service
        self.groups: dict[str, str] = {}  # maps each active service to its group
        # files that the caller must read before conversion can continue
        self.wanted: dict[str, None] = {}
        self.paths_to_inspect: dict[
            str, None
        ] = {}  # mounted paths that the caller must inspect before conversion can continue
        # maps each volume name to the local path that the volume replaces
        self.volumes: dict[str, str] = {}
        # maps the name of each named or anonymous volume to the key or mount that it stands for
        self.volume_owners: dict[str, str] = {}
        self.writable_paths: set[str] = set()  # local paths that any service mounts read-write
        self.local_paths: set[str] = set()  # local paths that any service mounts
        self.copied_for_each: set[str] = set()  # writable paths that services do not share
        self.init_scripts: set[str] = set()  # paths that are read-only even without :ro
        # maps the key of each volume with `driver_opts` to the mount that they describe
        self.driver_mounts: dict[str, dict[str, object]] = {}
        self.filled: dict[str, dict[str, str]] = {}  # see Interpolation.filled
        self.dotenvs: set[bytes] = set()  # the contents of each file of variables or labels
        self.external_volumes: set[str] = set()
        self.external_values: set[StoredRef] = set()
        # maps each path in the job to its path in the compose file
        self.origins: dict[str, str] = {}
        self.job: dict[str, object] = {}
        self.modes: dict[
            str, tuple[str, str]
        ] = {}  # maps each group to its deploy.mode (unless "replicated") and that key's path
        # maps each one-shot group to the path of the key that waits for its completion
        self.one_shots: dict[str, str] = {}
        # groups converted from services without a restart policy
        self.without_restart: set[str] = set()
        # maps the kind and key of each secret or config with a `file` to that file's permission bits
        self.stored_modes: dict[tuple[str, str], int] = {}
        # the kind and key of each secret or config with `content` or `environment`
        self.inline_values: set[tuple[str, str]] = set()
        self.to_store: dict[StoredRef, ValueToStore] = {}
        self.to_send: dict[str, BundleToSend] = {}  # by path
        self.builds: list[Build] = []
        self.dependencies: dict[str, set[str]] = {}  # by service name

    @property
    def project(self) -> str:
        """Return the job's name."""
        return str(self.job["name"])

    def note(
        self,
        path: str,
        sentence: str,
        weight: Weight = Weight.WARNING,
        topic: str = "",
        subject: str = "",
    ) -> None:
        note = Note(self.errors.at(path), sentence, weight, topic, subject)
        peers = [other for other in self.notes if other.weight is weight]
        if len(peers) < NOTES_MAX and note not in peers:
            self.notes.append(note)

    def note_unset(self, path: str, name: str) -> None:
        """Warn that `path` refers to a variable that is not set."""
        advice = "in .env, or use $$ for a literal $"
        self.note(
            path,
            f"{name} is not set, and defaults to an empty string; set it {advice}",
            topic=f"the variables {{}} are not set, and default to empty strings; set them {advice}",
            subject=name,
        )

    def put(self, path: tuple[str, ...], value: object, origin: str) -> None:
        """Set a value in the job, and record that it came from `origin` in the compose file."""
        tree = self.job
        dotted = ""
        for key in path[:-1]:
            inner = tree.setdefault(key, {})
            assert isinstance(inner, dict), path
            tree = inner
            dotted = join(dotted, key)
        tree[path[-1]] = value
        self.origins[join(dotted, path[-1])] = origin

    def origin(self, path: str) -> str:
        """Return the location in the compose file that a path in the job came from."""
        return place(path, self.origins)

    def get(self, path: tuple[str, ...]) -> object:
        """Return the job's value at this path, or None if there is none."""
        tree: object = self.job
        for key in path:
            tree = tree.get(key) if isinstance(tree, dict) else None
        return tree

    def mounts(self) -> Iterator[tuple[dict[str, object], list[dict[str, object]]]]:
        """Yield each group with its mounts, skipping malformed entries."""
        groups = self.job.get("groups")
        for group in groups.values() if isinstance(groups, dict) else ():
            if isinstance(group, dict):
                found = group.get("mounts")
                mounts = found if isinstance(found, list) else []
                yield group, [mount for mount in mounts if isinstance(mount, dict)]

    def file(self, path: str, named_at: str, *, required: bool = True) -> bytes | None:
        """Return the contents of a referenced file, or None if it is missing or not read yet."""
        if not self.inputs.directory:
            if (sent := self.inputs.files.get(path.removeprefix("./"))) is not None:
                return sent  # a request may include `.env`
            self.errors.add(
                named_at,
                "local files cannot be read through the API",
                "deploy with `cube run FILE`",
            )
            return None
        if path not in self.inputs.files:
            self.wanted[path] = None
            return None
        data = self.inputs.files[path]
        if data is None and required:
            self.errors.add(named_at, f"there is no file {shown(path)} in {self.inputs.directory}")
        return data


class GroupDraft:
    """A group under construction, converted from one compose service."""

    def __init__(self, reading: Reading, name: str) -> None:
        self.reading = reading
        self.name = name

    def put(self, path: str, value: object, origin: str) -> None:
        """Set a value at a dotted path within the group."""
        self.reading.put(("groups", self.name, *path.split(".")), value, origin)

    def get(self, path: str) -> object:
        return self.reading.get(("groups", self.name, *path.split(".")))


class ComposeSection:
    """One section of a compose file, with typed accessors for its values.

    The constructor reports the section's unknown, unsupported and ignored keys.
    """

    def __init__(self, reading: Reading, path: str, name: str, tree: object) -> None:
        self.reading = reading
        self.path = path
        self._tree: dict[str, object] = {}
        if isinstance(tree, dict):
            self._tree = tree
        elif tree is not None:
            reading.errors.add(path, f"must be a map, not {kind(tree)}")
        self._check(SECTIONS[name])

    def _check(self, keys: Mapping[str, Key]) -> None:
        for name, value in self._tree.items():
            key = keys.get(name)
            if key is None:
                if not name.startswith("x-"):
                    hint = spelling_hint(name, list(keys)) or "prefix custom keys with x-"
                    self.reading.errors.add(self.at(name), "unknown key", hint)
                continue
            if key.support is Support.HONOURED or _is_neutral(value, key.neutral):
                continue
            if key.support is Support.NOTED:
                self.reading.note(self.at(name), key.words, key.weight)
            else:
                self.reading.errors.add(self.at(name), key.words, key.hint)

    def at(self, key: str) -> str:
        return join(self.path, key)

    def error(self, key: str, problem: str, hint: str = "") -> None:
        self.reading.errors.add(self.at(key), problem, hint)

    def has(self, key: str) -> bool:
        """Return True if the key is present and not null."""
        return self._tree.get(key) is not None

    def raw(self, key: str) -> object:
        return self._tree.get(key)

    # -- single values -----------------------------------------------------------------------------

    def text(self, key: str) -> str | None:
        value = self._tree.get(key)
        if value is None:
            return None
        text = as_text(value)
        if text is None:
            self.error(key, f"must be text, not {kind(value)}")
        return text

    def flag(self, key: str) -> bool | None:
        value = self._tree.get(key)
        if value is None or isinstance(value, bool):
            return value
        word = str(value).lower() if isinstance(value, str | int) else ""
        if word in _TRUE or word in _FALSE:
            return word in _TRUE
        self.error(key, f"must be true or false, not {shown(value)}")
        return None

    def whole(self, key: str) -> int | None:
        value = self._tree.get(key)
        if value is None:
            return None
        if isinstance(value, str) and _WHOLE.fullmatch(value):
            value = limited_int(value.replace("_", ""))
        if isinstance(value, float) and value.is_integer():
            value = int(value)
        if isinstance(value, bool) or not isinstance(value, int):
            self.error(key, f"must be a whole number, not {shown(value)}")
            return None
        if abs(value) > INTEGER_MAX:
            self.error(key, f"{shown(value)} is out of range")
            return None
        return value

    def cores(self, key: str) -> int | None:
        """Read a number of cores and return millicores, or None if it is missing or invalid."""
        value = self._tree.get(key)
        if value is None:
            return None
        try:
            return units.parse_cpu_milli(value)
        except ValueError, OverflowError:
            self.error(
                key, f"{shown(value)} is not a valid number of cores", 'use a number such as "0.5"'
            )
            return None

    def duration_ms(self, key: str) -> int | None:
        value = self._tree.get(key)
        if value is None:
            return None
        ms = _duration_ms(value) if isinstance(value, str) else None
        if ms is None and value != 0:
            is_long = isinstance(value, str) and _DURATION.fullmatch(value)
            problem = "exceeds the maximum of ten years" if is_long else "is not a duration"
            self.error(
                key, f"{shown(value)} {problem}", "use a duration such as 1m30s, 10s or 500ms"
            )
        return ms or 0

    def size_bytes(self, key: str) -> int | None:
        value = self._tree.get(key)
        if value is None:
            return None
        size = _size_bytes(value)
        if size is None:
            is_size = isinstance(value, str) and _SIZE.fullmatch(value)
            is_large = is_size or (isinstance(value, int | float) and value > units.SIZE_BYTES_MAX)
            problem = "exceeds the maximum of 1 PiB" if is_large else "is not a size"
            self.error(
                key,
                f"{shown(value)} {problem}",
                "use a number of bytes, or a size such as 64m or 1gb",
            )
        return size

    def name(self) -> tuple[str | None, bool]:
        """Return the explicit name of a volume, network, secret or config, and its external flag."""
        external = self.raw("external")
        name = self.text("name")
        if not isinstance(external, dict):
            return name, self.flag("external") is True
        return (external["name"] if isinstance(external.get("name"), str) else name), True

    # -- collections -------------------------------------------------------------------------------

    def items(self, key: str) -> list[tuple[str, object]]:
        """Return (path, item) for each item of the list under `key`."""
        value = self._tree.get(key)
        if value is None:
            return []
        if not isinstance(value, list):
            self.error(key, f"must be a list, not {kind(value)}")
            return []
        if len(value) > _items_max(key):
            self.error(key, f"has {len(value)} items; the limit is {_items_max(key)}")
            return []
        return [(f"{self.at(key)}[{index}]", item) for index, item in enumerate(value)]

    def words(self, key: str) -> list[str] | None:
        """Return a list of strings. A single string counts as a one-item list."""
        value = self._tree.get(key)
        if isinstance(value, str):
            return [value]
        if value is None:
            return None
        if not isinstance(value, list):
            self.error(key, f"must be a list, not {kind(value)}")
            return None
        strings = []
        for path, item in self.items(key):
            text = as_text(item)
            if text is None:
                self.reading.errors.add(path, f"must be text, not {kind(item)}")
            else:
                strings.append(text)
        return strings

    def argv(self, key: str) -> list[str] | None:
        """Return a command's arguments, given as a list or as a string with shell-style quoting."""
        value = self._tree.get(key)
        if not isinstance(value, str):
            return self.words(key)
        if len(value) > TEXT_CHARS_MAX:
            self.error(key, f"is {len(value)} characters long; the limit is {TEXT_CHARS_MAX}")
            return None
        if cut := _BEFORE_OPERATOR.match(value):
            self.reading.note(
                self.at(key),
                f"is truncated at {shown(cut[2])}, as in Docker Compose, because it is not run by "
                "a shell; to run the whole command, use sh -c '…'",
            )
        try:
            words = shlex.split(cut[1] if cut else value)
        except ValueError as error:
            self.error(key, f"cannot be split into words: {error}", "use a list of arguments")
            return None
        has_descriptor = cut and cut[2] == ">" and cut[1][-1:].isdigit() and words[-1].isdigit()
        return words[:-1] if has_descriptor else words

    def pairs(self, key: str) -> dict[str, str | None] | None:
        """Read a map or a list of NAME=VALUE strings. A name without a value maps to None."""
        value = self._tree.get(key)
        if value is None:
            return None
        result: dict[str, str | None] = {}
        if isinstance(value, dict):
            if len(value) > _items_max(key):
                self.error(key, f"has {len(value)} entries; the limit is {_items_max(key)}")
                return result
            for name, inner in value.items():
                result[name] = as_text(inner)
                if inner is not None and result[name] is None:
                    path = join(self.at(key), name)
                    self.reading.errors.add(path, f"must be text or a number, not {kind(inner)}")
            return result
        for path, item in self.items(key):
            if not isinstance(item, str):
                self.reading.errors.add(path, f"must be NAME=VALUE, not {kind(item)}")
                continue
            name, inner = pair(item, "=")
            result[name] = inner
        return result

    def extra_hosts(self) -> list[str]:
        """Return the `extra_hosts` entries as NAME:ADDRESS. A name may have several addresses."""
        value = self.raw("extra_hosts")
        if isinstance(value, dict):
            pairs = [
                (name, as_text(address))
                for _, name, addresses in self.named("extra_hosts")
                for address in (addresses if isinstance(addresses, list) else [addresses])
            ]
        else:
            pairs = [pair(entry, "=:") for entry in self.words("extra_hosts") or ()]
        return [
            f"{name}:{address.strip('[]')}"
            for name, addresses in pairs
            for address in (addresses or "").split(",")
        ]

    def section(self, key: str, name: str) -> ComposeSection:
        """Return the section under this key, or an empty section if it is missing."""
        return ComposeSection(self.reading, self.at(key), name, self._tree.get(key))

    def named(self, key: str) -> Iterator[tuple[str, str, object]]:
        """Yield (path, name, value) for each entry of a map with user-defined keys."""
        value = self._tree.get(key)
        if value is not None and not isinstance(value, dict):
            self.error(key, f"must be a map, not {kind(value)}")
        elif value is not None and len(value) > ITEMS_MAX:
            self.error(key, f"has {len(value)} entries; the limit is {ITEMS_MAX}")
        elif value is not None:
            for name, inner in value.items():
                yield join(self.at(key), name), name, inner


def _items_max(key: str) -> int:
    return ENV_MAX if key == "environment" else ITEMS_MAX


def is_process(service: ComposeSection) -> bool:
    """Return True if the service runs with the process driver rather than in a container."""
    x_cube = service.raw("x-cube")
    return isinstance(x_cube, dict) and x_cube.get("driver") == "process"


def pair(text: str, separators: str) -> tuple[str, str | None]:
    """Split NAME=VALUE at the first separator. The value is None if there is no separator."""
    cut = min((at for separator in separators if (at := text.find(separator)) >= 0), default=-1)
    return (text, None) if cut < 0 else (text[:cut], text[cut + 1 :])


def job_name(text: str) -> str:
    """Lowercase the text, and replace characters that are invalid in job or group names with "-"."""
    return INVALID_NAME_CHARS.sub("-", text.lower()).strip("-")


def storage_name(text: str) -> str:
    """Replace characters that are invalid in volume, secret and config names with "-"."""
    return _INVALID_STORAGE_NAME_CHARS.sub("-", text)


def as_text(value: object) -> str | None:
    """Convert a scalar to text as Compose does. For example, the number 1.10 becomes "1.1"."""
    if isinstance(value, float) and value.is_integer() and abs(value) < 1e21:
        return str(int(value))
    return tree_reader.as_text(value)


def _duration_ms(text: str) -> int | None:
    total_us = 0.0
    position = 0
    if not 0 < len(text) <= units.TEXT_CHARS_MAX:
        return None
    for part in _DURATION_PART.finditer(text):
        if part.start() != position:
            return None
        total_us += float(part[1]) * _DURATION_US[part[2]]
        position = part.end()
    if position != len(text):
        return 0 if text == "0" else None
    ms = round(total_us / 1000)
    return ms if ms <= units.DURATION_MS_MAX else None


def _size_bytes(value: object) -> int | None:
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    if isinstance(value, int) and not isinstance(value, bool):
        return value if 0 <= value <= units.SIZE_BYTES_MAX else None
    if not isinstance(value, str) or len(value) > units.TEXT_CHARS_MAX:
        return None
    match = _SIZE.fullmatch(value)
    if match is None:
        return None
    size = round(float(match[1]) * (1 << _SIZE_SHIFT[match[2].lower()]))
    return size if size <= units.SIZE_BYTES_MAX else None


def _is_neutral(value: object, neutral: tuple[object, ...]) -> bool:
    if value is None or value is False or value in ("", "false") or value in ([], {}):
        return True
    return any(type(value) is type(default) and value == default for default in neutral)
