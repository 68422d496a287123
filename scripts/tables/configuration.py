"""Generate the tables in docs/reference/configuration.md.

Descriptions come from cluster.example.toml, which lists every key. Types and limits come from the
configuration parser.
"""

import re
from collections.abc import Iterator
from importlib.resources import files
from typing import NamedTuple

from tables.job_file import contents
from tables.kinds import kind_of

from cube.config.load import build
from cube.model.errors import BadConfig, ConfigError

_HEADING = re.compile(r"\[([a-z.]+)\](?: +# (.*))?")
_KEY = re.compile(r"([a-z_]+) = (.+?) +# (.*)|([a-z_]+) = (.+)")
_CHOICES = re.compile(r"\w+( \| \w+)+\. ")
_CONTINUATION = re.compile(r" +# (.*)")  # continuation line of a multi-line comment


class KeyDescription(NamedTuple):
    """The documentation of one configuration key.

    If `key` is empty, the text is a note about the keys that follow.
    """

    section: str
    key: str
    default: str
    text: str


def entries() -> list[KeyDescription]:
    """Return the key descriptions in cluster.example.toml, in file order."""
    found: list[KeyDescription] = []
    section = ""
    for line in (files("cube") / "cluster.example.toml").read_text().splitlines():
        if heading := _HEADING.fullmatch(line):
            section = heading[1]
            found.append(KeyDescription(section, "", "", heading[2] or ""))
        elif key := _KEY.fullmatch(line):
            found.append(KeyDescription(section, key[1] or key[4], key[2] or key[5], key[3] or ""))
        elif rest := _CONTINUATION.fullmatch(line):
            found[-1] = found[-1]._replace(text=f"{found[-1].text} {rest[1]}")
        elif section and line.startswith("# "):
            found.append(KeyDescription(section, "", "", line.removeprefix("# ")))
    return found


def reference() -> str:
    sections = dict.fromkeys(f"[{entry.section}]" for entry in entries())
    return f"{contents(sections)}\n" + "\n".join(_lines())


def _lines() -> Iterator[str]:
    section, is_table = "", False
    for entry in entries():
        if entry.section != section:
            section = entry.section
            yield from ("", f"## [{section}]", "")
            is_table = False
        if not entry.key:
            if entry.text:
                yield from (("",) if is_table else ())
                yield from (_sentence(entry.text), "")
            is_table = False
            continue
        if not is_table:
            is_table = True
            yield from ("| key | value | default | what it does |", "|---|---|---|---|")
        kind = _type_of(section, entry.key)
        yield f"| `{entry.key}` | {kind} | `{entry.default}` | {_sentence(entry.text)} |"


def _type_of(section: str, key: str) -> str:
    def errors_with(value: object) -> list[ConfigError]:
        tree: object = {key: value}
        for name in reversed(section.split(".")):
            tree = {name: tree}
        try:
            build(tree, {}, {})
        except BadConfig as bad:
            return [
                error
                for error in bad.errors
                if error.path.removesuffix("[0]") == f"{section}.{key}"
            ]
        return []

    kind = kind_of(errors_with)
    assert kind, f"{section}.{key}"
    return kind


def _sentence(text: str) -> str:
    # Drop the list of choices, because the value column already shows it.
    text = _CHOICES.sub("", text.strip())
    text = re.sub(r"^(--[a-z-]+)\.", r"`\1`.", text)
    text = re.sub(r"docs/reference/([a-z-]+\.md)", r"[\1](\1)", text)
    return f"{text[:1].upper()}{text[1:]}" + ("" if not text or text.endswith(".") else ".")
