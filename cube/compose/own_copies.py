"""Give each member of a quorum its own copy of a project path that they all mount without `:ro`.

A shared volume would put the members on one node. Sharing is kept wherever one service may write
for another: an empty path, a service that prepares it, or the web and the worker of an application.
The scheduler recognises peers in a similar way (cube.scheduler.peers), but only in a finished job.
"""

from __future__ import annotations

import posixpath
from collections import Counter

from cube.compose.hostpaths import has_content, is_nested, own_copy_name, path_name
from cube.compose.mounts import listed_mounts
from cube.compose.notes import NAMES_MAX
from cube.compose.section import Reading
from cube.compose.service import group_name
from cube.model.images.references import canonical, repository
from cube.model.numbering import QUORUM_MIN, unnumbered
from cube.model.parsing.tree_reader import shown
from cube.model.storage.copies import FILE_VOLUME_SUFFIX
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
        at, existing = f"{reading.services[active[0]][0]}.volumes", reading.inputs.volumes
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
    if len(set(map(_image, writers.values()))) > 1 or _is_passed_on(reading, writers, path):
        return []
    stems = Counter(map(unnumbered, writers))
    numbered = {
        name for name in writers if unnumbered(name) != name and stems[unnumbered(name)] > 1
    }
    keeping = _with_own_data(writers)
    if is_file:
        are_peers = numbered | keeping == writers.keys()
    else:  # web1 and web2 may keep their uploads in the directory
        is_alike = numbered == keeping or len(set(map(_program, writers.values()))) == 1
        are_peers = is_alike and keeping == writers.keys() and len(writers) >= QUORUM_MIN
    return list(writers) if are_peers else []


def _normal(source: str) -> str:
    return posixpath.normpath(source) if source.startswith(".") else f"volume {source}"


def _is_passed_on(reading: Reading, writers: Services, path: str) -> bool:
    """Return True if `volumes_from` or a named volume's `device` also leads to the path."""
    for _, tree in reading.services.values():
        items = tree.get("volumes_from") if isinstance(tree, dict) else None
        if isinstance(items, list) and any(str(one).partition(":")[0] in writers for one in items):
            return True
    return any(_normal(str(one.get("source"))) == path for one in reading.driver_mounts.values())


def _image(service: dict[str, object]) -> str:
    image = service.get("image")
    return repository(canonical(image)) if isinstance(image, str) else str(service.get("build"))


def _program(service: dict[str, object]) -> str:
    """Return the entrypoint and the first word of the command, unless that is an option."""
    command = service.get("command") or ""
    words = list(map(str, command)) if isinstance(command, list) else str(command).split()
    # A shell says nothing about what it runs.
    first = words if "-c" in words[1:2] and words[0].endswith("sh") else words[:1]
    return str([service.get("entrypoint"), *(one for one in first if not one.startswith("-"))])


def _with_own_data(services: Services) -> set[str]:
    """Return the services that have storage of their own at a target at which another has too."""
    mounts = [
        (name, _normal(source), plain_path(target))
        for name, tree in services.items()
        for source, target, is_writable in listed_mounts(tree)
        if is_writable and target
    ]
    users = Counter(source for _, source, _ in mounts)
    own = {(name, target) for name, source, target in mounts if users[source] == 1}
    owners = Counter(target for _, target in own)
    return {name for name, target in own if owners[target] > 1}
