"""Read the volumes, bind mounts, tmpfs mounts and devices of a compose service."""

import posixpath
import stat

from cube.compose.hostpaths import READ_ALL, mounts_of, settle_parts
from cube.compose.notes import Weight
from cube.compose.section import ComposeSection, GroupDraft, Reading, storage_name
from cube.compose.tmpfs import long_syntax_mode, read_tmpfs_options
from cube.model.job import TIME_ZONE_PATH, DriverName
from cube.model.parsing.tree_reader import kind, shown, spelling_hint
from cube.model.storage.filesystems import PROPAGATIONS
from cube.model.storage.volumes import plain_path

Mount = dict[str, object]

_ANONYMOUS = "anonymous"  # a temporary key that marks a volume without a name
_TYPES = ("volume", "bind", "tmpfs")
# Options that are defaults, or that apply only to other operating systems.
_IGNORED_OPTIONS = frozenset({"", "rw", "cached", "delegated", "consistent", "private", "rprivate"})
_OPTIONS = ("nocopy", "z", "Z", *PROPAGATIONS)
VOLUMES_FROM_MAX = 16  # maximum number of services whose mounts one service inherits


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
    reading = section.reading
    listed = _volume_mounts(section, volumes, [section.path])
    for text in section.words("tmpfs") or []:
        target, _, options = text.partition(":")
        at = section.at("tmpfs")
        listed.append((at, read_tmpfs_options(reading, at, options) | {"target": target}))
    mounts: list[Mount] = []
    origins: list[str] = []
    listed = _take_anonymous(section, group, _last_at_each_target(reading, listed))
    for path, mount in listed:
        beside = mount.pop("beside", None)
        expanded = (
            [mount] if beside is None else mounts_of(reading, path, mount, str(beside), group.name)
        )
        mounts += expanded
        origins += [path] * len(expanded)
    for key, names in stored.items():
        files = [
            (path, file)
            for path, item in section.items(key)
            if (file := _secret_or_config_mount(section, path, key, item, names)) is not None
        ]
        for path, mount in _last_at_each_target(reading, files):
            mounts.append(mount)
            origins.append(path)
    kept_indexes = settle_parts(mounts)
    if kept_indexes:
        group.put("mounts", [mounts[number] for number in kept_indexes], section.at("volumes"))
        for index, number in enumerate(kept_indexes):
            section.reading.origins[f"groups.{group.name}.mounts[{index}]"] = origins[number]


def _take_anonymous(
    section: ComposeSection, group: GroupDraft, listed: list[tuple[str, Mount]]
) -> list[tuple[str, Mount]]:
    """Move plain anonymous volumes to `docker.volumes`, and return the other mounts.

    Those that have options, or that several services or nodes need, remain named volumes.
    """
    trees = [tree for _, tree in section.reading.services.values() if isinstance(tree, dict)]
    deploy = section.raw("deploy")
    is_global = isinstance(deploy, dict) and deploy.get("mode") == "global"
    needs_names = is_global or any(tree.get("volumes_from") for tree in trees)
    others = []
    paths = []
    for path, mount in listed:
        is_plain = mount.pop(_ANONYMOUS, False) and mount.keys() == {"type", "source", "target"}
        if is_plain and not needs_names:
            paths.append(plain_path(str(mount["target"])))
        else:
            others.append((path, mount))
    if paths:
        group.put("docker.volumes", paths, section.at("volumes"))
    return others


def _volume_mounts(
    section: ComposeSection, volumes: dict[str, str], visited: list[str]
) -> list[tuple[str, Mount]]:
    """Return the mounts from `volumes_from` and then from `volumes`, each with its origin."""
    reading = section.reading
    found = []
    for text in section.words("volumes_from") or []:
        name, _, access = text.partition(":")
        if name not in reading.services or access not in ("", "ro", "rw"):
            problem = f"{shown(text)} is not a service in this project"
            section.error(
                "volumes_from", problem, "use SERVICE or SERVICE:ro, or list the volumes explicitly"
            )
            continue
        path, tree = reading.services[name]
        if path in visited or not isinstance(tree, dict):
            continue
        if len(visited) > VOLUMES_FROM_MAX:
            section.error("volumes_from", f"inherits from more than {VOLUMES_FROM_MAX} services")
            break
        visited.append(path)
        reading.note(
            section.at("volumes_from"),
            "does not share volumes declared only in the other service's image, and does not wait "
            "for that service; list those volumes in the compose file and add depends_on",
        )
        keys = {key: tree.get(key) for key in ("volumes", "volumes_from")}
        for at, mount in _volume_mounts(
            ComposeSection(reading, path, "service", keys), volumes, visited
        ):
            if mount.get("type") != "tmpfs":
                found.append((at, mount | {"read_only": True} if access == "ro" else mount))
    for path, item in section.items("volumes"):
        own = (
            _read_short_syntax(reading, path, item, volumes)
            if isinstance(item, str)
            else _read_long_syntax(reading, path, item, volumes)
        )
        if own is not None:
            found.append((path, own))
    return found


def _last_at_each_target(
    reading: Reading, listed: list[tuple[str, Mount]]
) -> list[tuple[str, Mount]]:
    """Drop each mount that a later one at the same target replaces, as Docker Compose does."""
    by_target: dict[str, tuple[str, Mount]] = {}
    for path, mount in listed:
        target = plain_path(str(mount["target"]))
        if target in by_target and by_target[target][1] != mount:
            reading.note(
                by_target[target][0],
                f"is overridden by a later mount at {shown(target)}; remove one of them",
            )
        by_target[target] = (path, mount)
    return list(by_target.values())


def listed_sources(service: object) -> list[tuple[str, bool]]:
    """Return the volume key or path of each of a service's mounts, and whether it is writable."""
    return [(source, is_writable) for source, _, is_writable in listed_mounts(service)]


def listed_mounts(service: object) -> list[tuple[str, str, bool]]:
    """Return the source and target of each of a service's mounts, and whether it is writable.

    Errors are not reported here, because read_mounts() reports them.
    """
    items = service.get("volumes") if isinstance(service, dict) else None
    sources = []
    for item in items if isinstance(items, list) else ():
        if isinstance(item, str):
            source, _, rest = item.partition(":")
            target, _, options = rest.partition(":")
            sources.append((source, target, "ro" not in options.split(",")))
        elif isinstance(item, dict):
            source = str(item.get("source"))
            if item.get("type") == "bind" and not source.startswith(("/", "~")):
                source = f"./{source}"
            is_writable = str(item.get("read_only")).lower() not in ("true", "yes", "y", "on")
            sources.append((source, str(item.get("target")), is_writable))
    return sources


def sources_by_user(reading: Reading) -> list[set[str]]:
    """Return the sources that each service lists, and again for each `volumes_from` that names it."""
    trees = [tree for _, tree in reading.services.values()]
    for _, tree in reading.services.values():
        items = tree.get("volumes_from") if isinstance(tree, dict) else None
        names = [str(item).partition(":")[0] for item in items] if isinstance(items, list) else []
        trees += [
            reading.services[name][1]
            for name in names[:VOLUMES_FROM_MAX]
            if name in reading.services
        ]
    return [{source for source, _ in listed_sources(tree)} for tree in trees]


def collect_local_paths(reading: Reading) -> None:
    """Record which relative paths the services mount, and which of them they can write to."""
    for _, service in reading.services.values():
        for key, is_writable in listed_sources(service):
            source = str(reading.driver_mounts.get(key, {}).get("source", key))
            if source.startswith("."):
                path = posixpath.normpath(source)
                reading.local_paths.add(path)
                reading.writable_paths.update([path] if is_writable else [])


def _read_short_syntax(
    reading: Reading, path: str, text: str, volumes: dict[str, str]
) -> dict[str, object] | None:
    parts = text.split(":")
    if len(parts) == 1:
        return {
            "type": "volume",
            "source": _anonymous_volume_name(reading, path, text),
            "target": text,
            _ANONYMOUS: True,
        }
    if len(parts) > 3:
        reading.errors.add(
            path,
            f"{shown(text)} is not a valid volume specification",
            "use NAME:/path or /path:/path:ro",
        )
        return None
    mount = _mount_for_source(reading, path, "", parts[0], volumes)
    if mount is None:
        return None
    mount["target"] = parts[1]
    for option in parts[2].split(",") if len(parts) > 2 else []:
        if option == "ro":
            mount["read_only"] = True
        elif option in _OPTIONS:
            _apply_option(reading, path, mount, option)
        elif option not in _IGNORED_OPTIONS:
            reading.note(
                path,
                f"the option {shown(option)} is ignored, as in Docker Compose; use ro, rw or z, "
                "separated by commas",
            )
    is_directory = parts[0].startswith("/etc/") and parts[0].endswith(
        "/"
    )  # the trailing slash distinguishes a directory from a file such as /etc/localtime
    _create_if_missing(reading, path, mount, is_asked=is_directory and not mount.get("read_only"))
    return mount


def _apply_option(reading: Reading, path: str, mount: Mount, option: str) -> None:
    """Apply `nocopy`, a propagation or an SELinux label to a mount."""
    is_bind = mount.get("type") == "bind"
    if option == "nocopy":
        if mount.get("type") in ("volume", "filesystem"):
            mount["no_copy"] = True
    elif option in ("z", "Z"):
        if is_bind:  # the engine labels volumes itself
            hint = "if the node uses SELinux, run chcon -R -t container_file_t on the directory"
            reading.note(path, f"the directory is not relabelled: {hint}")
    elif option not in PROPAGATIONS:
        accepted = f"accepted: {', '.join(_OPTIONS)}"
        reading.errors.add(path, f"the option {shown(option)} is not supported", accepted)
    elif not is_bind:
        reading.note(
            path,
            f"{option} has no effect, because mount propagation applies only to host paths; use "
            "an absolute path",
        )
    elif (mount["source"], option) != ("/", "rslave"):  # which is the engine's default for /
        mount["options"] = option


def _anonymous_volume_name(reading: Reading, path: str, target: str) -> str:
    """Return a name of the form PROJECT_SERVICE-PATH for an anonymous volume.

    The stable name lets the service's next task reuse the volume. Report an error if another
    mount has that name too, because they would overwrite each other's data.
    """
    service = path.split(".")[1] if path.startswith("services.") else ""
    name = storage_name(f"{reading.job.get('name', '')}_{service}{target}").rstrip("-")
    owner = f"{path.rpartition('[')[0]}:{plain_path(target)}"
    if reading.volume_owners.setdefault(name, owner) != owner:
        problem = f"maps to the volume {name}, which is already used by another mount"
        reading.errors.add(path, problem, "use NAME:/path, and list NAME under volumes")
    return name


# System directories. A missing path under one of these is not application data, so creating an
# empty directory at that path would be harmful.
_SYSTEM_DIRECTORIES = ("/boot", "/dev", "/etc", "/lib", "/proc", "/run", "/sys", "/usr", "/var/run")


def is_system_path(path: str) -> bool:
    return path == "/" or any(f"{path}/".startswith(f"{top}/") for top in _SYSTEM_DIRECTORIES)


def _create_if_missing(
    reading: Reading, path: str, mount: dict[str, object], *, is_asked: bool = False
) -> None:
    """Configure a bind mount to create its source directory if that is missing on the node."""
    source = str(mount.get("source"))
    if mount.get("type") != "bind" or mount.get("create"):
        return
    if TIME_ZONE_PATH.fullmatch(source):
        if not mount.get("read_only"):
            reading.note(
                path,
                'is writable, so it needs allow = ["bind"] on the node; add :ro if read access is enough',
            )
        return
    if is_asked or not (mount.get("read_only") or is_system_path(source)):
        mount["create"] = True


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
        if (mode := long_syntax_mode(options["tmpfs"])) and mount is not None:
            mount["mode"] = mode
    elif not source and type_ == "volume":
        mount = {
            "type": "volume",
            "source": _anonymous_volume_name(reading, path, inner.text("target") or ""),
            _ANONYMOUS: True,
        }
    else:
        mount = _mount_for_source(reading, path, type_, source, volumes)
    if mount is not None and (subpath := options["volume"].text("subpath")):
        _select_subpath(reading, path, mount, subpath)
    if mount is None:
        return None
    mount["target"] = inner.text("target") or ""
    if inner.flag("read_only"):
        mount["read_only"] = True
    if options["bind"].flag("create_host_path"):
        _create_if_missing(reading, path, mount, is_asked=True)
    elif type_ == "volume":  # its driver_opts may have made it a bind mount
        _create_if_missing(reading, path, mount)
    no_copy = "nocopy" if options["volume"].flag("nocopy") else None
    for option in (options["bind"].text("propagation"), options["bind"].text("selinux"), no_copy):
        if option and option not in _IGNORED_OPTIONS:
            _apply_option(reading, path, mount, option)
    return mount


def _select_subpath(reading: Reading, path: str, mount: Mount, subpath: str) -> None:
    if "beside" in mount:
        reading.errors.add(
            path, "subpath is not supported for a local directory", "use ./DIR/SUBPATH:/path"
        )
    elif mount["type"] == "bind":
        mount["source"] = f"{mount['source']}/{subpath}"
    else:
        mount["subpath"] = subpath
        reading.note(path, "a subpath requires Docker Engine 26 or newer on the node", Weight.QUIET)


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
            hint = near or f"add volumes: {{ {source[:40]}: }} at the top level"
            reading.errors.add(
                path, f"volume {shown(source)} is not defined at the top level", hint
            )
            return None
        mount = reading.driver_mounts.get(source, {"type": "volume", "source": volumes[source]})
        if mount["type"] != "bind":
            return dict(mount)
        bind = _mount_for_source(reading, path, "bind", str(mount["source"]), volumes)
        return bind and {key: mount[key] for key in mount.keys() - {"type", "source"}} | bind
    if not source.startswith(("/", "~")) and reading.inputs.directory:
        return {"beside": source}
    found = _node_path(reading, path, source)
    return None if found is None else {"type": "bind", "source": found}


def _secret_or_config_mount(
    service: ComposeSection, path: str, kind: str, item: object, names: dict[str, str]
) -> dict[str, object] | None:
    """Return the file mount for a secret or a config."""
    reading = service.reading
    tree = {"source": item} if isinstance(item, str) else item
    inner = ComposeSection(reading, path, f"service {kind}", tree)
    if not isinstance(tree, dict):
        return None
    source = inner.text("source")
    if source is None or source not in names:
        where = path if isinstance(item, str) else inner.at("source")
        near = spelling_hint(source or "", list(names))
        problem = f"{shown(source or '')} is not defined in the top-level {kind}"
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
        is_inline = (str(mount["type"]), source) in reading.inline_values
        if is_inline and any(digit in "2367" for digit in str(mount["mode"])[-3:]):
            sentence = (
                "is read-only despite its mode; if the container needs to modify it, copy it at "
                "startup"
            )
            reading.note(path, sentence)
    elif not _is_process(service):  # other accounts may share a process's group
        bits = reading.stored_modes.get((str(mount["type"]), source), READ_ALL)
        if kind == "configs" and not bits & stat.S_IROTH:
            sentence = (
                "is readable by all users in the container, unlike the source file; set mode and "
                "uid to restrict access"
            )
            reading.note(path, sentence)
        bits |= stat.S_IRUSR if kind == "secrets" else READ_ALL
        mount["mode"] = f"{bits:04o}"
        if not bits & stat.S_IROTH and "uid" not in mount and not service.has("user"):
            reading.note(
                path,
                f"keeps the source file's mode ({bits:04o}) but is owned by the image's user; if "
                "the container reads it as another user, set uid or mode: 0444",
            )
    return mount


def _is_process(service: ComposeSection) -> bool:
    overrides = service.raw("x-cube")
    return isinstance(overrides, dict) and overrides.get("driver") == DriverName.PROCESS


def _node_path(reading: Reading, path: str, source: str) -> str | None:
    """Return the source as an absolute path on the node, or None after recording an error."""
    if source.startswith("/"):
        return posixpath.normpath(source)
    home = reading.inputs.home
    if not source.startswith("~") or not home:
        reading.errors.add(
            path,
            f"{shown(source)} is a local path, which cannot be read through the API",
            "deploy with `cube run FILE`, or use an absolute path on the node",
        )
        return None
    return posixpath.normpath(posixpath.join(home, source.removeprefix("~").lstrip("/")))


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
