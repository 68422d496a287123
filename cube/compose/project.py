"""Convert a compose project to a JobSpec, handling top-level and cross-service settings."""

import re
from collections.abc import Sequence
from functools import reduce

import msgspec

from cube.compose import deploy
from cube.compose.assemble import DOTENV, Assembly, ComposeFile
from cube.compose.builds import order_builds
from cube.compose.differences import note_differences
from cube.compose.discovery import note_discovery
from cube.compose.dotenv import read_dotenv
from cube.compose.hooks import add_pre_start_groups
from cube.compose.init_scripts import find_init_scripts
from cube.compose.interpolate import VariableUses
from cube.compose.mounts import collect_local_paths, sources_by_user
from cube.compose.network import Name, put_names, read_top_networks
from cube.compose.notes import Note, Weight, summarize_notes
from cube.compose.own_copies import choose_own_copies
from cube.compose.placed import places, plain
from cube.compose.preparation import Build, BundleToSend, ValueToStore
from cube.compose.routes.sites import add_sites
from cube.compose.routes.withdraw import Sites, withdraw
from cube.compose.section import ComposeSection, GroupDraft, Reading, job_name, storage_name
from cube.compose.service import ProjectDefinitions, group_name, read_service
from cube.compose.stored_values import read_values, stored_names
from cube.compose.surroundings import ProjectInputs
from cube.compose.volume_drivers import driver_mount
from cube.data.specs.written_names import written_name
from cube.jobfile.keys import GROUP, NAME, NAME_ACCEPTED
from cube.jobfile.read import parse_tree
from cube.jobfile.volumes import VOLUME
from cube.model.checkouts import Checkout
from cube.model.errors import BadConfig, ConfigError
from cube.model.job import (
    GROUPS_MAX,
    MOUNTS_MAX,
    NETWORK_FS_TYPES,
    JobSpec,
    MountSpec,
    MountType,
    PortSpec,
)
from cube.model.parsing.tree_reader import ERRORS_MAX, join, kind, shown
from cube.model.parsing.tree_text import FILE
from cube.model.security.variables import embedded_values, may_be_password
from cube.model.spelling import COMPOSE, COMPOSE_FILE, Spelling
from cube.model.storage.stored_values import NAMES_MAX, STORE_BYTES_MAX, StoredKind

FILES_MAX = 64  # maximum number of files that a project may read, besides those on the command line
MOUNTED_PATHS_MAX = 256  # maximum number of local paths that services may mount
PROJECT_VARIABLE = "COMPOSE_PROJECT_NAME"
FILE_VARIABLE = "COMPOSE_FILE"
PROFILES_VARIABLE = "COMPOSE_PROFILES"
_NOT_IN_PROJECTS = re.compile(r"[^a-z0-9_-]")
_DOTENV_NAME = re.compile(r"[.]env([.][^/]*)?$")  # .env, .env.production or app.env
_JOB_KEYS = ("name", "type", "priority", "meta", "cron", "max_loss", "failover")
_VOLUME_KEYS = VOLUME.keys.keys() - GROUP.keys.keys()
_MOVE_TO_VOLUME = "this is a setting of a volume; move it to volumes.NAME.x-cube"
_MOVE_TO_TOP = "this is a setting of the project; move it to x-cube at the top of the file"


class Composed(msgspec.Struct, frozen=True):
    """The job converted from a compose file, with notes on what was not converted.

    `to_store` is the sorted list of values to store before the job is submitted.
    """

    spec: JobSpec
    differences: tuple[Note, ...]
    to_store: tuple[ValueToStore, ...] = ()
    builds: tuple[Build, ...] = ()  # sorted in dependency order
    conversions: tuple[str, ...] = ()  # the routes that became sites, as `path: sentence`
    open_routes: tuple[str, ...] = ()  # those of the sites that have no login or allow list
    # maps each group with converted sites to the ports that it has without them
    routed: dict[str, dict[str, PortSpec]] = {}
    project: str = ""  # the name that Docker Compose has for it
    # maps each variable that the files use, but that has no value, to the consequence
    assumed: dict[str, str] = {}
    to_send: tuple[BundleToSend, ...] = ()
    depends_on_volumes: bool = False  # ProjectInputs.volumes could change how a path is mounted
    checkout: Checkout = Checkout()  # only variables and paths; the other fields require Git
    volume_paths: dict[str, str] = {}  # maps volumes to the local paths that they stand for

    @property
    def notes(self) -> tuple[str, ...]:
        """Return each difference on its own, as `path: sentence`."""
        return tuple(f"{note.path}: {note.sentence}" for note in self.differences)

    @property
    def warnings(self) -> tuple[str, ...]:
        """Return a line for each kind of difference about which the user has something to do."""
        return summarize_notes(self.differences)

    @property
    def remarks(self) -> tuple[str, ...]:
        """Return a line for each other kind that the user may notice, and for each site."""
        return (*summarize_notes(self.differences, [Weight.NOTE]), *self.conversions)


class FilesWanted(msgspec.Struct, frozen=True):
    """The files that the caller must read before conversion can continue.

    `paths` are spelled as in the compose file. `mounted` lists the paths that services mount,
    relative to the compose file's directory (see ProjectInputs.mounted).
    """

    paths: tuple[str, ...]
    mounted: tuple[str, ...] = ()


# inputs for a compose file submitted through the API, which has no local files or environment
API = ProjectInputs()


def parse_compose(data: bytes, inputs: ProjectInputs = API) -> Composed | FilesWanted:
    """Return the job that a compose file describes.

    If the file is invalid, raise a BadConfig that lists all errors.
    """
    return parse_project((ComposeFile(data),), inputs)


def parse_project(
    files: tuple[ComposeFile, ...], inputs: ProjectInputs = API
) -> Composed | FilesWanted:
    """Return the job that these files describe. Later files override earlier ones.

    If any file is invalid, raise a BadConfig that lists all errors. Error paths include the file
    name, except for errors in the first file.
    """
    assert files
    if inputs.directory and DOTENV not in inputs.files:
        return FilesWanted((DOTENV,))
    uses = VariableUses()
    given = inputs
    inputs, unset = _with_dotenv(inputs, uses)
    reading, tree = _assemble(files, inputs)
    if inputs.variables is not None and not inputs.variables.get(PROJECT_VARIABLE):
        # As in Docker Compose, the files can refer to COMPOSE_PROJECT_NAME no matter how the
        # project's name was chosen.
        name = tree.get("name")
        name = name if isinstance(name, str) and name else inputs.project
        variables = {**inputs.variables, PROJECT_VARIABLE: compose_name(name)}
        if any(PROJECT_VARIABLE.encode() in data for data in _texts(files, inputs)):
            reading, tree = _assemble(files, msgspec.structs.replace(inputs, variables=variables))
    for path, variable in unset:
        reading.note_unset(path, variable)
    if (
        len(files) == 1
        and len(re.split("[:;]", (inputs.variables or {}).get(FILE_VARIABLE, ""))) > 1
    ):
        reading.note(FILE_VARIABLE, "is ignored; pass each file with -f")
    project = _read(reading, tree, (inputs.variables or {}).get(PROJECT_VARIABLE, ""))
    if reading.wanted or reading.paths_to_inspect:
        missing = tuple(reading.wanted)
        if len(missing) + len(inputs.files) > FILES_MAX:
            raise BadConfig([ConfigError(FILE, f"refers to more than {FILES_MAX} other files")])
        if len(reading.paths_to_inspect) + len(inputs.mounted) > MOUNTED_PATHS_MAX:
            raise BadConfig(
                [ConfigError(FILE, f"mounts more than {MOUNTED_PATHS_MAX} local paths")]
            )
        return FilesWanted(missing, tuple(reading.paths_to_inspect))
    if inputs.mounted and not inputs.bundles_all and _has_many_files(reading):
        return parse_project(files, msgspec.structs.replace(given, bundles_all=True))
    builds = _builds(reading, tree.get("secrets"))
    written = _spec(reading)
    spec = _with_confidential(reading, add_sites(reading, written))
    routed = {
        name: group.ports
        for name, group in written.groups.items()
        if group.ingress != spec.groups[name].ingress
    }
    note_differences(reading, spec, tree.get("networks"))
    to_store = tuple(
        _classified(reading, reading.to_store[ref]) for ref in sorted(reading.to_store)
    )
    return Composed(
        spec,
        tuple(reading.notes),
        to_store,
        builds,
        tuple(reading.conversions),
        tuple(sorted(reading.open_routes)),
        routed,
        project,
        uses.assumed | reading.uses.assumed,
        tuple(reading.to_send.values()),
        bool(reading.copied_for_each or reading.init_scripts),
        _checkout(uses, reading),
        reading.volumes,
    )


def _checkout(in_dotenv: VariableUses, reading: Reading) -> Checkout:
    in_files = reading.uses
    spelling = Spelling(COMPOSE, reading.project)
    return Checkout(
        variables=tuple(sorted(in_dotenv.with_value | in_files.with_value)),
        unset=tuple(sorted(in_dotenv.unset | in_files.unset)),
        paths={
            volume: path
            for volume, path in sorted(reading.volumes.items())
            if written_name(spelling, volume).removeprefix("./") != path
        },
    )


def _builds(reading: Reading, secrets: object) -> tuple[Build, ...]:
    """Return the builds in order, with the files that should be kept out of their images."""
    files = reading.inputs.files.items()
    private = [path for path, data in files if data and (path == DOTENV or data in reading.dotenvs)]
    defined = secrets.values() if isinstance(secrets, dict) else ()
    private += [str(one["file"]) for one in defined if isinstance(one, dict) and one.get("file")]
    builds = order_builds(reading, reading.builds)
    return tuple(msgspec.structs.replace(one, private_files=tuple(private)) for one in builds)


def _has_many_files(reading: Reading) -> bool:
    """Return True if the files would take many of a group's mounts, or much of the cluster's store."""
    sizes = [len(value.data) for value in reading.to_store.values()]
    fills_store = len(sizes) > NAMES_MAX // 4 or sum(sizes) > STORE_BYTES_MAX // 4
    return fills_store or any(len(mounts) > MOUNTS_MAX // 8 for _, mounts in reading.mounts())


def _classified(reading: Reading, value: ValueToStore) -> ValueToStore:
    """Mark a config as confidential if it is a file of variables, for Compose or for a service."""
    if value.ref.kind is not StoredKind.CONFIG or not value.data:
        return value
    is_read = value.data in reading.dotenvs or value.data == reading.inputs.files.get(DOTENV)
    if is_read or (value.is_file and _DOTENV_NAME.search(value.origin)):
        return msgspec.structs.replace(value, is_confidential=True)
    return value


def _with_confidential(reading: Reading, spec: JobSpec) -> JobSpec:
    """Return the job with the values of variables that its nodes must hide in messages."""
    used = (item for variables in reading.filled.values() for item in variables.items())
    values = embedded_values(spec, (value for name, value in used if may_be_password(name, value)))
    return msgspec.structs.replace(spec, confidential=tuple(sorted({*spec.confidential, *values})))


def _assemble(
    files: tuple[ComposeFile, ...], inputs: ProjectInputs
) -> tuple[Reading, dict[str, object]]:
    """Merge the files into one tree. Raise BadConfig if nothing can be read."""
    reading = Reading(inputs)
    assembly = Assembly(reading)
    root = assembly.whole(files)
    if root is None or (not assembly.is_whole and not reading.wanted):
        reading.errors.raise_if_any()
    assert root is not None, "what is no tree is an error"
    reading.errors.places = places(root)
    tree = plain(root)
    assert isinstance(tree, dict)
    return reading, tree


def _texts(files: tuple[ComposeFile, ...], inputs: ProjectInputs) -> list[bytes]:
    return [*(file.data for file in files), *filter(None, inputs.files.values())]


def _with_dotenv(
    inputs: ProjectInputs, uses: VariableUses
) -> tuple[ProjectInputs, list[tuple[str, str]]]:
    """Return the inputs with the variables from `.env`, and the place and name of each unset one.

    The environment takes precedence over the file.
    """
    unset: list[tuple[str, str]] = []
    data = inputs.files.get(DOTENV)
    if data is None:
        return inputs, unset
    reading = Reading(inputs)
    found = read_dotenv(
        DOTENV,
        data,
        inputs.variables,
        reading.errors,
        note=lambda *note: unset.append(note),
        uses=uses,
    )
    reading.errors.raise_if_any()
    below = {name: value for name, value in found.items() if value is not None}
    return msgspec.structs.replace(inputs, variables={**below, **(inputs.variables or {})}), unset


def _read(reading: Reading, tree: dict[str, object], chosen_name: str) -> str:
    """Read the tree into `reading`, and return Docker Compose's name for the project."""
    root = ComposeSection(reading, "", "top level", tree)
    reading.origins |= {"groups": "services", "cron": "x-cube.cron"}
    project, volume_prefix = _name(reading, root, chosen_name)
    reading.put(("name",), project, "name")
    services = {name: (path, inner) for path, name, inner in root.named("services")}
    if not services and (root.raw("services") is None or root.raw("services") == {}):
        root.error("services", "at least one service is required")
    if len(services) > GROUPS_MAX:
        root.error("services", f"has {len(services)} services; the limit is {GROUPS_MAX}")
        return volume_prefix
    active_services = _active_services(reading, services)
    if services and not active_services:
        hint = "activate one with --profile NAME or COMPOSE_PROFILES=NAME"
        root.error(
            "services", "no service is enabled, because none of their profiles is active", hint
        )
    type_ = _type(reading, root, {name: services[name] for name in active_services})
    groups = _groups(reading, active_services)
    reading.services = services
    reading.groups = groups
    known = ProjectDefinitions(
        project=project,
        groups=groups,
        containers=_container_names({name: services[name][1] for name in active_services}),
        left_out={
            name: _profiles_of(services[name][1])
            for name in services
            if name not in active_services
        },
        volumes=_volumes(root, volume_prefix),
        stored={
            f"{stored_kind}s": stored_names(root, stored_kind, project)
            for stored_kind in StoredKind
        },
        networks=read_top_networks(root, project),
        secrets={name: inner for _, name, inner in root.named("secrets")},
        is_batch=type_ in ("batch", "cron"),
    )
    # Include inactive services, so that enabling a profile does not change how a path is stored.
    collect_local_paths(reading)
    find_init_scripts(reading)
    choose_own_copies(reading)
    reading.put(("type",), type_, "x-cube.type")
    names: list[Name] = []
    for name in active_services:
        path, inner = services[name]
        if inner is None:
            reading.errors.add(path, "is empty", "add image: …")
            continue
        names += read_service(reading, path, name, inner, known)
        if isinstance(inner, dict):
            _leave_out_for_schedule(GroupDraft(reading, groups[name]), path, inner)
            _merge_x_cube(reading, ("groups", groups[name]), inner.get("x-cube"), f"{path}.x-cube")
            if not _asks_for_restarts(inner):
                reading.without_restart.add(groups[name])
            add_pre_start_groups(GroupDraft(reading, groups[name]), path, inner, groups.values())
    put_names(reading, names, groups)
    if type_ == "service":
        _apply_modes(reading)
    _mark_one_shots(reading, known)
    _use_docker_timing(reading, known)
    _read_volume_options(root, known.volumes)
    _read_job_options(reading, root, chosen_name)
    if type_ != "system":  # a system job has a task on every node, each with its own volumes
        _share_volumes(reading)
    for stored_kind in StoredKind:
        read_values(root, stored_kind, known.stored[f"{stored_kind}s"])
    note_discovery(reading)
    return volume_prefix


def _read_job_options(reading: Reading, root: ComposeSection, chosen_name: str) -> None:
    """Merge the top-level `x-cube` section into the job."""
    x_cube = root.raw("x-cube")
    if isinstance(x_cube, dict):
        for key in x_cube:
            if key not in _JOB_KEYS:
                hint = "service settings belong in services.NAME.x-cube"
                hint = _MOVE_TO_VOLUME if key in _VOLUME_KEYS else hint
                reading.errors.add(join("x-cube", key), "unknown key", hint)
        x_cube = {key: value for key, value in x_cube.items() if key in _JOB_KEYS}
        if chosen_name:
            x_cube.pop("name", None)
    _merge_x_cube(reading, (), x_cube, "x-cube")


def _name(reading: Reading, root: ComposeSection, chosen: str) -> tuple[str, str]:
    """Return the job name, and the project name as normalized by Docker Compose.

    `chosen` comes from --project or COMPOSE_PROJECT_NAME. The order of precedence is `chosen`, the
    name in the file, and then the directory name. See
    https://docs.docker.com/compose/how-tos/project-name/
    """
    x_cube = root.raw("x-cube")
    written = root.text("name")
    if not chosen and isinstance(x_cube, dict) and isinstance(x_cube.get("name"), str):
        return x_cube["name"], x_cube["name"]
    text = chosen or written or reading.inputs.project
    if not text:
        root.error("name", "is required when deploying through the API", NAME_ACCEPTED)
        return "unnamed", "unnamed"
    name = job_name(text)
    if not NAME.fullmatch(name):
        root.error("name", f"{shown(text)} is not a valid project name", NAME_ACCEPTED)
        return "unnamed", "unnamed"
    if name != text and (chosen or written):
        reading.note("name", f"the job is named {name}", Weight.QUIET)
    return name, compose_name(text)


def compose_name(text: str) -> str:
    """Normalize a project's name as Docker Compose does."""
    return _NOT_IN_PROJECTS.sub("", text.lower()).lstrip("_-")


def _active_services(reading: Reading, services: dict[str, tuple[str, object]]) -> list[str]:
    """Return the names of the services that the active profiles enable."""
    requested = reading.inputs.profiles
    if not requested:
        text = (reading.inputs.variables or {}).get(PROFILES_VARIABLE, "")
        requested = tuple(profile.strip() for profile in text.split(","))
    active = set(requested)
    for_tool = _with_dependencies(services, reading.inputs.tool)
    known: dict[str, None] = {}
    active_services = []
    for name, (path, tree) in services.items():
        profiles = tree.get("profiles") if isinstance(tree, dict) else None
        if profiles is not None and not isinstance(profiles, list):
            reading.errors.add(join(path, "profiles"), f"must be a list, not {kind(profiles)}")
        elif profiles:
            known |= dict.fromkeys(map(str, profiles))
            is_active = "*" in active or active.intersection(map(str, profiles))
            if not is_active and name not in for_tool:
                profile_names = _format_profiles(profiles)
                problem = f"is skipped: none of its profiles ({profile_names}) is active"
                reading.note(path, problem, Weight.WARNING if _has_schedule(tree) else Weight.QUIET)
                if PROFILES_VARIABLE not in (reading.inputs.variables or {}):
                    reading.uses.assumed.setdefault(PROFILES_VARIABLE, f"{path} is skipped")
                continue
        active_services.append(name)
    for profile in requested:
        if profile and profile != "*" and profile not in known:
            available = (
                f"available profiles: {_format_profiles(list(known))}"
                if known
                else "the project defines no profiles"
            )
            reading.note("profiles", f"no service has the profile {shown(profile)}; {available}")
    return active_services


def _with_dependencies(services: dict[str, tuple[str, object]], name: str) -> list[object]:
    """Return the name, and those in the `depends_on` of the service that has it."""
    _, tree = services.get(name, ("", None))
    needed = tree.get("depends_on") if isinstance(tree, dict) else None
    return [name, *(needed if isinstance(needed, list | dict) else ())]


def _container_names(services: dict[str, object]) -> dict[str, str]:
    """Map each `container_name` to the name of its service."""
    return {
        str(tree["container_name"]): name
        for name, tree in services.items()
        if isinstance(tree, dict) and tree.get("container_name")
    }


def _profiles_of(service: object) -> tuple[str, ...]:
    profiles = service.get("profiles") if isinstance(service, dict) else None
    return tuple(map(str, profiles[:8])) if isinstance(profiles, list) else ()


def _format_profiles(profiles: Sequence[object]) -> str:
    return ", ".join(str(profile)[:40] for profile in profiles[:8])


def _type(
    reading: Reading, root: ComposeSection, services: dict[str, tuple[str, object]]
) -> object:
    """Return the job's type, from x-cube or else from the deploy.mode that all services share.

    If the modes differ, the type is "service", and each group specifies whether it runs on every
    node or runs to completion.
    """
    x_cube = root.raw("x-cube")
    requested = x_cube.get("type") if isinstance(x_cube, dict) else None
    types: dict[str, None] = {}
    for name, (path, tree) in services.items():
        inner = tree.get("deploy") if isinstance(tree, dict) else None
        mode = inner.get("mode") if isinstance(inner, dict) else None
        mode = None if mode == "" else mode  # an unset variable
        where = f"{path}.deploy.mode"
        if mode is not None and (not isinstance(mode, str) or mode not in deploy.MODES):
            accepted = f"accepted: {', '.join(deploy.MODES)}"
            reading.errors.add(where, f"{shown(mode)} is not accepted", accepted)
        elif isinstance(mode, str) and mode != "replicated":
            reading.modes[group_name(name)] = (mode, where)
        if mode == "global" and isinstance(tree, dict) and tree.get("pre_start"):
            types["service"] = None  # a system job cannot have one-shot groups
        types[deploy.MODES.get(mode if isinstance(mode, str) else "replicated", "service")] = None
    type_ = next(iter(types)) if len(types) == 1 else "service"
    if requested in (None, "service", type_) or (type_ == "service" and not reading.modes):
        return requested or type_
    reading.errors.add("x-cube.type", f"conflicts with deploy.mode, which implies type {type_}")
    return requested


def _groups(reading: Reading, names: list[str]) -> dict[str, str]:
    """Map service names to group names, and report an error if two services collide."""
    groups: dict[str, str] = {}
    owners: dict[str, str] = {}
    for name in names:
        group = group_name(name)
        path = join("services", name)
        if group in owners:
            reading.errors.add(
                path,
                f"conflicts with {owners[group]}, because both would be named {group} in Cube",
                "rename one of the services",
            )
        elif group != name:
            topic = "some services are renamed in Cube: {}"
            reading.note(path, f"is named {group} in Cube", Weight.QUIET, topic, group)
        owners.setdefault(group, name)
        groups[name] = group
    return groups


def _volumes(root: ComposeSection, project: str) -> dict[str, str]:
    """Map the file's volume keys to volume names, using Docker Compose's PROJECT_NAME format."""
    volumes = {}
    used = sources_by_user(root.reading)
    for path, name, tree in root.named("volumes"):
        inner = ComposeSection(root.reading, path, "volume", tree)
        given, is_external = inner.name()
        volumes[name] = given or (name if is_external else storage_name(f"{project}_{name}"))
        if is_external:
            root.reading.external_volumes.add(volumes[name])
        users = sum(name in sources for sources in used)
        if users and (mount := driver_mount(inner, name, users)):
            root.reading.driver_mounts[name] = mount
        elif users:
            root.reading.volume_owners[volumes[name]] = name
    return volumes


def _read_volume_options(root: ComposeSection, volumes: dict[str, str]) -> None:
    """Copy the `x-cube` options of top-level volumes into the job, skipping unmounted volumes."""
    reading = root.reading
    mounted = {str(mount.get("source")) for _, mounts in reading.mounts() for mount in mounts}
    for path, name, tree in root.named("volumes"):
        x_cube = tree.get("x-cube") if isinstance(tree, dict) else None
        if volumes[name] in mounted:
            if volumes[name] in reading.external_volumes:
                reading.put(("volumes", volumes[name], "external"), True, f"{path}.external")
            _merge_x_cube(reading, ("volumes", volumes[name]), x_cube, f"{path}.x-cube")
        elif x_cube and name in reading.driver_mounts:
            problem = "Cube does not back up, move or copy a volume with driver_opts"
            reading.errors.add(f"{path}.x-cube", problem, "remove x-cube from this volume")
        elif x_cube:
            sentence = "has no effect: no active service mounts the volume"
            reading.note(f"{path}.x-cube", sentence, Weight.NOTE)


def rename_volumes(spec: JobSpec, names: dict[str, str]) -> JobSpec:
    """Return the job with each volume in `names` renamed to the corresponding value."""

    def renamed(mount: MountSpec) -> MountSpec:
        source = names.get(mount.source) if mount.type is MountType.VOLUME else None
        return msgspec.structs.replace(mount, source=source or mount.source)

    groups = {
        name: msgspec.structs.replace(group, mounts=tuple(map(renamed, group.mounts)))
        for name, group in spec.groups.items()
    }
    volumes = {names.get(name, name): item for name, item in spec.volumes.items()}
    return msgspec.structs.replace(spec, groups=groups, volumes=volumes)


def yield_taken_sites(composed: Composed, refusals: Sites) -> tuple[Composed, list[str]]:
    """Return the job without the converted sites that it may not have, and a warning for each.

    The cluster would reject the whole job because of such a site.
    """
    job = composed.spec
    sites = [site for name in composed.routed for site in job.groups[name].ingress]
    refused = {site: refusals[site] for site in sites if site in refusals}
    spec, warnings = withdraw(job, refused)
    groups = spec.groups | {
        name: msgspec.structs.replace(spec.groups[name], ports=ports)
        for name, ports in composed.routed.items()
        if not spec.groups[name].ingress
    }
    spec = msgspec.structs.replace(spec, groups=groups)
    return msgspec.structs.replace(composed, spec=spec), warnings


def _share_volumes(reading: Reading) -> None:
    """Mark a volume as shared if several services mount it, so that they run on the same node."""
    mounted: dict[str, list[dict[str, object]]] = {}
    for group, found in reading.mounts():
        if group.get("everywhere") is True:
            continue  # a group that runs on every node has a separate volume on each node
        own: dict[str, list[dict[str, object]]] = {}
        for mount in found:
            is_device = mount.get("fs_type") not in (None, *NETWORK_FS_TYPES)
            if mount.get("type") == "volume" or mount.get("create") or is_device:
                own.setdefault(str(mount.get("source")), []).append(mount)
        for source, mounts in own.items():
            if source in mounted:
                for mount in (*mounted[source], *mounts):
                    mount["shared"] = True
            mounted.setdefault(source, []).extend(mounts)


def _merge_x_cube(reading: Reading, path: tuple[str, ...], tree: object, origin: str) -> None:
    """Merge `x-cube` into the converted job. Maps are merged by key, and other values are replaced."""
    if tree is None:
        return
    if not isinstance(tree, dict):
        reading.errors.add(origin, f"must be a map, not {kind(tree)}")
        return
    stack = [(path, tree, origin)]
    while stack:
        at, inner, where = stack.pop()
        for key, value in inner.items():
            job_path = (*at, key)
            source_path = join(where, key)
            if isinstance(value, dict) and isinstance(reading.get(job_path), dict | None):
                reading.origins.setdefault(reduce(join, job_path, ""), source_path)
                stack.append((job_path, value, source_path))
                if not value:
                    reading.put(job_path, {}, source_path)
            else:
                reading.put(job_path, value, source_path)


def _apply_modes(reading: Reading) -> None:
    """Apply each service's deploy.mode to its group, for jobs that mix several modes."""
    for group, (mode, path) in reading.modes.items():
        if reading.get(("groups", group)) is None:
            continue
        if mode in deploy.GLOBAL_MODES:
            reading.put(("groups", group, "everywhere"), True, path)
        if mode in deploy.JOB_MODES:
            reading.one_shots.setdefault(group, path)


def _has_schedule(service: object) -> bool:
    x_cube = service.get("x-cube") if isinstance(service, dict) else None
    return isinstance(x_cube, dict) and x_cube.get("cron") is not None


def _leave_out_for_schedule(group: GroupDraft, path: str, service: dict[str, object]) -> None:
    """Drop what `docker compose run` ignores too, if the service has a schedule.

    Such keys often come from an anchor that the service shares with a server.
    """
    tree = group.reading.get(("groups", group.name))
    if not (_has_schedule(service) and isinstance(tree, dict)):
        return
    if service.get("pre_start"):
        hint = "run these commands in the service's own command"
        group.reading.errors.add(join(path, "pre_start"), "conflicts with x-cube.cron", hint)
    for key in ("restart", "ports", "healthcheck", "post_start", "pre_stop"):
        if service.get(key) and service[key] != "no":
            sentence = "is ignored, because the service runs on a schedule"
            group.reading.note(join(path, key), sentence, Weight.NOTE)
    for key in ("restart", "ports", "checks"):
        tree.pop(key, None)
    if tree.get("count") in (0, 1):  # 0 keeps Docker Compose from starting the service
        del tree["count"]
    group.put("restart.policy", "never", path)


def _asks_for_restarts(service: dict[str, object]) -> bool:
    places = (service, "restart"), (service.get("deploy"), "restart_policy")
    return any(
        isinstance(tree, dict) and tree.get(key) is not None
        for tree, key in (*places, (service.get("x-cube"), "restart"))
    )


def _mark_one_shots(reading: Reading, known: ProjectDefinitions) -> None:
    """Mark a service as a one-shot group if another service waits for it to complete."""
    for group, path in reading.one_shots.items():
        policy = ("groups", group, "restart", "policy")
        if known.is_batch or reading.get(("groups", group)) is None:
            continue
        reading.put(("groups", group, "one_shot"), True, path)
        # Swarm-style jobs are an exception, because Docker Swarm retries failed jobs.
        is_swarm_job = reading.modes.get(group, ("", ""))[0] in deploy.JOB_MODES
        if group in reading.without_restart and not is_swarm_job:
            reading.put(policy, "never", path)  # a migration that failed halfway must not run again
        elif reading.get(policy) == "always":
            reading.put(policy, "on-failure", reading.origin(".".join(policy)))


def _use_docker_timing(reading: Reading, known: ProjectDefinitions) -> None:
    """Apply Docker's restart timing, except to batch and cron jobs, which must fail at some point."""
    for name, group in reading.groups.items():
        if not known.is_batch and reading.get(("groups", group)) is not None:
            deploy.use_docker_timing(GroupDraft(reading, group), reading.services[name][0])


def _spec(reading: Reading) -> JobSpec:
    """Return the JobSpec, or raise a BadConfig that lists all conversion and validation errors."""
    errors = list(reading.errors.found)
    taken = [error.path for error in errors]
    spec = None
    try:
        spec = parse_tree(reading.job, COMPOSE_FILE)
    except BadConfig as bad:
        for error in bad.errors:
            path = reading.errors.at(reading.origin(error.path))
            if not any(_within(path, other) or _within(other, path) for other in taken):
                errors.append(ConfigError(path, error.problem, _hint(error)))
    if errors:
        more = len(errors) - ERRORS_MAX + reading.errors.more
        errors = errors[:ERRORS_MAX]
        if more > 0:
            errors.append(ConfigError(FILE, f"and {more} more errors"))
        raise BadConfig(errors)
    assert spec is not None
    return spec


def _hint(error: ConfigError) -> str:
    """Return the error's hint, or say where a service's misplaced key belongs."""
    key = error.path.split(".", 2)[-1] if error.path.startswith("groups.") else ""
    if not error.is_unknown_key or key not in _VOLUME_KEYS:
        return error.hint
    return _MOVE_TO_TOP if key in _JOB_KEYS else _MOVE_TO_VOLUME


def _within(path: str, other: str) -> bool:
    return path == other or path.startswith((f"{other}.", f"{other}["))
