"""Recognise database servers and their data directories, so that no two of them share one.

A server's lock file does not help, because each container has its own process ids. Other tasks may
mount the directory too, such as backup tools, so a server is known by its program or its image.
"""

import itertools
import posixpath
import re
from collections.abc import Container, Iterable, Iterator
from typing import NamedTuple

from cube.data.specs.anonymous_volumes import clean_path, is_within
from cube.data.specs.databases import is_database_path, postgres_major
from cube.model.cluster import ClusterState, Job
from cube.model.derived import once_per_object
from cube.model.images.references import canonical, repository
from cube.model.job import GroupSpec, JobSpec, MountSpec, MountType, UpdateOrder
from cube.model.storage.volumes import STORAGE_TYPES, plain_path
from cube.model.task import Task

POSTGRES_PATHS = ("/bitnami/postgresql", "/home/postgres/pgdata", "/home/postgres/pgdata/data")
MYSQL_PATHS = ("/var/lib/mysql", "/bitnami/mariadb", "/bitnami/mysql", "/bitnami/mysql/data")
MONGO_PATHS = ("/data/db", "/bitnami/mongodb")
DIRECTORY_OPTION = re.compile(r"--(?:datadir|dbpath)[= ](/[\w./-]+)")


class _Product(NamedTuple):
    """The names of a database's images and programs, its usual paths, and its first password."""

    images: re.Pattern[str]
    programs: tuple[str, ...]
    paths: tuple[str, ...]
    variables: tuple[str, ...] = ()


_POSTGRES = _Product(
    re.compile(r"postgres(ql)?|postgis|pgvector|timescaledb(-ha)?"),
    ("postgres",),
    POSTGRES_PATHS,
    ("POSTGRES_PASSWORD", "POSTGRES_HOST_AUTH_METHOD"),
)
_REDIS = _Product(
    re.compile(r"redis(-stack(-server)?)?|valkey(-bundle)?"),
    ("redis-server", "valkey-server"),
    ("/data", "/bitnami/redis/data", "/bitnami/valkey/data"),
)
_PRODUCTS = (
    _POSTGRES,
    _Product(
        re.compile(r"mysql(-server)?|mariadb|percona(-server)?"),
        ("mysqld", "mariadbd"),
        MYSQL_PATHS,
        ("MYSQL_ROOT_PASSWORD", "MARIADB_ROOT_PASSWORD"),
    ),
    _Product(
        re.compile(r"mongo(db(-community-server)?)?"),
        ("mongod",),
        MONGO_PATHS,
        ("MONGO_INITDB_ROOT_PASSWORD",),
    ),
    _REDIS,
)
_SCRIPT_OPTION = re.compile(r"-[a-z]*c")  # of a shell
# The first word of each command in a script.
_PROGRAM = re.compile(r"(?:^|[;&\n]|\bexec |entrypoint\.sh )\s*(?:\S*/)?([\w-]+)(?=\s|$)")


class Server(NamedTuple):
    """A database server's data: a volume, host path or share, and a directory below it.

    `is_certain` is False if only its variables suggest a server, as with an image that the project
    builds, or if several may share a directory under different file names, as Redis can.
    """

    source: str
    directory: str
    is_certain: bool


def server_of(group: GroupSpec) -> Server | None:
    """Return the data of the group's database server, or None if it is not known to run one."""
    if group.one_shot or not group.mounts:
        return None
    words = (*group.entrypoint, *group.command)
    scripts = [
        word for option, word in itertools.pairwise(words) if _SCRIPT_OPTION.fullmatch(option)
    ]
    programs = {name for text in (" ".join(words), *scripts) for name in _PROGRAM.findall(text)}
    is_default = not group.entrypoint and (not words or _is_argument(words[0]))
    image = posixpath.basename(repository(canonical(group.image))) if group.image else ""
    for product in _PRODUCTS:
        is_its_image = bool(product.images.fullmatch(image))
        is_its_image |= product is _POSTGRES and bool(postgres_major(group.image))
        is_known = not programs.isdisjoint(product.programs) or (is_default and is_its_image)
        is_likely = is_default and any(name.startswith(product.variables) for name in group.env)
        if (is_known or is_likely) and (place := _data_of(group, product)):
            return Server(*place, is_certain=is_known and product is not _REDIS)
    return None


def _is_argument(word: str) -> bool:
    """Return True if the official images pass a command that begins with this to their server."""
    return word.startswith("-") or word.endswith(".conf")


def _data_of(group: GroupSpec, product: _Product) -> tuple[str, str] | None:
    named = DIRECTORY_OPTION.findall(" ".join(group.command))
    if product is _POSTGRES and isinstance(directory := group.env.get("PGDATA"), str):
        named = [directory]
    writable = (one for one in group.mounts if one.type in STORAGE_TYPES and not one.read_only)
    for mount in sorted(writable, key=lambda one: -len(clean_path(one.target))):
        target = clean_path(mount.target)
        if named and is_within(path := clean_path(named[-1]), [target]):
            return _place(mount, posixpath.relpath(path, target))
        is_usual = target in product.paths
        is_usual |= product is _POSTGRES and is_database_path(group, target)
        if is_usual and not named:
            return _place(mount, ".")
    return None


def _place(mount: MountSpec, below: str) -> tuple[str, str]:
    directory = posixpath.normpath(posixpath.join(mount.subpath, below))
    if mount.type is MountType.BIND:
        return posixpath.normpath(posixpath.join(plain_path(mount.source), directory)), "."
    return mount.source, directory


@once_per_object
def servers_in(spec: JobSpec) -> dict[str, Server]:
    """Return the spec's database servers by group."""
    return {name: found for name, group in spec.groups.items() if (found := server_of(group))}


def is_network_database(group: GroupSpec) -> bool:
    """Return True if the group's server keeps its data on a share, which any node can mount."""
    shares = {mount.source for mount in group.mounts if mount.is_network}
    server = server_of(group) if shares else None
    return server is not None and server.source in shares


def are_rivals(name: str, server: Server, other_name: str, other: Server) -> bool:
    """Return True if the servers of two groups would corrupt each other's data on one host.

    Groups of the same name come from the same file, so they run the same program.
    """
    is_same_place = (server.source, server.directory) == (other.source, other.directory)
    return is_same_place and (name == other_name or (server.is_certain and other.is_certain))


def running_server(state: ClusterState, task: Task) -> Server | None:
    """Return the data of the database server that the task is known to run, if any."""
    job = state.jobs.get(task.job_id)
    if job is None or task.ended or task.is_standby:
        return None
    if job.one_off and job.one_off.is_attached:  # its command is not in the state
        return None
    spec = job.spec_of(task.version)
    return None if spec is None else servers_in(spec).get(task.group)


def rival_tasks(
    state: ClusterState,
    tasks: Iterable[Task],
    job: Job,
    name: str,
    server: Server,
    slots: Container[int],
) -> Iterator[Task]:
    """Yield the tasks beside which the server of these slots of the group `name` must not start.

    The job's other groups do not count, because a deploy stops a renamed group's tasks first.
    """
    for task in tasks:
        is_own = task.job_id == job.id
        if is_own and (task.group != name or task.slot in slots or not server.is_certain):
            continue
        if (other := running_server(state, task)) and are_rivals(name, server, task.group, other):
            yield task


def updates_side_by_side(group: GroupSpec) -> bool:
    """Return True if an update starts a slot's new task before it stops the old one.

    The two then share their volumes, as replicas do. No database can do that.
    """
    is_wanted = group.update.order is UpdateOrder.START_FIRST or group.update.prefers_start_first
    if not is_wanted or group.is_exclusive:
        return False
    targets = (
        clean_path(one.target) for one in group.mounts if one.is_sticky and not one.read_only
    )
    paths = (*POSTGRES_PATHS, *MYSQL_PATHS, *MONGO_PATHS)
    has_database = any(path in paths or is_database_path(group, path) for path in targets)
    return not has_database and server_of(group) is None
