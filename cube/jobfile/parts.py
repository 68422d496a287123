"""Parse the list-valued sections of a group: checks, mounts and placement conditions."""

import difflib
import re
from dataclasses import replace

import msgspec

from cube.data.specs.project_files import (
    FILE_VOLUME_SUFFIX,
    is_copy_name,
    is_file_volume,
    volume_at,
)
from cube.jobfile.command_keys import ABSOLUTE_PATH
from cube.jobfile.group_keys import (
    AFFINITY,
    ATTRIBUTES_ACCEPTED,
    CHECK,
    CONSTRAINT,
    MOUNT,
    PLACEMENT,
    VALUES_MAX,
)
from cube.jobfile.keys import GROUP
from cube.jobfile.mount_options import check_mount_options, tmpfs_mode
from cube.jobfile.stored import MODE, read_stored_mount, reject_kernel_path
from cube.jobfile.volumes import VOLUME_NAME
from cube.model.job import (
    Affinity,
    CheckSpec,
    CheckType,
    Constraint,
    DriverName,
    MountSpec,
    MountType,
    Operator,
    Placement,
    PortSpec,
    Protocol,
)
from cube.model.parsing import patterns
from cube.model.parsing.tree_reader import Table, as_text, kind, shown, text_problem
from cube.model.storage.bundles import VOLUME_PREFIX
from cube.model.storage.operations import COPY_SEPARATOR, STAGING_PREFIX
from cube.model.storage.volumes import plain_path

_VOLUME_ACCEPTED = "accepted: letters, digits, -, _ and ., 2 to 128 characters"
_CONDITION_SYNONYMS = {"key": "attribute", "op": "operator", "target": "attribute"}
_NODE_FACTS = ("id", "name", "os", "arch")
_NODE_ATTRIBUTE = re.compile(r"node\.(?:labels\.[^\s]{1,128}|(?!labels$)[a-z_]{1,40})")
_DRIVER_ATTRIBUTE = re.compile(r"driver\.[a-z]{1,20}(\.[A-Za-z0-9_.-]{1,64})?")


# -- checks -----------------------------------------------------------------------------------


def read_checks(group: Table, ports: dict[str, PortSpec]) -> tuple[CheckSpec, ...]:
    """Read the group's checks. Unnamed checks are named after their type: http, http-2 and so on."""
    tables = GROUP.read(group, "checks")
    explicit_names = {name for table in tables if isinstance(name := table.raw("name"), str)}
    taken: set[str] = set()
    checks = []
    for table in tables:
        check = _check(table, ports, group)
        if not check.name:
            name = check.type.value
            number = 2
            while name in taken or name in explicit_names:
                name = f"{check.type.value}-{number}"
                number = number + 1
            check = msgspec.structs.replace(check, name=name)
        elif check.name in taken:
            table.error("name", f"the group already has a check named {shown(check.name)}")
        taken.add(check.name)
        checks.append(check)
    return tuple(checks)


def _check(table: Table, ports: dict[str, PortSpec], group: Table) -> CheckSpec:
    type_ = CHECK.read(table, "type")
    # The timeout may exceed the interval, because each probe waits for the previous one to finish.
    fields = CHECK.read_all(
        table, type=type_, port=lambda: CHECK.read(table, "port") or _only_port(type_, ports)
    )
    check = CheckSpec(**fields)
    if table.ok("type") and table.has("type"):
        if type_ is CheckType.EXEC:
            _validate_exec_check(table, check)
        else:
            _validate_port_check(table, check, ports, group)
    table.close({"retries": "unhealthy_after", "test": "command", "start_delay": "start_period"})
    return check


def _only_port(type_: CheckType, ports: dict[str, PortSpec]) -> str:
    """Return the default port for a check.

    This is the group's TCP port if it has exactly one, and "" otherwise.
    """
    names = [name for name, port in ports.items() if port.protocol is Protocol.TCP]
    return names[0] if len(names) == 1 and type_ is not CheckType.EXEC else ""


def _validate_exec_check(table: Table, check: CheckSpec) -> None:
    if table.ok("command") and not (check.command and check.command[0]):
        table.error("command", "is required for exec checks", 'write ["pg_isready", "-q"]')
    for key in ("port", "path"):
        if table.has(key):
            table.error(key, "is not supported for exec checks")


def _validate_port_check(
    table: Table, check: CheckSpec, ports: dict[str, PortSpec], group: Table
) -> None:
    names = f"the group's ports: {', '.join(ports)}" if ports else "the group has no ports"
    if table.ok("port") and group.ok("ports"):
        if not check.port:
            table.error("port", f"is required for {check.type.value} checks", names)
        elif check.port not in ports:
            hint = table.errors.name_hint(check.port, ports) or names
            table.error("port", f"the group has no port named {shown(check.port)}", hint)
        elif ports[check.port].protocol is not Protocol.TCP:
            table.error("port", f"a {check.type.value} check requires a tcp port")
    if table.has("command"):
        table.error("command", "applies only to exec checks", _set(table, "type", "exec"))
    if check.type is CheckType.TCP and table.has("path"):
        table.error("path", "applies only to http checks", _set(table, "type", "http"))


# -- mounts -----------------------------------------------------------------------------------


def read_mounts(group: Table, driver: DriverName) -> tuple[MountSpec, ...]:
    mounts: list[MountSpec] = []
    tables = GROUP.read(group, "mounts")
    for table in tables:
        mount = _mount(table, driver)
        if mount.target and any(_is_same_place(mount, other) for other in mounts):
            table.error("target", f"the group already has a mount at {shown(mount.target)}")
        mounts.append(mount)
    for table, mount in zip(tables, mounts, strict=True):
        if mount.target:
            _check_copy(table, mount, mounts)
    return tuple(mounts)


def _is_same_place(mount: MountSpec, other: MountSpec) -> bool:
    # The target is a path or, for a process, a file name in the secrets or configs directory.
    is_name = not mount.target.startswith("/")
    is_same = (
        plain_path(mount.target) == plain_path(other.target) and mount.copy_to == other.copy_to
    )
    return is_same and not (is_name and mount.type is not other.type)


def _check_copy(table: Table, mount: MountSpec, mounts: list[MountSpec]) -> None:
    """Check that `copy_to` mounts and their volumes match.

    Each copied file needs a volume, and each single-file volume needs a file to copy.
    """
    if mount.copy_to:
        volume = volume_at(mount.copy_to, mounts)
        target = plain_path(mount.target)
        if volume is None or not f"{target}/".startswith(f"{plain_path(volume.target)}/"):
            table.error("copy_to", "must be the target of a volume that contains this file")
        elif volume.subpath:
            table.error("copy_to", "is not supported for a mount with a subpath")
        elif mount.type is MountType.FILES:
            if plain_path(volume.target) != target:
                table.error("copy_to", "must be the same as target")
        elif is_file_volume(volume) != (plain_path(volume.target) == target):
            kind_, must = (
                ("directory", "must not") if is_file_volume(volume) else ("single-file", "must")
            )
            table.error(
                "copy_to", f"the name of a {kind_} volume {must} end in {FILE_VOLUME_SUFFIX}"
            )
    elif is_file_volume(mount) and not any(volume_at(other.copy_to, [mount]) for other in mounts):
        problem = f"names that end in {FILE_VOLUME_SUFFIX} are reserved for single files"
        table.error("source", problem, "choose another name")


def absolute(table: Table, key: str, *, required: bool = False) -> str:
    """Read an absolute path that has no ".." components."""
    path: str = replace(ABSOLUTE_PATH, required=required).read(table, key, "")
    if ".." in path.split("/"):
        table.error(key, "must not contain ..")
        return ""
    return path


def _mount(table: Table, driver: DriverName) -> MountSpec:
    type_ = MOUNT.read(table, "type")
    synonyms = {
        "src": "source", "dst": "target", "destination": "target", "readonly": "read_only",
        "name": "source", "secret": "source", "config": "source",
    }  # fmt: skip
    if type_ in MODE:
        stored = read_stored_mount(table, type_, driver)
        table.close(synonyms)
        return stored
    if driver is DriverName.PROCESS:
        docker = table.spelling.setting("driver", '"docker"')
        hint = f"a process uses the node's file system; for other mounts, set {docker}"
        table.error("type", "the process driver can mount only secrets and configs", hint)
    has_owner = type_ in (MountType.TMPFS, MountType.VOLUME)
    owner_keys = () if has_owner else ("mode", "uid", "gid")
    for key in owner_keys:
        if table.raw(key) is not None and table.ok("type"):
            table.error(key, "applies only to volumes, tmpfs mounts, secrets and configs")
    fields = MOUNT.read_all(
        table,
        type=type_,
        target=reject_kernel_path(table, "target", absolute(table, "target", required=True)),
        source=MOUNT.read(table, "source"),
        **{key: MOUNT.default(key) for key in owner_keys},
        **({"read_only": True} if type_ is MountType.FILES else {"copy_to": ""}),
        **({"mode": tmpfs_mode(table)} if has_owner else {}),
    )
    mount = MountSpec(**fields)
    if type_ is MountType.FILES and table.raw("read_only") is False:
        table.error("read_only", "files are always read-only", "to change them, use copy_to")
    if ".." in mount.source.split("/"):
        table.error("source", "must not contain ..")
    if plain_path(mount.target) == "/":
        table.error("target", "cannot be /, because the mount would hide the image's files")
    if table.ok("type", "source") and table.has("type"):
        _validate_mount_source(table, mount)
        check_mount_options(table, mount)
    if mount.size_bytes and type_ is not MountType.TMPFS and table.ok("type"):
        table.error("size", "applies only to tmpfs mounts")
    if mount.exec and type_ is not MountType.TMPFS and table.ok("type"):
        table.error("exec", "applies only to tmpfs mounts")
    if mount.create and type_ is not MountType.BIND and table.ok("type"):
        table.error("create", "applies only to bind mounts; volumes are created automatically")
    # The engine receives this mount as SOURCE:TARGET, so neither path may contain a colon.
    if mount.create and ":" in mount.source + mount.target:
        table.error("create", "cannot be used with a path that contains a colon")
    if mount.shared and not mount.is_sticky and table.ok("type"):
        create = table.spelling.pair("create", "true")
        table.error("shared", f"applies only to volumes and to bind mounts with {create}")
    table.close(synonyms)
    return mount


def _set(table: Table, key: str, value: str) -> str:
    """Return the hint to set one of the table's own keys."""
    return f"set {table.spelling.pair(key, shown(value))}"


def _validate_mount_source(table: Table, mount: MountSpec) -> None:
    if mount.type is MountType.TMPFS:
        if mount.source:
            table.error("source", "is not supported for tmpfs mounts")
    elif not mount.source:
        table.error("source", f"is required by a {mount.type.value} mount")
    elif mount.type is MountType.BIND and not mount.source.startswith("/"):
        table.error("source", "must be an absolute path on the node")
    elif mount.type is MountType.VOLUME and not VOLUME_NAME.fullmatch(mount.source):
        table.error(
            "source",
            f"{shown(mount.source)} is not a valid volume name",
            f"to mount a host path, {_set(table, 'type', 'bind')}"
            if "/" in mount.source
            else _VOLUME_ACCEPTED,
        )
    elif mount.type is MountType.VOLUME and mount.source.startswith(VOLUME_PREFIX):
        problem = f"names that begin with {VOLUME_PREFIX} are reserved for project files"
        table.error("source", problem, "choose another name")
    elif mount.type is MountType.VOLUME and is_copy_name(mount.source):
        problem = (
            f"names that contain {COPY_SEPARATOR} or begin with {STAGING_PREFIX} "
            "are reserved for Cube's copies of volumes"
        )
        table.error("source", problem, "choose another name")


# -- placement --------------------------------------------------------------------------------


def read_placement(group: Table) -> Placement:
    if not group.has("placement"):
        return Placement()
    table = group.table("placement")
    fields = PLACEMENT.read_all(
        table,
        spread_over=lambda: _spread_over(table),
        constraints=lambda: tuple(map(_constraint, PLACEMENT.read(table, "constraints"))),
        affinities=lambda: tuple(map(_affinity, PLACEMENT.read(table, "affinities"))),
    )
    table.close({"strategy": "policy", "spread": "spread_over", "constraint": "constraints"})
    return Placement(**fields)


def _constraint(table: Table) -> Constraint:
    constraint = Constraint(*_condition(table))
    table.close(_CONDITION_SYNONYMS)
    return constraint


def _affinity(table: Table) -> Affinity:
    attribute, operator, value = _condition(table)
    affinity = Affinity(attribute, operator, value, AFFINITY.read(table, "weight"))
    table.close(_CONDITION_SYNONYMS)
    return affinity


def _spread_over(table: Table) -> tuple[str, ...]:
    names: tuple[str, ...] = PLACEMENT.read(table, "spread_over")
    for name in names:
        if problem := _attribute_problem(name):
            table.error("spread_over", problem, ATTRIBUTES_ACCEPTED)
    return names


def _condition(table: Table) -> tuple[str, Operator, str | tuple[str, ...]]:
    attribute = CONSTRAINT.read(table, "attribute")
    if attribute and (problem := _attribute_problem(attribute)):
        table.error("attribute", problem, ATTRIBUTES_ACCEPTED)
    operator = CONSTRAINT.read(table, "operator")
    value = table.raw("value")
    if not table.ok("operator"):
        return attribute, operator, ""
    if operator in (Operator.EXISTS, Operator.NOT_EXISTS):
        if value is not None:
            table.error("value", f"is not allowed with {operator.value}")
        return attribute, operator, ""
    if operator in (Operator.IN, Operator.NOT_IN):
        return attribute, operator, _values(table, operator)
    if value is None:
        table.error("value", f"is required by {operator.value}")
        return attribute, operator, ""
    text = as_text(value)
    if text is None:
        hint = (
            f"to match several values, {_set(table, 'operator', 'in')}"
            if isinstance(value, list)
            else ""
        )
        table.error("value", f"must be text or a number, not {kind(value)}", hint)
    elif problem := text_problem(text):
        table.error("value", problem)
    elif operator is Operator.MATCHES and (problem := patterns.pattern_error(text)):
        table.error("value", f"{shown(text)} {problem}")
    else:
        return attribute, operator, text
    return attribute, operator, ""


def _values(table: Table, operator: Operator) -> tuple[str, ...]:
    if not table.has("value"):
        table.error("value", f"is required by {operator.value}", 'write ["a", "b"]')
        return ()
    values = []
    for path, item in table.items("value", VALUES_MAX):
        text = as_text(item)
        problem = "must be text or a number" if text is None else text_problem(text)
        if problem:
            table.errors.add(path, problem)
        values.append(text or "")
    if not values and table.ok("value"):
        table.error("value", "must contain at least one value")
    return tuple(values)


def _attribute_problem(name: str) -> str:
    if _DRIVER_ATTRIBUTE.fullmatch(name):
        return ""
    if not _NODE_ATTRIBUTE.fullmatch(name):
        return f"{shown(name)} is not an attribute"
    fact = name.removeprefix("node.")
    near = difflib.get_close_matches(fact, _NODE_FACTS, n=1, cutoff=0.7)
    if near and near[0] != fact and "." not in fact:
        return f"{shown(name)} is not an attribute; did you mean `node.{near[0]}`?"
    return ""
