"""Give each member of a quorum its own copy of a project path that they all mount without `:ro`.

A shared volume would put the members on one node. Sharing is kept wherever one service may write
for another: an empty path, a service that prepares it, or the web and the worker of an application.
cube.data.specs.peers says who the peers are. This module decides only whether a path is safe to split.
"""

import posixpath
from collections import Counter

from cube.compose.hostpaths import has_content, is_nested, own_copy_name, path_name
from cube.compose.mounts import listed_mounts
from cube.compose.notes import NAMES_MAX
from cube.compose.section import Reading
from cube.compose.service import group_name
from cube.data.specs.peers import Candidate, OwnStorage, families
from cube.data.specs.project_files import FILE_VOLUME_SUFFIX
from cube.data.specs.quorums import QUORUM_MIN, numbered_alike, unnumbered
from cube.model.parsing.tree_reader import shown
from cube.model.storage.volumes import plain_path
from cube.model.units import listed

Services = dict[str, dict[str, object]]
_OWN = (
    "services that appear to be members of a cluster each get their own copy of {}, so that they "
    "can run on different nodes; add :ro, or use a named volume if they must see each other's "
    "writes"
)
_KEPT = (
    "the services that mount {} stay on one node, because they already share its volume; add :ro "
    "if they only read it"
)


def choose_own_copies(reading: Reading) -> None:
    """Fill `reading.copied_for_each`. A path whose shared volume exists stays shared."""
    if not reading.local_paths <= reading.inputs.mounted.keys():
        return
    services = {n: tree for n, (_, tree) in reading.services.items() if isinstance(tree, dict)}
    for path in sorted(reading.writable_paths):
        mounted = reading.inputs.mounted[path]
        if mounted is None or not has_content(mounted) or is_nested(reading, path):
            continue
        names = _peers_writing(reading, services, path, is_file=not mounted.is_directory)
        if not (active := [name for name in names if name in reading.groups]):
            continue
        at = f"{reading.services[active[0]][0]}.volumes"
        existing = reading.inputs.volumes
        shared = path_name(reading.project, path)
        shared += "" if mounted.is_directory else FILE_VOLUME_SUFFIX
        own = {own_copy_name(shared, group_name(name)) for name in names}
        is_kept = shared in existing and existing.isdisjoint(own)
        topic = _KEPT if is_kept else _OWN
        subject = f"{shown(path)} ({listed(active, NAMES_MAX)})"
        reading.note(at, topic.format(subject), topic=topic, subject=subject)
        if not is_kept:
            reading.copied_for_each.add(path)


def _peers_writing(reading: Reading, services: Services, path: str, *, is_file: bool) -> list[str]:
    """Return the services that may write to the path if they are all peers, and otherwise []."""
    uses = [
        (name, plain_path(target), is_writable)
        for name, tree in services.items()
        for source, target, is_writable in listed_mounts(tree)
        if _normal(source) == path
    ]
    targets = {name: target for name, target, is_writable in uses if is_writable}
    writers = {name: services[name] for name in targets}
    readers = {name for name, _, is_writable in uses if not is_writable}
    if len(writers) < 2 or len(set(targets.values())) > 1 or readers & writers.keys():
        return []
    if _is_passed_on(reading, writers, path):
        return []
    for family in families({name: _candidate(tree) for name, tree in writers.items()}):
        if family.keys() == writers.keys() and _is_safe_to_split(family, writers, is_file=is_file):
            return list(writers)
    return []


def _candidate(service: dict[str, object]) -> Candidate:
    # Under Docker Compose, services that name the same source always share it.
    sources = frozenset(source for source, _ in _writable_mounts(service))
    if isinstance(image := service.get("image"), str):
        return Candidate(image=image, written=sources, shared=sources)
    return Candidate(image="", build=str(service.get("build")), written=sources, shared=sources)


def _is_safe_to_split(family: OwnStorage, writers: Services, *, is_file: bool) -> bool:
    """Return True if the writers evidently have the same role, so that none writes for another."""
    alike = (series for series in numbered_alike(family) if len(series) > 1)
    numbered = {name for series in alike for name in series if unnumbered(name) != name}
    matching = _with_matching_data(family, writers)
    if is_file:
        return numbered | matching == family.keys()
    # A directory needs more evidence, because web1 and web2 may keep their uploads in it.
    is_alike = numbered == matching or len(set(map(_program, writers.values()))) == 1
    return is_alike and matching == family.keys() and len(family) >= QUORUM_MIN


def _normal(source: str) -> str:
    return posixpath.normpath(source) if source.startswith(".") else f"volume {source}"


def _is_passed_on(reading: Reading, writers: Services, path: str) -> bool:
    """Return True if `volumes_from` or a named volume's `device` also leads to the path."""
    for _, tree in reading.services.values():
        items = tree.get("volumes_from") if isinstance(tree, dict) else None
        if isinstance(items, list) and any(str(one).partition(":")[0] in writers for one in items):
            return True
    return any(_normal(str(one.get("source"))) == path for one in reading.driver_mounts.values())


def _program(service: dict[str, object]) -> str:
    """Return the entrypoint and the first word of the command, unless that is an option."""
    command = service.get("command") or ""
    words = list(map(str, command)) if isinstance(command, list) else str(command).split()
    # A shell says nothing about what it runs.
    first = words if "-c" in words[1:2] and words[0].endswith("sh") else words[:1]
    return str([service.get("entrypoint"), *(one for one in first if not one.startswith("-"))])


def _writable_mounts(service: dict[str, object]) -> list[tuple[str, str]]:
    """Return the source and target of each mount without `:ro`."""
    return [
        (_normal(source), plain_path(target))
        for source, target, is_writable in listed_mounts(service)
        if is_writable and target
    ]


def _with_matching_data(family: OwnStorage, services: Services) -> set[str]:
    """Return the peers that mount their own data at the same target as another peer."""
    own = {
        (name, target)
        for name, tree in services.items()
        for source, target in _writable_mounts(tree)
        if source in family[name]
    }
    owners = Counter(target for _, target in own)
    return {name for name, target in own if owners[target] > 1}
