"""Decide which password a database's server gets, and who may log in with another one meanwhile.

A rollout replaces the server before its clients, so for a while some of them have the password of
another version. They keep their access until they have ended, whether the rollout succeeds or not.
MySQL and MariaDB accept a second password. PostgreSQL has only one, so it admits those tasks by
their addresses, which no other task can use. MongoDB can do neither.

An admitted task that merely relays connections would let strangers in for that time. Tasks that have
PostgreSQL's port or share their network are therefore left out.
"""

from collections.abc import Callable, Iterator
from typing import NamedTuple
from urllib.parse import unquote

from cube.data.deploys.database_accounts import Login, Value, logins_of, rotated_logins
from cube.model.cluster import ClusterState, Job, JobVersion
from cube.model.ids import TaskId
from cube.model.job import PortSpec, SecretRef
from cube.model.network.addressing import MeshKind, task_address
from cube.model.storage.stored_values import StoredKind, StoredRef, refs_in_tasks
from cube.model.storage.volumes import AccountKind
from cube.model.task import Task

POSTGRES_PORT = 5432
# A task that is open to strangers at any other port may be a relay to the database.
WEB_PORTS = frozenset({80, 443, 3000, 4000, 5000, 8000, 8080, 8443})
SHORT_ID_CHARS = 12  # an engine's own networks resolve this much of a container's id
_HOST_VARIABLES = {
    AccountKind.MYSQL: ("MARIADB_USER_HOST",),
    AccountKind.MYSQL_ROOT: ("MARIADB_ROOT_HOST", "MYSQL_ROOT_HOST"),
}

Read = Callable[[str, int], str]  # see StoredValues.text_of


class Client(NamedTuple):
    """A task that has another password. `host` is its address or name, or "" if that proves nothing."""

    task_id: TaskId
    host: str
    password: str


class Wanted(NamedTuple):
    """The desired state of one account. `logins` has the users and passwords to try, in order."""

    kind: AccountKind
    user: str
    password: str
    clients: tuple[Client, ...]
    logins: tuple[tuple[str, str], ...]
    is_in_use: bool  # `password` is not the version's own; see PasswordStatus.IN_USE
    host: str = ""  # from which a MySQL account may log in, if the image was told to restrict that


def wanted_accounts(state: ClusterState, server: Task, read: Read) -> list[Wanted]:
    """Return the desired state of each account whose password Cube sets in the task's server."""
    logins = rotated_logins(state, server)
    return [_Account(state, server, login, read).wanted() for login in logins]


class _Account:
    """One account of a server, across the versions of its job."""

    def __init__(self, state: ClusterState, server: Task, login: Login, read: Read) -> None:
        self._state = state
        self._server = server
        self._login = login
        self._read = read
        self._job: Job = state.jobs[server.job_id]
        self._own = next(entry for entry in self._job.versions if entry.version == server.version)
        self._user = self._text(login.user)

    def wanted(self) -> Wanted:
        login = self._login
        by_version = self._passwords(login.kind, login.user)
        own = self._text(login.password)
        in_use = self._password_in_use(own, set(by_version.values()))
        password = in_use or own
        logins = [(self._user, one) for one in (password, *by_version.values())]
        if login.kind is AccountKind.MYSQL:  # only root can give a user two passwords
            of_root = self._passwords(AccountKind.MYSQL_ROOT, "root")
            logins[:0] = [("root", one) for one in of_root.values()]
        clients = []
        for task in self._state.tasks_of_job(self._job.id):
            other = by_version.get(task.version, "")
            if other not in ("", password) and not task.ended and self._has(task, other):
                clients.append(Client(task.id, self._host(task), other))
        unique = tuple(dict.fromkeys(logins))
        env = self._own.spec.groups[self._server.group].env
        hosts = (env.get(name) for name in _HOST_VARIABLES.get(login.kind, ()))
        host = next((one for one in hosts if isinstance(one, str)), "")
        return Wanted(
            login.kind, self._user, password, tuple(sorted(clients)), unique, bool(in_use), host
        )

    def _text(self, value: Value) -> str:
        """Return a value as an image's entrypoint reads it."""
        return value if isinstance(value, str) else self._read(*value).rstrip("\n")

    def _passwords(self, kind: AccountKind, user: Value) -> dict[int, str]:
        """Return a user's password by job version, beginning with the server's, then the newest."""
        return {
            entry.version: self._text(login.password)
            for entry in (self._own, *reversed(self._job.versions))
            for name in entry.spec.groups
            for login in logins_of(self._state, entry.spec, name, entry.uses)
            if (login.source, login.kind, login.user) == (self._login.source, kind, user)
            if login.is_settable
        }

    def _has(self, task: Task, password: str) -> bool:
        """Return True if the task was given the password in a value that the server's version changes.

        A password such as "postgres" occurs in other values too, but they stay the same.
        """
        entry = self._job.entry_of(task.version)
        if entry is None or task.group == self._server.group:
            return False
        changed = set(_values(entry, task.group)) - set(_values(self._own, task.group))
        return any(_contains(self._text(value), password) for _, value in changed)

    def _password_in_use(self, own: str, known: set[str]) -> str:
        """Return the known password that the version's clients have, if none of them has `own`.

        Setting `own` would then lock them all out.
        """
        others = sorted(known - {own, ""})
        if not others or self._login.kind is AccountKind.MYSQL_ROOT:
            return ""
        values = [
            (name, self._text(value))
            for group in self._own.spec.groups.keys() - {self._server.group}
            for name, value in _values(self._own, group)
        ]
        if any(_contains(text, own) for _, text in values):
            return ""
        for other in others:
            for name, text in values:
                is_variable = text == other and "PASS" in name.upper()
                if is_variable or _contains(text, f"{self._user}:{other}@"):
                    return other
        return ""

    def _host(self, task: Task) -> str:
        node = self._state.nodes.get(task.node_id)
        spec = self._job.spec_of(task.version)
        if node is None or spec is None:
            return ""
        # Connections from these addresses may come from somebody who was not given the password.
        is_shared = any(group.partner == task.group for group in spec.groups.values())
        ports = spec.groups[task.group].ports.values()
        if is_shared or any(map(_may_relay, ports)):
            return ""
        if task.number and node.number:
            return task_address(self._state.settings.network.range, node.number, task.number)
        return task.handle[:SHORT_ID_CHARS] if node.facts.mesh.kind is MeshKind.ENGINE else ""


def _may_relay(port: PortSpec) -> bool:
    is_public = bool(port.publish or port.host or port.any_host)
    return port.service_number == POSTGRES_PORT or (is_public and port.target not in WEB_PORTS)


def _values(entry: JobVersion, name: str) -> Iterator[tuple[str, Value]]:
    """Yield the variables, arguments, secrets and configs of a version's group, with their names."""
    if (group := entry.spec.groups.get(name)) is None:
        return
    for variable, value in group.env.items():
        if isinstance(value, SecretRef):
            key = StoredRef(StoredKind.SECRET, value.secret).key
            yield variable, (key, entry.uses.get(key, 0))
        else:
            yield variable, value
    yield from (("", word) for word in (*group.entrypoint, *group.command))
    yield from ((ref.name, (ref.key, entry.uses.get(ref.key, 0))) for ref in refs_in_tasks(group))


def _contains(text: str, password: str) -> bool:
    return password in text or password in unquote(text)
