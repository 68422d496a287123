"""Read the volumes, bind mounts, tmpfs mounts and devices of a compose service."""

from __future__ import annotations

import posixpath

from cube.compose.hostpaths import mounts_of, settle_parts
from cube.compose.section import ComposeSection, GroupDraft, Reading, storage_name
from cube.model.parsing.tree_reader import kind, shown, spelling_hint

_TYPES = ("volume", "bind", "tmpfs")
# Options that are silently ignored, because they are defaults, apply to other operating systems, or
# are not needed for a task to work (SELinux labels and mount propagation).
_IGNORED_OPTIONS = frozenset(
    {
        "rw",
        "cached",
        "delegated",
        "consistent",
        "z",
        "Z",
        "nocopy",
        "private",
        "rprivate",
        "slave",
        "rslave",
    }
)
# Options that match the engine's tmpfs defaults. A tmpfs is writable by every user in the
# container.
_TMPFS_DEFAULTS = frozenset({"rw", "noexec", "nosuid", "nodev", "mode", "uid", "gid", "relatime"})


def read_mounts(
    section: ComposeSection,
    group: GroupDraft,
    volumes: dict[str, str],
    stored: dict[str, dict[str, str]],
) -> None:
    """Set the group's mounts from `volumes`, `tmpfs`, `secrets` and `configs`.

    The `volumes` argument maps names in the compose file to volume names. `stored` holds similar
    maps for secrets and configs.
    """
    mounts: list[dict[str, object]] = []
    origins: list[str] = []
    for path, item in section.items("volumes"):
        mount = (
            _read_short_syntax(section.reading, path, item, volumes)
            if isinstance(item, str)
            else _read_long_syntax(section.reading, path, item, volumes)
        )
        if mount is None:
            continue
        beside = mount.pop("beside", None)
        for expanded in (
            [mount] if beside is None else mounts_of(section.reading, path, mount, str(beside))
        ):
            mounts.append(expanded)
            origins.append(path)
    for text in section.words("tmpfs") or []:
        target, _, options = text.partition(":")
        mount = {"type": "tmpfs", "target": target}
        if _tmpfs_options(section, options, mount):
            mounts.append(mount)
            origins.append(section.at("tmpfs"))
    for key, names in stored.items():
        for path, item in section.items(key):
            mount = _secret_or_config_mount(section.reading, path, key, item, names)
            if mount is not None:
                mounts.append(mount)
                origins.append(path)
    kept_indexes = settle_parts(mounts)
    if kept_indexes:
        group.put("mounts", [mounts[number] for number in kept_indexes], section.at("volumes"))
        for index, number in enumerate(kept_indexes):
            section.reading.origins[f"groups.{group.name}.mounts[{index}]"] = origins[number]


def writable_paths(service: object) -> set[str]:
    """Return the relative paths that a service mounts read-write.

    Errors are not reported here, because read_mounts() reports them.
    """
    items = service.get("volumes") if isinstance(service, dict) else None
    paths = set()
    for item in items if isinstance(items, list) else ():
        if isinstance(item, str):
            source, _, rest = item.partition(":")
            if source.startswith(".") and "ro" not in rest.partition(":")[2].split(","):
                paths.add(source)
        elif isinstance(item, dict) and item.get("type") == "bind":
            is_read_only = str(item.get("read_only")).lower() in ("true", "yes", "y", "on")
            paths.update(() if is_read_only else [str(item.get("source"))])
    return set(map(posixpath.normpath, paths))


def _read_short_syntax(
    reading: Reading, path: str, text: str, volumes: dict[str, str]
) -> dict[str, object] | None:
    parts = text.split(":")
    if len(parts) == 1:
        return {
            "type": "volume",
            "source": _anonymous_volume_name(reading, path, text),
            "target": text,
        }
    if len(parts) > 3:
        reading.errors.add(
            path, f"{shown(text)} is not a volume", "write NAME:/path or /path:/path:ro"
        )
        return None
    mount = _mount_for_source(reading, path, "", parts[0], volumes)
    if mount is None:
        return None
    mount["target"] = parts[1]
    for option in parts[2].split(",") if len(parts) > 2 else []:
        if option == "ro":
            mount["read_only"] = True
        elif option and option not in _IGNORED_OPTIONS:
            reading.errors.add(
                path, f"the option {shown(option)} is not honoured", "accepted: ro, rw"
            )
    is_directory = parts[0].startswith("/etc/") and parts[0].endswith(
        "/"
    )  # the trailing slash distinguishes a directory from a file such as /etc/localtime
    _create_if_missing(reading, path, mount, is_asked=is_directory and not mount.get("read_only"))
    return mount


def _anonymous_volume_name(reading: Reading, path: str, target: str) -> str:
    """Return a name of the form PROJECT_SERVICE-PATH for an anonymous volume.

    The stable name lets the service's next task reuse the volume.
    """
    service = path.split(".")[1] if path.startswith("services.") else ""
    return storage_name(f"{reading.job.get('name', '')}_{service}{target}").rstrip("-")


# System directories. A missing path under one of these is not application data, so creating an
# empty directory at that path would be harmful.
_SYSTEM_DIRECTORIES = ("/boot", "/dev", "/etc", "/lib", "/proc", "/run", "/sys", "/usr", "/var/run")


def _create_if_missing(
    reading: Reading, path: str, mount: dict[str, object], *, is_asked: bool = False
) -> None:
    """Configure a bind mount to create its source directory if that is missing on the node."""
    source = str(mount.get("source"))
    if mount.get("type") != "bind":
        return
    is_system = any(source == top or source.startswith(f"{top}/") for top in _SYSTEM_DIRECTORIES)
    if not is_asked and (mount.get("read_only") or source == "/" or is_system):
        return
    mount["create"] = True
    reading.note(
        path,
        f"each node has a {shown(source, 120)} of its own: tasks stay on the one where they first "
        "run, which deploy.placement.constraints can name",
    )


def _read_long_syntax(
    reading: Reading, path: str, item: object, volumes: dict[str, str]
) -> dict[str, object] | None:
    inner = ComposeSection(reading, path, "volumes", item)
    if not isinstance(item, dict):
        return None
    type_ = inner.text("type") or "volume"
    if type_ not in _TYPES:
        inner.error("type", f"{shown(type_)} is not accepted", f"accepted: {', '.join(_TYPES)}")
        return None
    options = {name: inner.section(name, f"volumes.{name}") for name in _TYPES}
    size = options["tmpfs"].size_bytes("size")
    source = inner.text("source") or ""
    if type_ == "tmpfs":
        mount: dict[str, object] | None = {"type": "tmpfs"}
        if size and mount is not None:
            mount["size"] = size
    elif not source and type_ == "volume":
        mount = {
            "type": "volume",
            "source": _anonymous_volume_name(reading, path, inner.text("target") or ""),
        }
    else:
        mount = _mount_for_source(reading, path, type_, source, volumes)
    if mount is None:
        return None
    mount["target"] = inner.text("target") or ""
    if inner.flag("read_only"):
        mount["read_only"] = True
    if options["bind"].flag("create_host_path"):
        _create_if_missing(reading, path, mount, is_asked=True)
    return mount


def _mount_for_source(
    reading: Reading, path: str, type_: str, source: str, volumes: dict[str, str]
) -> dict[str, object] | None:
    """Return a volume mount or a bind mount for `source`.

    For a path relative to the compose file, return the placeholder `{"beside": source}` instead. If
    `type_` is empty, the type is inferred from the source.
    """
    is_path = source.startswith(("/", ".", "~"))
    if type_ == "volume" or (not type_ and not is_path):
        if source not in volumes:
            near = spelling_hint(source, list(volumes))
            hint = near or f"write volumes: {{ {source[:40]}: }} at the top level"
            reading.errors.add(path, f"there is no volume {shown(source)} at the top level", hint)
            return None
        return {"type": "volume", "source": volumes[source]}
    if not source.startswith(("/", "~")) and reading.inputs.directory:
        return {"beside": source}
    found = _node_path(reading, path, source)
    return None if found is None else {"type": "bind", "source": found}


def _secret_or_config_mount(
    reading: Reading, path: str, kind: str, item: object, names: dict[str, str]
) -> dict[str, object] | None:
    """Return the file mount for a secret or a config."""
    tree = {"source": item} if isinstance(item, str) else item
    inner = ComposeSection(reading, path, f"service {kind}", tree)
    if not isinstance(tree, dict):
        return None
    source = inner.text("source")
    if source is None or source not in names:
        where = path if isinstance(item, str) else inner.at("source")
        near = spelling_hint(source or "", list(names))
        problem = f"there is no {shown(source or '')} under {kind} at the top level"
        reading.errors.add(where, problem, near)
        return None
    mount: dict[str, object] = {"type": kind.removesuffix("s"), "source": names[source]}
    target = inner.text("target")
    mount["target"] = target or (source if kind == "secrets" else f"/{source}")
    for key in ("uid", "gid"):
        if (number := inner.whole(key)) is not None:
            mount[key] = number
    mode = inner.raw("mode")
    if mode is not None:  # YAML parses 0440 as an octal integer
        mount["mode"] = f"{mode:04o}" if type(mode) is int and mode >= 0 else inner.text("mode")
    return mount


def _node_path(reading: Reading, path: str, source: str) -> str | None:
    """Return the source as an absolute path on the node, or None after recording an error."""
    if source.startswith("/"):
        return posixpath.normpath(source)
    home = reading.inputs.home
    if not source.startswith("~") or not home:
        reading.errors.add(
            path,
            f"{shown(source)} is beside the compose file, and the API has no files",
            "cube run FILE looks there; or write an absolute path, which is a node's",
        )
        return None
    found = posixpath.normpath(posixpath.join(home, source.removeprefix("~").lstrip("/")))
    reading.note(path, f"each node looks for {shown(found, 120)} on its own disk")
    return found


def _tmpfs_options(section: ComposeSection, options: str, mount: dict[str, object]) -> bool:
    for option in options.split(",") if options else []:
        name, _, value = option.partition("=")
        if name == "size":
            inner = ComposeSection(
                section.reading, section.at("tmpfs"), "volumes.tmpfs", {"size": value}
            )
            size = inner.size_bytes("size")
            if size is None:
                return False
            mount["size"] = size
        elif option == "exec":
            mount["exec"] = True
        elif name not in _TMPFS_DEFAULTS:
            section.error(
                "tmpfs", f"the option {shown(option)} is not honoured", "accepted: size=64m"
            )
            return False
    return True


def read_devices(section: ComposeSection, group: GroupDraft) -> None:
    """Set the group's docker.devices and ulimits."""
    devices = []
    for path, item in section.items("devices"):
        if isinstance(item, str):
            devices.append(item)
            continue
        inner = ComposeSection(section.reading, path, "devices", item)
        source, target = inner.text("source"), inner.text("target")
        if source is None:
            if isinstance(item, dict):
                inner.error("source", "is required")
            continue
        permissions = inner.text("permissions") or ""
        devices.append(":".join(part for part in (source, target or source, permissions) if part))
    if devices:
        group.put("docker.devices", devices, section.at("devices"))
    limits: dict[str, object] = {}
    for path, name, value in section.named("ulimits"):
        if isinstance(value, dict):
            inner = ComposeSection(section.reading, path, "ulimits", value)
            soft, hard = inner.whole("soft"), inner.whole("hard")
            limits[name] = {"soft": soft, "hard": hard}
        elif isinstance(value, list) or value is None:
            section.reading.errors.add(path, f"must be a number, not {kind(value)}")
        else:
            limit_section = ComposeSection(
                section.reading, section.at("ulimits"), "ulimits", {"soft": value}
            )
            limits[name] = limit_section.whole("soft")
    if limits:
        group.put("ulimits", limits, section.at("ulimits"))
