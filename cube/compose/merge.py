"""Merge a service or file over a base, as specified in 13-merge.md.

Maps are merged key by key, lists are concatenated, and all other values are replaced. The tables
below list the exceptions. They are keyed by path within a service, so that user-chosen names of
services, volumes or labels never affect the merge. List items with the same identity, such as a
mount's target or a port, are deduplicated, and the later item replaces the earlier one entirely.
"""

from collections.abc import Callable, Hashable

from cube.compose.placed import YamlNode, placed
from cube.compose.section import pair

Tree = dict[str, YamlNode]
Path = tuple[str, ...]

_REPLACED: frozenset[Path] = frozenset({("command",), ("entrypoint",), ("healthcheck", "test")})
# These values may be NAME=VALUE lists or maps, and are always merged as maps.
_PAIRS: dict[Path, str] = {
    ("environment",): "=",
    ("labels",): "=",
    ("annotations",): "=",
    ("sysctls",): "=",
    ("build", "args"): "=",
    ("build", "labels"): "=",
    ("build", "additional_contexts"): "=",
    ("deploy", "labels"): "=",
    ("storage_opt",): "=",
}
_HOSTS: frozenset[Path] = frozenset({("extra_hosts",), ("build", "extra_hosts")})
_BY_NAME: frozenset[Path] = frozenset({("networks",), ("models",)})
# For these keys, a single string stands for a one-item list.
_STRING_OR_LIST: frozenset[Path] = frozenset(
    {("dns",), ("dns_opt",), ("dns_search",), ("env_file",), ("label_file",), ("tmpfs",)}
)
_TOP_LABELS = ("networks", "volumes", "secrets", "configs")


def merged_service(base: YamlNode, over: YamlNode) -> YamlNode:
    """Merge the service `over` on top of the service that it extends, and return the result.

    The YAML tags of `over` are kept, because the result may be merged again.
    """
    return _merged(base, over, (), over.at)


def merged_file(base: YamlNode, over: YamlNode) -> YamlNode:
    """Merge two files whose roots are maps.

    For a key that appears in both files, errors are reported at its location in the first file.
    """
    assert isinstance(base.value, dict)
    assert isinstance(over.value, dict)
    merged: Tree = dict(base.value)
    for key, new in over.value.items():
        old = merged.get(key)
        if old is None or new.tag:
            merged[key] = new
        elif key in ("services", *_TOP_LABELS) and _are_maps(old, new):
            merged[key] = _merged_named(old, new, is_services=key == "services")
        else:
            merged[key] = _value(old, new, ("x",))
    return YamlNode(merged, base.at)


def merged_include(included: YamlNode, own: YamlNode, *, is_services: bool) -> YamlNode:
    """Merge a file's own services, volumes or other resources over those that it includes.

    As in Docker Compose, a tag on a whole resource discards only the definitions of earlier files.
    """
    assert isinstance(included.value, dict)
    assert isinstance(own.value, dict)
    tagged = [name for name in included.value if name in own.value and own.value[name].tag]
    untagged: Tree = dict(own.value)
    for name in tagged:
        resource = untagged.pop(name)
        if resource.tag == "!override":
            untagged[name] = YamlNode(resource.value, resource.at)
    merged = _merged_named(included, YamlNode(untagged, own.at), is_services=is_services).value
    assert isinstance(merged, dict)
    for name in tagged:
        merged[name] = YamlNode(merged[name].value, merged[name].at, "!override")
    return YamlNode(merged, own.at, own.tag)


def _merged_named(base: YamlNode, over: YamlNode, *, is_services: bool) -> YamlNode:
    """Merge two maps of named resources, such as services or volumes."""
    assert isinstance(base.value, dict)
    assert isinstance(over.value, dict)
    merged: Tree = dict(base.value)
    for name, new in over.value.items():
        old = merged.get(name)
        if old is None or new.tag or not _are_maps(old, new):
            is_empty_override = old is not None and new.value is None and not new.tag
            merged[name] = old if is_empty_override and old is not None else new
        else:
            merged[name] = _merged(old, new, () if is_services else ("top",), old.at)
    return YamlNode(merged, base.at)


def _merged(base: YamlNode, over: YamlNode, path: Path, at: str) -> YamlNode:
    assert isinstance(base.value, dict)
    assert isinstance(over.value, dict)
    merged: Tree = dict(base.value)
    for key, new in over.value.items():
        old = merged.get(key)
        merged[key] = new if old is None or new.tag else _value(old, new, (*path, key))
    return YamlNode(merged, at)


def _value(old: YamlNode, new: YamlNode, path: Path) -> YamlNode:
    if path in _REPLACED:
        return new
    if path == ("logging",) and _drivers_differ(old, new):
        return new  # options for one logging driver do not apply to a different driver
    if path == ("build",):
        old, new = (
            YamlNode({"context": side}, side.at) if isinstance(side.value, str) else side
            for side in (old, new)
        )
    separators = "=" if path == ("top", "labels") else _PAIRS.get(path)
    if separators is not None:
        old, new = _as_map(old, separators), _as_map(new, separators)
    elif path in _HOSTS:
        old, new = _as_hosts(old), _as_hosts(new)
    elif path == ("depends_on",):
        old, new = _as_map(old, ""), _as_dependencies(new)
    elif path in _BY_NAME:
        old, new = _as_map(old, ""), _as_map(new, "")
    elif path in _STRING_OR_LIST:
        old, new = (
            YamlNode(_as_list(side), side.at) if side.value else side for side in (old, new)
        )
    if new.value is None and isinstance(old.value, dict | list):
        return old  # an empty value changes nothing; only !reset removes the base value
    if _are_maps(old, new):
        return _merged(old, new, path, old.at)
    if isinstance(old.value, list) and isinstance(new.value, list):
        return YamlNode(_appended(old.value, new.value, _KEYS.get(path, _comparable)), old.at)
    return new


def _appended(
    old: list[YamlNode], new: list[YamlNode], key: Callable[[YamlNode], Hashable]
) -> list[YamlNode]:
    """Concatenate two lists. If a new item has the same key as an old one, it takes its place."""
    by_key = {key(item): item for item in new}
    merged: dict[Hashable, YamlNode] = {}
    for item in old:
        item_key = key(item)
        merged[item_key] = by_key.get(item_key, item)
    for item_key, item in by_key.items():
        merged.setdefault(item_key, item)
    return list(merged.values())


def _are_maps(old: YamlNode, new: YamlNode) -> bool:
    return isinstance(old.value, dict) and isinstance(new.value, dict)


def _as_list(node: YamlNode) -> list[YamlNode]:
    return node.value if isinstance(node.value, list) else [node]


def _as_map(node: YamlNode, separators: str) -> YamlNode:
    """Convert a list of NAME=VALUE strings or plain names to the equivalent map."""
    items = node.value
    if not isinstance(items, list) or not all(isinstance(item.value, str) for item in items):
        return node
    merged: Tree = {}
    for item in items:
        name, value = pair(item.value, separators)
        merged[name] = YamlNode(value, item.at, item.tag)
    return YamlNode(merged, node.at)


def _as_dependencies(node: YamlNode) -> YamlNode:
    """Convert a `depends_on` list to a map, whose default settings replace those of the base."""
    names = _as_map(node, "")
    if names is node:
        return node
    assert isinstance(names.value, dict)
    defaults = {"condition": "service_started", "required": True}
    dependencies = {
        name: YamlNode(placed(defaults, item.at).value, item.at, item.tag)
        for name, item in names.value.items()
    }
    return YamlNode(dependencies, node.at)


def _as_hosts(node: YamlNode) -> YamlNode:
    """Convert `extra_hosts` to a map from each name to the list of its addresses."""
    hosts: Tree = {}
    if isinstance(node.value, dict):
        for name, inner in node.value.items():
            hosts[name] = inner if inner.tag else YamlNode(_as_list(inner), inner.at)
    elif isinstance(node.value, list) and all(isinstance(item.value, str) for item in node.value):
        for item in node.value:
            name, address = pair(item.value, "=:")
            addresses = _as_list(hosts.setdefault(name, YamlNode([], item.at)))
            addresses.append(YamlNode(address, item.at, item.tag))
    else:
        return node
    return YamlNode(hosts, node.at)


def _drivers_differ(old: YamlNode, new: YamlNode) -> bool:
    drivers = [side.inner("driver") for side in (old, new)]
    return all(drivers) and drivers[0].value != drivers[1].value  # type: ignore[union-attr]


# -- identity of list items ------------------------------------------------------------------------


def _comparable(node: YamlNode) -> Hashable:
    """Return a hashable key that is equal for equal trees, to avoid quadratic list searches."""
    value = node.value
    if isinstance(value, dict):
        return frozenset((key, _comparable(inner)) for key, inner in value.items())
    if isinstance(value, list):
        return tuple(map(_comparable, value))
    assert isinstance(value, Hashable)
    return value


def _target(node: YamlNode) -> Hashable:
    """Return the path in the container at which a volume or device is mounted."""
    if isinstance(node.value, dict):
        target = node.inner("target")
        return _comparable(node if target is None else target)
    if not isinstance(node.value, str):
        return _comparable(node)
    parts = node.value.split(":")
    return parts[1] if len(parts) > 1 else parts[0]


def _mount_path_key(directory: str) -> Callable[[YamlNode], Hashable]:
    """Return a key function that gives the mount path of a secret or config."""

    def key(node: YamlNode) -> Hashable:
        target = node.inner("target") or node.inner("source") or node
        name = target.value
        if not isinstance(name, str):
            return _comparable(node)
        return name if name.startswith("/") else f"{directory}/{name}"

    return key


def _port(node: YamlNode) -> Hashable:
    """Return (ip, target, published, protocol) for a port in long or short syntax."""
    if isinstance(node.value, dict):
        keys = ("host_ip", "target", "published", "protocol")
        values = [one.value if (one := node.inner(key)) else None for key in keys]
    elif isinstance(node.value, str | int):
        text, _, protocol = str(node.value).partition("/")
        parts = ["", "", *text.rsplit(":", 2)][-3:]
        values = [parts[0], parts[2], parts[1], protocol]
    else:
        return _comparable(node)
    if not all(isinstance(value, str | int | None) for value in values):
        return _comparable(node)
    fields = ["" if value is None else str(value) for value in values]
    return (fields[0].strip("[]"), fields[1], fields[2], fields[3] or "tcp")


def _path(node: YamlNode) -> Hashable:
    """Return the path of an env_file entry."""
    return _comparable(node.inner("path") or node)


_KEYS: dict[Path, Callable[[YamlNode], Hashable]] = {
    ("volumes",): _target,
    ("devices",): _target,
    ("secrets",): _mount_path_key("/run/secrets"),
    ("configs",): _mount_path_key(""),
    ("ports",): _port,
    ("env_file",): _path,
}
