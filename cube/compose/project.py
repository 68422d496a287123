"""A compose file as a JobSpec: its top level, and what becomes of all of it together."""

from __future__ import annotations

import re
from collections.abc import Container, Sequence
from functools import reduce

import msgspec

from cube.compose import deploy
from cube.compose.assemble import DOTENV, Assembly, ComposeFile
from cube.compose.builds import in_order
from cube.compose.dotenv import read_dotenv
from cube.compose.mounts import writable_paths
from cube.compose.network import Name, put_names, read_top_networks
from cube.compose.notes import Weight, in_short
from cube.compose.placed import places, plain
from cube.compose.preparation import Build, ValueToStore
from cube.compose.section import ComposeSection, Reading, job_name, kept_name
from cube.compose.service import Known, group_name, read_service
from cube.compose.stored_values import read_values, stored_names
from cube.compose.surroundings import Surroundings
from cube.jobfile.group import NAME, NAME_ACCEPTED
from cube.jobfile.read import parse_tree
from cube.model.errors import BadConfig, ConfigError
from cube.model.job import GROUPS_MAX, JobSpec, MountSpec, MountType
from cube.model.parsing.tree_reader import ERRORS_MAX, join, kind, shown
from cube.model.parsing.tree_text import FILE
from cube.model.storage.stored_values import StoredKind

FILES_MAX = 64  # that a project reads besides those that are named on the command line
LOOKS_MAX = 256  # paths that services mount
PROJECT_VARIABLE = "COMPOSE_PROJECT_NAME"
_NOT_IN_PROJECTS = re.compile(r"[^a-z0-9_-]")
_JOB_KEYS = ("name", "type", "priority", "meta", "cron")


class Composed(msgspec.Struct, frozen=True):
    """A job, and what of the file it does not do, as `path: sentence`. `warnings`: what is shown of it.
    `to_store`: what has to be stored before the job is submitted, sorted."""

    spec: JobSpec
    notes: tuple[str, ...]
    warnings: tuple[str, ...] = ()
    to_store: tuple[ValueToStore, ...] = ()
    builds: tuple[Build, ...] = ()  # in the order in which they can be made
    former_volumes: dict[str, str] = {}  # see keep_volume_names()


class FilesWanted(msgspec.Struct, frozen=True):
    """What has to be read first. `paths`: as the compose file names them. `mounted`: what services mount,
    by its path from the compose file's directory (Surroundings.mounted)."""

    paths: tuple[str, ...]
    mounted: tuple[str, ...] = ()


API = Surroundings()  # that of a body: no files, no environment


def parse_compose(data: bytes, inputs: Surroundings = API) -> Composed | FilesWanted:
    """The job that a compose file describes. Raises BadConfig with every error of the file."""
    return parse_project((ComposeFile(data),), inputs)


def parse_project(
    files: tuple[ComposeFile, ...], inputs: Surroundings = API
) -> Composed | FilesWanted:
    """The job that these files describe, each merged over those before it. Raises BadConfig with every
    error of all files; errors in the first one have no file in their paths."""
    assert files
    if inputs.directory and DOTENV not in inputs.files:
        return FilesWanted((DOTENV,))
    inputs = _with_dotenv(inputs)
    reading, tree = _assemble(files, inputs)
    if inputs.variables is not None and not inputs.variables.get(PROJECT_VARIABLE):
        # As with Docker Compose, the files may use the project's name however it was chosen.
        name = tree.get("name")
        name = name if isinstance(name, str) and name else inputs.project
        variables = {**inputs.variables, PROJECT_VARIABLE: compose_name(name)}
        if any(PROJECT_VARIABLE.encode() in data for data in _texts(files, inputs)):
            reading, tree = _assemble(files, msgspec.structs.replace(inputs, variables=variables))
    _read(reading, tree, (inputs.variables or {}).get(PROJECT_VARIABLE, ""))
    if reading.wanted or reading.looks:
        missing = tuple(reading.wanted)
        if len(missing) + len(inputs.files) > FILES_MAX:
            raise BadConfig([ConfigError(FILE, f"names more than {FILES_MAX} other files")])
        if len(reading.looks) + len(inputs.mounted) > LOOKS_MAX:
            raise BadConfig([ConfigError(FILE, f"mounts more than {LOOKS_MAX} paths beside it")])
        return FilesWanted(missing, tuple(reading.looks))
    builds = in_order(reading, reading.builds)
    spec = _spec(reading)
    notes = tuple(f"{note.path}: {note.sentence}" for note in reading.notes)
    to_store = tuple(reading.to_store[ref] for ref in sorted(reading.to_store))
    return Composed(spec, notes, in_short(reading.notes), to_store, builds, reading.former_volumes)


def _assemble(
    files: tuple[ComposeFile, ...], inputs: Surroundings
) -> tuple[Reading, dict[str, object]]:
    """Merge the files into one tree. Raises BadConfig if nothing can be read."""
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


def _texts(files: tuple[ComposeFile, ...], inputs: Surroundings) -> list[bytes]:
    return [*(file.data for file in files), *filter(None, inputs.files.values())]


def _with_dotenv(inputs: Surroundings) -> Surroundings:
    """The variables of `.env` come under those of the environment."""
    data = inputs.files.get(DOTENV)
    if data is None:
        return inputs
    reading = Reading(inputs)
    found = read_dotenv(DOTENV, data, inputs.variables, reading.errors)
    reading.errors.raise_if_any()
    below = {name: value for name, value in found.items() if value is not None}
    return msgspec.structs.replace(inputs, variables={**below, **(inputs.variables or {})})


def _read(reading: Reading, tree: dict[str, object], chosen_name: str) -> None:
    root = ComposeSection(reading, "", "top level", tree)
    reading.origins["groups"] = "services"
    project, volume_prefix = _name(reading, root, chosen_name)
    reading.put(("name",), project, "name")
    services = {name: (path, inner) for path, name, inner in root.named("services")}
    if not services and (root.raw("services") is None or root.raw("services") == {}):
        root.error("services", "at least one is required")
    if len(services) > GROUPS_MAX:
        root.error("services", f"has {len(services)} services; at most {GROUPS_MAX} are accepted")
        return
    on = _with_profiles(reading, services)
    if services and not on:
        hint = "--profile NAME (or COMPOSE_PROFILES=NAME) makes one active"
        root.error("services", "each is left out by its profiles", hint)
    type_ = _type(reading, root, {name: services[name] for name in on})
    groups = _groups(reading, on)
    # Inactive services count too, so that a profile does not change the kind of storage.
    reading.writable_paths.update(*(writable_paths(inner) for _, inner in services.values()))
    known = Known(
        project=project,
        groups=groups,
        left_out={name: _profiles_of(services[name][1]) for name in services if name not in on},
        volumes=_volumes(root, volume_prefix, project),
        stored={f"{which}s": stored_names(root, which, project) for which in StoredKind},
        networks=read_top_networks(root, project),
        secrets={name: inner for _, name, inner in root.named("secrets")},
        is_batch=type_ in ("batch", "cron"),
    )
    reading.put(("type",), type_, "x-cube.type")
    names: list[Name] = []
    for name in on:
        path, inner = services[name]
        if inner is None:
            reading.errors.add(path, "is empty", "write image: …")
            continue
        names += read_service(reading, path, name, inner, known)
        if isinstance(inner, dict):
            _x_cube(reading, ("groups", groups[name]), inner.get("x-cube"), f"{path}.x-cube")
            if not _asks_for_restarts(inner):
                reading.without_restart.add(groups[name])
    put_names(reading, names, groups)
    if type_ == "service":
        _modes(reading)
    _one_shots(reading, known)
    x_cube = root.raw("x-cube")
    if isinstance(x_cube, dict):
        for key in x_cube:
            if key not in _JOB_KEYS:
                hint = "what belongs to a group stands in x-cube of its service"
                reading.errors.add(join("x-cube", key), "unknown key", hint)
        x_cube = {key: value for key, value in x_cube.items() if key in _JOB_KEYS}
        if chosen_name:
            x_cube.pop("name", None)
    _x_cube(reading, (), x_cube, "x-cube")
    if type_ != "system":  # which has a task on every node, each with volumes of its own
        _share_volumes(reading)
    for which in StoredKind:
        read_values(root, which, known.stored[f"{which}s"])


def _name(reading: Reading, root: ComposeSection, chosen: str) -> tuple[str, str]:
    """Return the job's name, and the project's name as Docker Compose has it.

    `chosen` comes from --project or COMPOSE_PROJECT_NAME. It wins over the file, which wins over the
    directory: https://docs.docker.com/compose/how-tos/project-name/
    """
    x_cube = root.raw("x-cube")
    written = root.text("name")
    if not chosen and isinstance(x_cube, dict) and isinstance(x_cube.get("name"), str):
        return x_cube["name"], x_cube["name"]
    text = chosen or written or reading.inputs.project
    if not text:
        root.error("name", "is required by the API", NAME_ACCEPTED)
        return "unnamed", "unnamed"
    name = job_name(text)
    if not NAME.fullmatch(name):
        root.error("name", f"{shown(text)} is not a name for a job", NAME_ACCEPTED)
        return "unnamed", "unnamed"
    if name != text and (chosen or written):
        reading.note("name", f"the job is called {name}", Weight.QUIET)
    return name, compose_name(text)


def compose_name(text: str) -> str:
    """Normalize a project's name as Docker Compose does."""
    return _NOT_IN_PROJECTS.sub("", text.lower()).lstrip("_-")


def _with_profiles(reading: Reading, services: dict[str, tuple[str, object]]) -> list[str]:
    """The services that no profile leaves out."""
    asked = reading.inputs.profiles
    if not asked:
        text = (reading.inputs.variables or {}).get("COMPOSE_PROFILES", "")
        asked = tuple(word.strip() for word in text.split(","))
    active = set(asked)
    known: dict[str, None] = {}
    on = []
    for name, (path, tree) in services.items():
        profiles = tree.get("profiles") if isinstance(tree, dict) else None
        if profiles is not None and not isinstance(profiles, list):
            reading.errors.add(join(path, "profiles"), f"must be a list, not {kind(profiles)}")
        elif profiles:
            known |= dict.fromkeys(map(str, profiles))
            if "*" not in active and not active.intersection(map(str, profiles)):
                words = _profile_words(profiles)
                problem = f"is left out: none of its profiles ({words}) is active"
                reading.note(path, problem, Weight.QUIET)
                continue
        on.append(name)
    for word in asked:
        if word and word != "*" and word not in known:
            there = f"there are {_profile_words(list(known))}" if known else "there are none"
            reading.note("profiles", f"no service has the profile {shown(word)}; {there}")
    return on


def _profiles_of(service: object) -> tuple[str, ...]:
    profiles = service.get("profiles") if isinstance(service, dict) else None
    return tuple(map(str, profiles[:8])) if isinstance(profiles, list) else ()


def _profile_words(profiles: Sequence[object]) -> str:
    return ", ".join(str(word)[:40] for word in profiles[:8])


def _type(
    reading: Reading, root: ComposeSection, services: dict[str, tuple[str, object]]
) -> object:
    """The job's type: what x-cube says, else what deploy.mode of all services says. Where they differ it
    is a service, and each group says for itself that it runs everywhere, or ends."""
    x_cube = root.raw("x-cube")
    asked = x_cube.get("type") if isinstance(x_cube, dict) else None
    types: dict[str, None] = {}
    for name, (path, tree) in services.items():
        inner = tree.get("deploy") if isinstance(tree, dict) else None
        mode = inner.get("mode") if isinstance(inner, dict) else None
        where = f"{path}.deploy.mode"
        if mode is not None and (not isinstance(mode, str) or mode not in deploy.MODES):
            accepted = f"accepted: {', '.join(deploy.MODES)}"
            reading.errors.add(where, f"{shown(mode)} is not accepted", accepted)
        elif isinstance(mode, str) and mode != "replicated":
            reading.modes[group_name(name)] = (mode, where)
        types[deploy.MODES.get(mode if isinstance(mode, str) else "replicated", "service")] = None
    type_ = next(iter(types)) if len(types) == 1 else "service"
    if asked in (None, "service", type_) or (type_ == "service" and not reading.modes):
        return asked or type_
    reading.errors.add("x-cube.type", f"conflicts with deploy.mode, which makes it {type_}")
    return asked


def _groups(reading: Reading, names: list[str]) -> dict[str, str]:
    """Service to group. Two services never become one group."""
    groups: dict[str, str] = {}
    owners: dict[str, str] = {}
    for name in names:
        group = group_name(name)
        path = join("services", name)
        if group in owners:
            reading.errors.add(
                path,
                f"would be called {group} in Cube, as {owners[group]} is",
                "give it another name",
            )
        elif group != name:
            reading.note(path, f"is called {group} in Cube", Weight.QUIET)
        owners.setdefault(group, name)
        groups[name] = group
    return groups


def _volumes(root: ComposeSection, project: str, job: str) -> dict[str, str]:
    """Name in the file to the volume's name, as Docker Compose makes it: PROJECT_NAME."""
    found = {}
    for path, name, tree in root.named("volumes"):
        inner = ComposeSection(root.reading, path, "volume", tree)
        given, is_external = inner.name()
        if is_external:
            problem = "a node that lacks it gets a new one, which is empty"
            root.reading.note(path, problem, Weight.DANGER)
        found[name] = given or (name if is_external else kept_name(f"{project}_{name}"))
        if not given and not is_external and project != job:
            root.reading.former_volumes[found[name]] = kept_name(f"{job}_{name}")
    return found


def keep_volume_names(composed: Composed, existing: Container[str]) -> Composed:
    """Return the job with the former names of those volumes that exist only under that name.

    Releases up to 0.2.0 named volumes after the job (`my-shop_data`), and not after the project
    (`my_shop_data`). Changing the name would give such a job a new, empty volume.
    """
    kept = {
        name: former
        for name, former in composed.former_volumes.items()
        if former in existing and name not in existing
    }
    if not kept:
        return composed

    def renamed(mount: MountSpec) -> MountSpec:
        source = kept.get(mount.source) if mount.type is MountType.VOLUME else None
        return msgspec.structs.replace(mount, source=source or mount.source)

    groups = {
        name: msgspec.structs.replace(group, mounts=tuple(map(renamed, group.mounts)))
        for name, group in composed.spec.groups.items()
    }
    return msgspec.structs.replace(
        composed, spec=msgspec.structs.replace(composed.spec, groups=groups)
    )


def _share_volumes(reading: Reading) -> None:
    """What several services mount is one volume: they are placed where it is."""
    mounted: dict[str, list[dict[str, object]]] = {}
    for group, found in reading.mounts():
        if group.get("everywhere") is True:
            continue  # it has a volume of its own on each node
        own: dict[str, list[dict[str, object]]] = {}
        for mount in found:
            if mount.get("type") == "volume" or mount.get("create"):
                own.setdefault(str(mount.get("source")), []).append(mount)
        for source, mounts in own.items():
            if source in mounted:
                for mount in (*mounted[source], *mounts):
                    mount["shared"] = True
            mounted.setdefault(source, []).extend(mounts)


def _x_cube(reading: Reading, path: tuple[str, ...], tree: object, origin: str) -> None:
    """What x-cube says is merged over the rest: maps key by key, everything else as a whole."""
    if tree is None:
        return
    if not isinstance(tree, dict):
        reading.errors.add(origin, f"must be a map, not {kind(tree)}")
        return
    stack = [(path, tree, origin)]
    while stack:
        at, inner, where = stack.pop()
        for key, value in inner.items():
            here, there = (*at, key), join(where, key)
            if isinstance(value, dict) and isinstance(reading.get(here), dict | None):
                reading.origins.setdefault(reduce(join, here, ""), there)
                stack.append((here, value, there))
                if not value:
                    reading.put(here, {}, there)
            else:
                reading.put(here, value, there)


def _modes(reading: Reading) -> None:
    """Of services in a job with others of another mode."""
    for group, (mode, path) in reading.modes.items():
        if reading.get(("groups", group)) is None:
            continue
        if mode in deploy.EVERYWHERE:
            reading.put(("groups", group, "everywhere"), True, path)
        if mode in deploy.JOBS:
            reading.one_shots.setdefault(group, path)


def _asks_for_restarts(service: dict[str, object]) -> bool:
    places = (service, "restart"), (service.get("deploy"), "restart_policy")
    return any(
        isinstance(tree, dict) and tree.get(key) is not None
        for tree, key in (*places, (service.get("x-cube"), "restart"))
    )


def _one_shots(reading: Reading, known: Known) -> None:
    """Services whose end others wait for end, and are done then."""
    for group, path in reading.one_shots.items():
        policy = ("groups", group, "restart", "policy")
        if known.is_batch or reading.get(("groups", group)) is None:
            continue
        reading.put(("groups", group, "one_shot"), True, path)
        is_swarm_job = reading.modes.get(group, ("", ""))[0] in deploy.JOBS  # which Swarm retries
        if group in reading.without_restart and not is_swarm_job:
            reading.put(policy, "never", path)  # a migration that failed halfway must not run again
        elif reading.get(policy) == "always":
            reading.put(policy, "on-failure", reading.origin(".".join(policy)))


def _spec(reading: Reading) -> JobSpec:
    """The job. Raises BadConfig with what was wrong so far, and what is wrong with the job."""
    found = list(reading.errors.found)
    taken = [error.path for error in found]
    spec = None
    try:
        spec = parse_tree(reading.job)
    except BadConfig as bad:
        for error in bad.errors:
            path = reading.errors.at(reading.origin(error.path))
            if not any(_within(path, other) or _within(other, path) for other in taken):
                found.append(ConfigError(path, error.problem, error.hint))
    if found:
        more = len(found) - ERRORS_MAX + reading.errors.more
        found = found[:ERRORS_MAX]
        if more > 0:
            found.append(ConfigError(FILE, f"and {more} more errors"))
        raise BadConfig(found)
    assert spec is not None
    return spec


def _within(path: str, other: str) -> bool:
    return path == other or path.startswith((f"{other}.", f"{other}["))
