"""A YAML tree in which every value records its source file and path.

Several files are merged into one tree, and each error is reported where the value was originally
written.
"""

from collections.abc import Mapping

import msgspec

from cube.compose.yamltext import Tagged
from cube.model.parsing.tree_reader import Errors, join, shown

PATH_CHARS_SHOWN = 200  # maximum length of a file name in an error message


class YamlNode(msgspec.Struct):
    """A map of nodes, a list of nodes, or a scalar, with its source location in `at`.

    `tag` may be "!reset" or "!override" until the node has been merged over its base.
    """

    value: object
    at: str
    tag: str = ""

    def inner(self, key: str) -> YamlNode | None:
        """Return the child under `key`, or None if it is missing or this node is not a map."""
        child = self.value.get(key) if isinstance(self.value, dict) else None
        return child if isinstance(child, YamlNode) else None


def beneath(at: str, key: str) -> str:
    """Return the location of `key` within the map at location `at`."""
    return f"{at} {key}" if at.endswith(":") else join(at, key)


def named(path: str) -> str:
    """Format a file name for an error message, on one line and with limited length."""
    return shown(path, PATH_CHARS_SHOWN)[1:-1]


def placed(tree: object, at: str) -> YamlNode:
    """Convert a parsed file to a YamlNode tree.

    `at` is the location prefix "FILE:". It is "" for the main file, whose name is omitted from
    error messages.
    """
    tag = ""
    if isinstance(tree, Tagged):
        tag = tree.tag
        tree = tree.value
    if isinstance(tree, dict):
        inner: dict[str, YamlNode] = {
            key: placed(value, beneath(at, key)) for key, value in tree.items()
        }
        return YamlNode(inner, at, tag)
    if isinstance(tree, list):
        return YamlNode(
            [placed(item, f"{at}[{index}]") for index, item in enumerate(tree)], at, tag
        )
    return YamlNode(tree, at, tag)


def plain(node: YamlNode) -> object:
    """Return the tree as plain values, without locations or tags."""
    value = node.value
    if isinstance(value, dict):
        return {key: plain(inner) for key, inner in value.items()}
    return [plain(item) for item in value] if isinstance(value, list) else value


def settled(node: YamlNode) -> YamlNode:
    """Finish a merge by dropping YAML nodes tagged !reset and removing the remaining tags."""
    value = node.value
    if isinstance(value, dict):
        tree: dict[str, YamlNode] = value
        children = {key: settled(child) for key, child in tree.items() if child.tag != "!reset"}
        return YamlNode(children, node.at)
    if isinstance(value, list):
        return YamlNode([settled(item) for item in value if item.tag != "!reset"], node.at)
    return YamlNode(value, node.at) if node.tag else node


def size(node: YamlNode) -> int:
    """Count the scalars, lists and maps in the tree.

    The recursion is bounded, because the `yamltext` module limits the depth of the tree.
    """
    value = node.value
    if isinstance(value, dict):
        return 1 + len(value) + sum(map(size, value.values()))
    return 1 + sum(map(size, value)) if isinstance(value, list) else 1


def places(root: YamlNode) -> dict[str, str]:
    """Map paths in the merged tree to their source locations.

    A path is omitted if it is the same as its source location.
    """
    locations: dict[str, str] = {}

    def walk(node: YamlNode, path: str, expected: str) -> None:
        if node.at != expected:
            locations[path] = node.at
        if isinstance(node.value, dict):
            for key, inner in node.value.items():
                walk(inner, join(path, key), beneath(node.at, key))
        elif isinstance(node.value, list):
            for index, inner in enumerate(node.value):
                walk(inner, f"{path}[{index}]", f"{node.at}[{index}]")

    walk(root, "", "")
    return locations


def place(path: str, known: Mapping[str, str]) -> str:
    """Return the source location of a path in the merged tree."""
    for end in range(len(path), 0, -1) if known else ():
        if path[:end] in known and (end == len(path) or path[end] in ".["):
            return known[path[:end]] + path[end:]
    return path


class PlacedErrors(Errors):
    """An error list that translates paths in the merged tree to their source locations.

    If several services inherit an error from the same location, it is reported only once.
    """

    def __init__(self) -> None:
        super().__init__()
        self.places: dict[str, str] = {}
        self._reported: set[tuple[str, str]] = set()

    def add(self, path: str, problem: str, hint: str = "", *, is_unknown_key: bool = False) -> None:
        error_key = (self.at(path), problem)
        if error_key in self._reported:
            return
        if not self.full:  # errors beyond the limit are counted but not stored
            self._reported.add(error_key)
        super().add(error_key[0], problem, hint, is_unknown_key=is_unknown_key)

    def at(self, path: str) -> str:
        """Return the source location of a path in the merged tree."""
        return place(path, self.places)
