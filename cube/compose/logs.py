"""Read the size limits of a service's log, as Docker's `json-file` and `local` drivers do."""

import re

from cube.compose.notes import Weight
from cube.compose.section import ComposeSection, GroupDraft
from cube.model.parsing.tree_reader import join, shown

_LOCAL_FILES = 5  # the default of the `local` driver; that of `json-file` is 1
_SIZE = re.compile(r"([0-9]{1,16}(?:\.[0-9]{1,9})?) ?([kmgtp]?)i?b?", re.IGNORECASE)
# Options that change how lines are stored, but not which of them are kept.
_FORMAT_OPTIONS = frozenset(
    {"compress", "env", "env-regex", "labels", "labels-regex", "max-buffer-size", "mode", "tag"}
)


def read_logging(service: ComposeSection, group: GroupDraft) -> None:
    section = service.section("logging", "logging")
    driver = section.text("driver") or "json-file"
    if driver not in ("json-file", "local"):
        return  # the table of keys has refused it
    reading = section.reading
    options = {key: value for key, value in (section.pairs("options") or {}).items() if value}
    for key, value in options.items():
        at = join(section.at("options"), key)
        if key == "max-file" and re.fullmatch("[0-9]{1,9}", value) and int(value):
            group.put("docker.log_files", int(value), at)
        elif key == "max-size" and (size_bytes := _size_bytes(value)):
            group.put("docker.log_file_size", size_bytes, at)
            if "max-file" not in options:
                group.put("docker.log_files", _LOCAL_FILES if driver == "local" else 1, at)
        elif key in ("max-file", "max-size"):
            hint = 'for example, set max-size: 50m and max-file: "3"'
            reading.errors.add(at, f"{shown(value)} is not a positive amount", hint)
        elif key in _FORMAT_OPTIONS:
            reading.note(at, "is ignored, because Cube chooses the log's format", Weight.QUIET)
        else:
            reading.errors.add(at, "is not supported", "accepted: max-size, max-file")


def _size_bytes(text: str) -> int:
    """Parse a size with decimal units, which other keys do not have. Return 0 if it is invalid."""
    if (found := _SIZE.fullmatch(text)) is None:
        return 0
    exponent = " kmgtp".index(found[2].lower() or " ")
    return round(float(found[1]) * 1000.0**exponent)
