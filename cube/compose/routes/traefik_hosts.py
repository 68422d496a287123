"""Translate the usual patterns of Traefik's `HostRegexp` to host names and wildcards.

Versions 1 and 2 have templates such as `{name:[a-z]+}.example.com`, which match a whole name.
Version 3 has regular expressions, which match any part of it unless they are anchored.
"""

import re

from cube.compose.routes.route import ANYTHING, Match

_LABEL = r"(?:\.|\\w|\[\^\\?\.\]|\[(?=[^]]*(?:a-z|\\w))(?:a-z|A-Z|0-9|\\[wd.-]|[._-])+\])[+*]"
_GROUPED = rf"(?:{_LABEL}|\((?:\?:|\?P?<\w+>)?{_LABEL}\))"
_NAME = r"(?P<name>[A-Za-z0-9-]+(?:\\?\.[A-Za-z0-9-]+)+)"
_ANY_HOST = re.compile(r"\^?\.[+*]\$?|\{\w+:\.[+*]\}")
_TEMPLATE = re.compile(rf"\{{\w+(?::(?P<label>{_GROUPED}))?\}}\.{_NAME}")
_REGEX = re.compile(
    rf"(?:\(\?i\))?(?P<start>\^?)"
    rf"(?:(?P<label>{_GROUPED})(?P<dot>\\?\.)|\((?:\?:)?(?P<optional>{_LABEL})\\\.\)\?)?"
    rf"{_NAME}(?P<end>\$?)"
)


def host_matches(text: str) -> list[Match]:
    """Return the alternatives of a `HostRegexp`. An unusual one may match anything."""
    if _ANY_HOST.fullmatch(text):
        return [Match()]
    if found := _TEMPLATE.fullmatch(text):
        name = found["name"].lower()
        return [Match(f"*.{name}", pattern=rf"^{_widened(found['label'])}\.{re.escape(name)}$")]
    if not (found := _REGEX.fullmatch(text)):
        return [ANYTHING]
    start = found["start"]
    rest = found["name"].lower() + found["end"]
    name = found["name"].lower().replace("\\", "")
    matches = [] if found["label"] else [Match(name, pattern=start + rest)]
    if label := found["label"] or found["optional"]:
        pattern = (start and start + _widened(label)) + (found["dot"] or r"\.") + rest
        matches.append(Match(f"*.{name}", pattern=pattern))
    return matches


def _widened(label: str | None) -> str:
    """Return a pattern that matches everything that `label` or a site's `*` matches."""
    has_dots = label and "." in label and "[^" not in label
    return ".*" if has_dots else "[^.]*"
