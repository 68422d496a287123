"""Parse YAML into dicts, lists and scalars. The only exception raised is BadConfig.

This module uses the parser's events instead of its constructors, so no tag can create an object. An
alias's expansion is counted on every use, so a short file cannot grow into a huge tree. Scalars
follow YAML 1.2, as in Compose, so `no`, `on` and `22:22` are strings.
"""

import re
from collections.abc import Iterable
from typing import NoReturn

import msgspec

from cube.model.errors import BadConfig, ConfigError
from cube.model.parsing.tree_reader import ERRORS_MAX, join, shown
from cube.model.parsing.tree_text import FILE, INT_DIGITS_MAX, decoded

DEPTH_MAX = 48  # maximum nesting depth; the Compose specification needs only ten levels
NODES_MAX = 20_000  # maximum number of scalars, lists, maps and aliases as they are written
EXPANDED_NODES_MAX = 5 * NODES_MAX  # likewise, after aliases are expanded
CHARS_MAX = 4 << 20  # maximum total length of all scalars after aliases are expanded
DOCUMENTS_MAX = 16
PROBLEM_CHARS_MAX = 200

_NULL = frozenset({"", "~", "null", "Null", "NULL"})
_BOOLEANS = {
    word: value
    for value, words in ((True, "true True TRUE"), (False, "false False FALSE"))
    for word in words.split()
}
_INTEGER = re.compile(r"[-+]?(?:0[xX][0-9a-fA-F]+|0[oO]?[0-7]+|0[bB][01]+|[1-9][0-9]*|0)")
_FLOAT = re.compile(r"[-+]?(?:\.[0-9]+|[0-9]+(?:\.[0-9]*)?)(?:[eE][-+]?[0-9]+)?")
_INFINITE = re.compile(r"([-+]?)\.(?:inf|Inf|INF)")
_LEGACY_LINE_BREAKS = "\x85\u2028\u2029"
_PLAIN_TAGS = {f"tag:yaml.org,2002:{word}" for word in ("int", "float", "bool", "null")}
_TEXT_TAGS = {"tag:yaml.org,2002:str", "!"}
_SHAPE_TAGS = {"tag:yaml.org,2002:map", "tag:yaml.org,2002:seq", "!"}
_MERGE_KEY_TAG = "tag:yaml.org,2002:merge"  # yq writes merge keys as `!!merge <<`
_MERGE_TAGS = ("!reset", "!override")


class Tagged(msgspec.Struct, frozen=True):
    """A value tagged `!reset` or `!override`. The tag controls how the value is merged."""

    tag: str
    value: object


class _Frame(msgspec.Struct):
    """A map or list that is being parsed. `nodes` and `chars` track its size so far."""

    is_map: bool
    path: str
    anchor: str | None
    items: list[object]
    tree: dict[str, object]
    merges: list[dict[str, object]]
    key: str | None = None
    is_merge: bool = False
    tag: str = ""
    nodes: int = 1
    chars: int = 0


class _Anchored(msgspec.Struct, frozen=True):
    value: object
    nodes: int
    chars: int


def yaml_documents(data: bytes) -> list[object]:
    """Parse the documents of a YAML file and apply their merge keys (`<<`).

    Each document consists of dicts, lists and scalars, and an empty file has the document None. Any
    value except a root may be wrapped in Tagged. As in Docker Compose, an alias may refer to an
    earlier document. Raise BadConfig, with line and column, if the file is invalid.
    """
    import yaml  # imported lazily because the import takes 40 ms

    loader = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
    text = decoded(data)
    try:
        masked, placeholders = _mask_legacy_breaks(text)
        return _Builder(placeholders).build(yaml.parse(masked, Loader=loader))
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark
        where = "" if mark is None else f" (at line {mark.line + 1}, column {mark.column + 1})"
        problem = " ".join(str(part) for part in (error.context, error.problem) if part)
        _reject(f"is not valid YAML: {problem[:PROBLEM_CHARS_MAX]}{where}")
    except yaml.YAMLError:
        _reject("is not valid YAML: it contains a character that YAML does not allow")
    except RecursionError:
        _reject("is not a compose file: lists or maps are nested too deeply")


def _mask_legacy_breaks(text: str) -> tuple[str, dict[int, str]]:
    """Replace YAML 1.1's extra line break characters with unused characters.

    This is needed because the parser implements YAML 1.1. Return the new text and a translation
    table that restores the original characters.
    """
    found = [char for char in _LEGACY_LINE_BREAKS if char in text]
    unused = (char for char in map(chr, range(0xE000, 0xF8FF)) if char not in text)
    placeholders = dict(zip(found, unused, strict=False))
    restore_table = {ord(placeholder): char for char, placeholder in placeholders.items()}
    return text.translate(
        {ord(char): placeholder for char, placeholder in placeholders.items()}
    ), restore_table


class _Builder:
    def __init__(self, placeholders: dict[int, str]) -> None:
        self._placeholders = placeholders
        self._frames: list[_Frame] = []
        self._anchors: dict[str, _Anchored] = {}
        self._errors: list[ConfigError] = []
        self._documents: list[object] = []
        self._written = 0

    def build(self, events: Iterable[object]) -> list[object]:
        import yaml

        for event in events:
            match event:
                case yaml.DocumentStartEvent() if len(self._documents) == DOCUMENTS_MAX:
                    _reject(f"has more than {DOCUMENTS_MAX} documents {_at(event)}")
                case yaml.MappingStartEvent() | yaml.SequenceStartEvent():
                    self._open(event, isinstance(event, yaml.MappingStartEvent))
                case yaml.MappingEndEvent() | yaml.SequenceEndEvent():
                    self._close(event)
                case yaml.ScalarEvent():
                    self._scalar(event)
                case yaml.AliasEvent():
                    self._alias(event)
                case _:  # the start or end of the stream or of a document
                    pass
        if self._errors:
            raise BadConfig(self._errors[:ERRORS_MAX])
        return self._documents or [None]

    def _open(self, event: object, is_map: bool) -> None:
        tag, anchor = getattr(event, "tag", None), getattr(event, "anchor", None)
        merge_tag = tag if tag in _MERGE_TAGS and self._frames else ""
        if tag is not None and tag not in _SHAPE_TAGS and not merge_tag:
            self._reject_tag(event, tag)
        if len(self._frames) >= DEPTH_MAX:
            _reject(f"is nested more than {DEPTH_MAX} levels deep {_at(event)}")
        frame = self._frames[-1] if self._frames else None
        if frame is not None and frame.is_map and frame.key is None:
            _reject(f"has a list or a map as a key {_at(event)}")
        self._frames.append(_Frame(is_map, self._path(), anchor, [], {}, [], tag=merge_tag))

    def _close(self, event: object) -> None:
        frame = self._frames.pop()
        value: object = _merged(frame) if frame.is_map else frame.items
        if frame.tag:
            value = Tagged(frame.tag, value)
        self._add(event, _Anchored(value, frame.nodes, frame.chars), frame.anchor)

    def _scalar(self, event: object) -> None:
        text: str = getattr(event, "value", "").translate(self._placeholders)
        anchor: str | None = getattr(event, "anchor", None)
        frame = self._frames[-1] if self._frames else None
        if frame is not None and frame.is_map and frame.key is None:
            if anchor is not None:
                self._anchors[anchor] = _Anchored(text, 1, len(text))
            self._key(event, frame, text)
            return
        self._add(event, _Anchored(self._value(event, text), 1, len(text)), anchor)

    def _value(self, event: object, text: str) -> object:
        tag = getattr(event, "tag", None)
        is_plain, _ = getattr(event, "implicit", (False, False))
        if tag in _MERGE_TAGS and self._frames:
            return Tagged(tag, scalar(text) if getattr(event, "style", None) is None else text)
        if tag in _TEXT_TAGS or (tag is None and not is_plain):
            return text
        if tag is not None and tag not in _PLAIN_TAGS:
            self._reject_tag(event, tag)
        return scalar(text)

    def _key(self, event: object, frame: _Frame, text: str) -> None:
        if (tag := getattr(event, "tag", None)) in _MERGE_TAGS:
            _reject(f"has {tag} on a key; put the tag before the value {_at(event)}")
        is_plain, _ = getattr(event, "implicit", (False, False))
        frame.is_merge = text == "<<" and (is_plain or tag == _MERGE_KEY_TAG)
        if is_plain and text in _NULL:
            _reject(f"has an empty key {_at(event)}")
        if text in frame.tree or (frame.is_merge and frame.merges):
            self._add_error(frame.path, text, f"is specified more than once {_at(event)}")
        frame.key = text
        self._grow(event, frame, 1, len(text))

    def _alias(self, event: object) -> None:
        name = getattr(event, "anchor", "")
        anchored = self._anchors.get(name)
        if anchored is None:
            _reject(f"refers to an undefined anchor {shown('*' + str(name))} {_at(event)}")
        frame = self._frames[-1] if self._frames else None
        if frame is not None and frame.is_map and frame.key is None:
            if not isinstance(anchored.value, str):
                _reject(f"uses an alias as a key, but its value is not a string {_at(event)}")
            self._key(event, frame, anchored.value)
            return
        self._add(event, anchored, None)

    def _add(self, event: object, node: _Anchored, anchor: str | None) -> None:
        if anchor is not None:
            self._anchors[anchor] = node
        if not self._frames:
            self._documents.append(node.value)
            return
        frame = self._frames[-1]
        self._grow(event, frame, node.nodes, node.chars)
        if not frame.is_map:
            frame.items.append(node.value)
            return
        assert frame.key is not None
        if frame.is_merge:
            self._merge(event, frame, node.value)
        else:
            frame.tree[frame.key] = node.value
        frame.key = None
        frame.is_merge = False

    def _merge(self, event: object, frame: _Frame, value: object) -> None:
        parts = value if isinstance(value, list) else [value]
        for part in parts:
            if isinstance(part, dict):
                frame.merges.append(part)
            else:
                self._add_error(frame.path, "<<", f"only maps can be merged {_at(event)}")

    def _grow(self, event: object, frame: _Frame, nodes: int, chars: int) -> None:
        frame.nodes += nodes
        frame.chars += chars
        self._written += 1
        if self._written > NODES_MAX or frame.nodes > EXPANDED_NODES_MAX or frame.chars > CHARS_MAX:
            _reject(f"is too large after expanding its aliases {_at(event)}")

    def _path(self) -> str:
        if not self._frames:
            return ""
        frame = self._frames[-1]
        if frame.is_map:
            return join(frame.path, frame.key or "")
        return f"{frame.path}[{len(frame.items)}]"

    def _add_error(self, path: str, key: str, problem: str) -> None:
        if len(self._errors) < ERRORS_MAX:
            self._errors.append(ConfigError(join(path, key), problem))

    def _reject_tag(self, event: object, tag: str) -> None:
        _reject(f"has an unsupported tag {shown(tag)} {_at(event)}")


def scalar(text: str) -> object:
    """Convert a plain YAML scalar to its Python value."""
    if text in _NULL:
        return None
    if text in _BOOLEANS:
        return _BOOLEANS[text]
    # Docker Compose's parser also accepts the underscores of YAML 1.1, as in 1_000.
    number = text if text.startswith(("_", "._")) else text.replace("_", "")
    # keep a very long integer as text, since it cannot be a real quantity
    if _INTEGER.fullmatch(number):
        return _integer(number) if len(number) <= INT_DIGITS_MAX else text
    if _FLOAT.fullmatch(number):
        return float(number)
    if infinite := _INFINITE.fullmatch(text):
        return float(f"{infinite[1]}inf")
    return float("nan") if text in (".nan", ".NaN", ".NAN") else text


def _integer(text: str) -> int:
    sign, digits = (text[0], text[1:]) if text[0] in "+-" else ("", text)
    lead = digits[:2].lower()
    if lead in ("0x", "0o", "0b") or (digits[0] == "0" and len(digits) > 1):
        base = {"0x": 16, "0b": 2}.get(lead, 8)
        bare = digits[2:] if lead in ("0x", "0o", "0b") else digits
        number = int(bare, base)
        return -number if sign == "-" else number
    return int(text)


def _merged(frame: _Frame) -> dict[str, object]:
    """Apply a map's merge keys.

    The map's own keys take precedence, and earlier merges take precedence over later ones.
    """
    if not frame.merges:
        return frame.tree
    tree: dict[str, object] = {}
    for part in reversed(frame.merges):
        tree |= part
    return tree | frame.tree


def _at(event: object) -> str:
    mark = getattr(event, "start_mark", None)
    return "" if mark is None else f"(at line {mark.line + 1}, column {mark.column + 1})"


def _reject(problem: str) -> NoReturn:
    raise BadConfig([ConfigError(FILE, problem)])
