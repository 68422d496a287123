"""Find what belongs to a job, and decide which of it a purge may remove.

A removed job leaves only its volume records behind. Its secrets and configs are then recognised by
the names that compose files give them, and its images are not recognised at all.
"""

import enum
from collections.abc import Iterator, Sequence

import msgspec
from msgspec.structs import replace

from cube.data.volumes.ownership import external_volumes, is_prefixed
from cube.model.cluster import ClusterState, Job
from cube.model.ids import NodeId
from cube.model.images.references import digest_in
from cube.model.images.repository import split_own
from cube.model.lifecycle import NodeStatus
from cube.model.security.app_names import names_in
from cube.model.security.apps import NameKind, has_prefix, owner_of, owners, split_name
from cube.model.storage.bundles import bundles_in
from cube.model.storage.stored_values import CERT, FROM_FILES, StoredKind, StoredRef, is_reserved
from cube.model.storage.volumes import (
    Volume,
    is_host_directory,
    named_volumes_of,
    volumes_of,
    written_by,
)


class Kind(enum.StrEnum):
    VOLUME = "volume"
    SECRET = "secret"
    CONFIG = "config"
    IMAGE = "image"
    PATH = "path"  # a host's directory or device, or a file server's export
    BACKUP = "backup"


class Kept(enum.StrEnum):
    """The reason why a purge keeps something."""

    USED = "used"
    OTHER_APP = "other_app"
    EXTERNAL = "external"
    RESERVED = "reserved"
    UNPROVEN = "unproven"  # only its name suggests that it belongs to the job
    NODE_UNKNOWN = "node_unknown"
    UNMANAGED = "unmanaged"


class Belonging(msgspec.Struct, frozen=True):
    """Something that outlives a job. A purge removes it unless `kept` is set.

    An image's `name` is REPOSITORY@DIGEST. `users` names the other jobs that use it.
    """

    kind: Kind
    name: str
    kept: Kept | None = None
    users: tuple[str, ...] = ()
    node_id: NodeId = NodeId("")

    @property
    def key(self) -> str:
        return f"{self.kind.value}={self.name}"


def belongings(state: ClusterState, job: str) -> list[Belonging]:
    """Return everything that the current or removed job of this name would leave behind."""
    return [*data_belongings(state, job), *stored_belongings(state, job)]


def data_belongings(state: ClusterState, job: str) -> list[Belonging]:
    """Return the job's volumes, paths and backups."""
    return list(_Usage(state, job).data())


def is_away(state: ClusterState, node_id: NodeId) -> bool:
    """Return True if a purge must leave the deletion of the node's volumes until it returns."""
    return node_id in state.nodes and state.nodes[node_id].status is not NodeStatus.READY


def stored_belongings(state: ClusterState, job: str) -> list[Belonging]:
    """Return the job's secrets, configs and images."""
    survey = _Usage(state, job)
    return [*survey.secrets_and_configs(), *survey.images()]


def app_of_job(state: ClusterState, job: str) -> str:
    """Return the job's application, or "". A preview has one even if it was never accepted."""
    name = NameKind.JOB.of(job)
    if owner := owner_of(state.apps, name):
        return owner
    records = (record for of_job in state.volumes.values() for record in of_job.values())
    if job in state.job_names or any(record.job == job for record in records):
        return ""
    app = max((app for app in state.apps if has_prefix(app, name)), key=len, default="")
    return app if app and state.apps[app].previews else ""


def _is_external(job: Job, ref: StoredRef) -> bool:
    """Return True if any version of the job does not own the secret or config.

    As with volumes, a compose job owns only those that are named after the project.
    """
    is_foreign = not is_prefixed(job.name, ref.name.replace(".", "-"))
    return any(
        ref.key in entry.spec.external or (is_foreign and entry.format == "compose")
        for entry in job.versions
    )


def is_from_project(job: str, name: str) -> bool:
    """Return True for a name that a compose file gives. No job's name has either separator."""
    return name.startswith((f"{job}_", f"{job}."))


class _Usage:
    """The uses of names by one job and by all others, in every version that is kept.

    A *key* is a name with its kind, such as `secret=db`, as applications own them.
    """

    def __init__(self, state: ClusterState, job: str) -> None:
        self.state = state
        self.job = job
        self.app = app_of_job(state, job)
        self.app_by_key = owners(state.apps)
        other_apps = (record for name, record in state.apps.items() if name != self.app)
        self.keys_granted_to_others = {key for record in other_apps for key in record.granted}
        jobs = [one for one in state.jobs.values() if not one.deleted]
        self.own_jobs = [one for one in jobs if one.name == job]  # none after its removal
        self.other_jobs = [one for one in jobs if one.name != job]
        self.specs = [entry.spec for one in self.own_jobs for entry in one.versions]
        self.own_keys = {key for spec in self.specs for key in names_in(spec)}
        self.other_users: dict[str, set[str]] = {}
        for other in self.other_jobs:
            for entry in other.versions:
                for key in names_in(entry.spec):
                    self.other_users.setdefault(key, set()).add(other.name)

    def _has_same_app(self, key: str) -> bool:
        """Return True if the key and the job have the same application, or both have none."""
        return self.app_by_key.get(key, "") == self.app

    def _kept_if_claimed(self, item: Belonging, key: str, users: set[str] | None) -> Belonging:
        """Return the item, marked as kept if it has other `users`, or another application's claim."""
        if users:
            return replace(item, kept=Kept.USED, users=tuple(sorted(users)))
        if key in self.keys_granted_to_others or not self._has_same_app(key):
            return replace(item, kept=Kept.OTHER_APP)
        return item

    def secrets_and_configs(self) -> Iterator[Belonging]:
        sites = (name for kind, name in map(split_name, self.own_keys) if kind is NameKind.SITE)
        certificates = {StoredRef(StoredKind.SECRET, CERT + one.partition("/")[0]) for one in sites}
        for _, stored in sorted(self.state.stored.items()):
            item = Belonging(Kind(stored.kind.value), stored.name)
            if is_reserved(stored.name):
                if stored.ref in certificates and stored.is_user_provided:
                    yield replace(item, kept=Kept.RESERVED)
                continue
            if item.key in self.own_keys:
                is_external = any(_is_external(job, stored.ref) for job in self.own_jobs)
                kept = Kept.EXTERNAL if is_external else None
            elif is_from_project(self.job, stored.name) and self._has_same_app(item.key):
                kept = None if stored.newest.origin == FROM_FILES else Kept.UNPROVEN
            else:
                continue
            users = self.other_users.get(item.key)
            yield self._kept_if_claimed(replace(item, kept=kept), item.key, users)

    def images(self) -> Iterator[Belonging]:
        """Yield the images that the job runs, and the earlier builds in a repository of its own.

        In a shared repository, the images that only other jobs run are left out.
        """
        proxy = split_own(self.state.settings.ingress.source)
        is_preview = bool(self.app and self.state.apps[self.app].previews)
        own_digests = _image_users(self.state, self.own_jobs)
        others_digests = _image_users(self.state, self.other_jobs)
        for _, repository in sorted(self.state.repositories.items()):
            key = NameKind.IMAGE.of(repository.name)
            is_used = key in self.own_keys
            is_private = key not in self.other_users and self._has_same_app(key)
            is_own_repository = is_private and has_prefix(self.job, key)
            others = others_digests.get(repository.name, {})
            for image in repository.versions() if is_used or is_own_repository else ():
                item = Belonging(Kind.IMAGE, f"{repository.name}@{image.digest}")
                if proxy is not None and proxy[0] == repository.name:
                    yield replace(item, kept=Kept.RESERVED)
                elif not (is_used or is_preview):
                    yield replace(item, kept=Kept.UNPROVEN)
                elif is_own_repository or image.digest in own_digests.get(repository.name, {}):
                    users = {job for blob in image.blobs for job in others.get(blob.digest, ())}
                    yield self._kept_if_claimed(item, key, users)

    def data(self) -> Iterator[Belonging]:
        """Yield the volumes, each after its set-aside copies, and then the paths and backups."""
        storage = self.state.storage
        records = [one for of_job in self.state.volumes.values() for one in of_job.values()]
        places = self._places([one for one in records if one.job == self.job])
        set_aside = (one.name for one in storage.set_aside if is_from_project(self.job, one.name))
        names = {*places, *set_aside}
        groups = (group for spec in self.specs for group in spec.groups.values())
        paths = {path for group in groups for path in written_by(group)} - names
        paths.update(filter(is_host_directory, names))
        for name in sorted(names - paths):
            yield from self._copies(name, places.get(name, set()), records)
        for path in sorted(paths):
            for node_id in sorted(places.get(path) or [NodeId("")]):
                yield Belonging(Kind.PATH, path, Kept.UNMANAGED, node_id=node_id)
        for name, nodes in sorted(places.items()):
            if any(storage.data_of(node_id, name).backup for node_id in nodes):
                yield Belonging(Kind.BACKUP, name, Kept.UNMANAGED)

    def _copies(
        self, name: str, nodes: set[NodeId], records: Sequence[Volume]
    ) -> Iterator[Belonging]:
        """Yield a volume's set-aside copies, and then its current one on each of `nodes`."""
        key = NameKind.VOLUME.of(name)
        named = [record for record in records if record.name == name]
        users = self.other_users.get(key, set()) | ({record.job for record in named} - {self.job})
        is_external = any(record.is_external for record in named if record.job == self.job) or any(
            name in external_volumes(job) for job in self.own_jobs
        )
        set_aside = [copy for copy in self.state.storage.set_aside if copy.name == name]
        set_aside.sort(key=lambda copy: copy.reference)
        copies = [(copy.reference, copy.node_id) for copy in set_aside if self._has_same_app(key)]
        for reference, node_id in copies + [(name, node_id) for node_id in sorted(nodes)]:
            kept = Kept.EXTERNAL if is_external else self._obstacle(node_id)
            item = Belonging(Kind.VOLUME, reference, kept, node_id=node_id)
            yield self._kept_if_claimed(item, key, users)

    def _places(self, records: Sequence[Volume]) -> dict[str, set[NodeId]]:
        """Map the name of each volume to its nodes. An empty id stands for unknown nodes."""
        places: dict[str, set[NodeId]] = {
            name: set() for spec in self.specs for name in named_volumes_of(spec)
        }
        for record in records:
            places.setdefault(record.name, set()).add(record.node_id)
        # A group that runs on every node has no records, so its tasks tell where it has run.
        for job in self.own_jobs:
            tasks = self.state.tasks_under(job)
            for entry in job.versions:
                for name, group in entry.spec.groups.items():
                    if entry.spec.is_everywhere(group):
                        nodes = {task.node_id for task in tasks if task.group == name}
                        for volume in volumes_of(group):
                            places.setdefault(volume, set()).update(nodes or {NodeId("")})
        return places

    def _obstacle(self, node_id: NodeId) -> Kept | None:
        node = self.state.nodes.get(node_id)
        return Kept.NODE_UNKNOWN if node is None or node.status is NodeStatus.LEFT else None


def _image_users(state: ClusterState, jobs: Sequence[Job]) -> dict[str, dict[str, set[str]]]:
    """Map each repository's digests to the jobs that have pinned them or name one of their tags."""
    users: dict[str, dict[str, set[str]]] = {}
    for job in jobs:
        for entry in job.versions:
            for name, digest in bundles_in(entry.spec):
                users.setdefault(name, {}).setdefault(digest, set()).add(job.name)
            for group in entry.spec.groups.values():
                own = split_own(group.image)
                if own is not None and (repository := state.repositories.get(own[0])):
                    pinned = entry.digests.get(group.image) or digest_in(group.image)
                    for digest in {pinned, repository.tags.get(own[1], "")} - {""}:
                        users.setdefault(own[0], {}).setdefault(digest, set()).add(job.name)
    return users
