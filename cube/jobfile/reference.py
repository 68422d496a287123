"""Format the types and defaults of keys for docs/reference/job-file.md and `cube job init --all`."""

from cube.jobfile.keys import SECTIONS
from cube.jobfile.section import REQUIRED
from cube.jobfile.toml import toml_value


def type_of(path: str, name: str) -> str:
    """Return the values that a key accepts, as Markdown. `path` is a key of SECTIONS."""
    return SECTIONS[path].keys[name].type.describe()


def default_of(path: str, name: str) -> str:
    """Return a key's default value as TOML text.

    Return REQUIRED for a required key, and "" if the default is missing or empty.
    """
    section = SECTIONS[path]
    key = section.keys[name]
    if key.type.is_required or key.default_note == REQUIRED:
        return REQUIRED
    value = key.render(section.defaults)
    return "" if value in (None, [], {}, "") else toml_value(name, value)
