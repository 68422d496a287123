"""Notice a change to the user or password of a database that already has data.

The images of PostgreSQL, MySQL, MariaDB and MongoDB read them only when they create the data. Clients
often have the same variables, so a server is recognised by the path of its data.

Once a deploy has changed a password, it is *rotated*: whenever the server starts, it gets the
password of its task's version (cube.postgres.password_loop). A rollback or a restore therefore needs
no step of its own. Other passwords are left alone, because their variables may never have been true.
"""

import hashlib
import json
import re
import shlex
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from cube.data.specs.anonymous_volumes import clean_path, is_within, keeps_volume_at
from cube.data.specs.database_servers import (
    DIRECTORY_OPTION,
    MONGO_PATHS,
    MYSQL_PATHS,
    POSTGRES_PATHS,
    servers_in,
)
from cube.data.specs.databases import is_database_path
from cube.data.volumes.claims import records_named
from cube.model.cluster import ClusterState
from cube.model.ids import NodeId
from cube.model.job import GroupSpec, JobSpec, SecretRef
from cube.model.levels import LEVEL_0_8
from cube.model.lifecycle import TaskState
from cube.model.servers import PasswordStatus
from cube.model.storage.copy_names import copied_name
from cube.model.storage.operations import Contents
from cube.model.storage.stored_values import KIND_OF_MOUNT, StoredKind, StoredRef
from cube.model.storage.volumes import (
    Account,
    AccountKind,
    Volume,
    plain_path,
    retired_id,
    written_by,
)
from cube.model.task import Task

Uses = Mapping[str, int]  # as JobVersion.uses; the secrets that it lacks have their newest version
Value = str | tuple[str, int]  # a variable's text, or the key and version of what has it

PASSWORD_PROBLEMS = {
    PasswordStatus.IN_USE: "the other services have only its previous password",
    PasswordStatus.NO_ANSWER: "the server is not responding to its image's client program",
    PasswordStatus.NO_LOGIN: "the server accepts none of the passwords that Cube knows",
    PasswordStatus.REFUSED: "the server has refused it",
}


class _Convention(NamedTuple):
    """Where an image keeps its data, and how the variables of one of its accounts begin."""

    paths: tuple[str, ...]
    prefixes: tuple[str, ...]
    default_user: str = ""


_CONVENTIONS = {
    AccountKind.POSTGRES: _Convention(POSTGRES_PATHS, ("POSTGRES_", "POSTGRESQL_"), "postgres"),
    AccountKind.MYSQL: _Convention(MYSQL_PATHS, ("MARIADB_", "MYSQL_")),
    AccountKind.MYSQL_ROOT: _Convention(MYSQL_PATHS, ("MARIADB_ROOT_", "MYSQL_ROOT_"), "root"),
    AccountKind.MONGO: _Convention(MONGO_PATHS, ("MONGO_INITDB_ROOT_", "MONGODB_ROOT_")),
}


class Login(NamedTuple):
    """An account as a version specifies it. `source` is the name or path of the server's storage."""

    source: str
    kind: AccountKind
    user: Value
    password: Value
    is_settable: bool  # Cube can read both values, and knows how to log in to such an image

    @property
    def account(self) -> Account:
        shown = self.user if isinstance(self.user, str) else "USER"
        digests = _digest(self.source, self.user), _digest(self.source, self.password)
        return Account(self.kind, shown, *digests)


class Change(NamedTuple):
    """A login that differs from the one in the data, which the group `running` has last served."""

    group: str
    running: str
    old: Account
    new: Login
    is_automatic: bool


def account_changes(state: ClusterState, spec: JobSpec, uses: Uses) -> Iterator[str]:
    """Yield a warning for each user or password in `spec` that its server does not have yet."""
    for name, running, old, login, is_automatic in changed_logins(state, spec, uses):
        group = spec.groups[name]
        new = login.account
        is_added = old.user_digest != new.user_digest
        what = f"a new user, {new.user}" if is_added else f"a new password for {new.user}"
        if is_automatic:
            effect = "clients outside this project will need it too"
            if new.kind is AccountKind.MONGO:
                effect = "each client is locked out until it has been replaced"
            yield f"{name} gets {what}; Cube sets it in the server while this version runs, and {effect}"
            continue
        command, statement = manual_change(group, old, new)
        yield (
            f"{name} gets {what}, but its image reads that only when it creates the data in "
            f"{login.source}{_kept_name(group, old, new)}; unless the server has it already, "
            f"{statement and f'enter {statement} after you '}run: "
            f"cube exec {spec.name}/{running} -- {command}"
        )


def changed_logins(state: ClusterState, spec: JobSpec, uses: Uses) -> Iterator[Change]:
    job = state.job_named(spec.name)
    for name in spec.groups:
        for login in logins_of(state, spec, name, uses):
            new = login.account
            running, old = _previous(state, spec.name, name, login.source, new.kind)
            if old is None or old == new or not new.user:
                continue
            if old.user_digest != new.user_digest:
                yield Change(name, running, old, login, is_automatic=False)
            elif new.password_digest:
                # Only PostgreSQL lets Cube in without the password that went with a removed job.
                may_log_in = job is not None or new.kind is AccountKind.POSTGRES
                sources = {plain_path(record.name) for record in _records(state, spec.name)}
                is_possible = login.is_settable and may_log_in and login.source in sources
                yield Change(name, running, old, login, is_possible and state.level >= LEVEL_0_8)


def _records(state: ClusterState, job_name: str) -> Iterable[Volume]:
    job = state.job_named(job_name)
    return state.volumes.get(job.id if job else retired_id(job_name), {}).values()


def logins_of(state: ClusterState, spec: JobSpec, name: str, uses: Uses) -> Iterator[Login]:
    """Yield the logins of the server in a group."""
    group = spec.groups[name]
    writable = written_by(group)
    targets = {plain_path(mount.source): clean_path(mount.target) for mount in group.mounts}
    targets = {source: target for source, target in targets.items() if source in writable}
    for record in _records(state, spec.name):
        if record.group == name and record.is_anonymous and keeps_volume_at(group, record.target):
            targets[record.name] = record.target
    directories = DIRECTORY_OPTION.findall(" ".join(group.command))
    for source, target in sorted(targets.items()):
        is_named = any(is_within(clean_path(path), [target]) for path in directories)
        for kind, (paths, prefixes, default_user) in _CONVENTIONS.items():
            is_postgres = kind is AccountKind.POSTGRES
            if target in paths or (is_database_path(group, target) if is_postgres else is_named):
                user = _value(state, group, uses, prefixes, "USER", "USERNAME") or default_user
                password = _value(state, group, uses, prefixes, "PASSWORD")
                is_readable = not any(map(_is_unknown_file, (user, password)))
                is_usual = not (target.startswith("/bitnami/") or _has_legacy_shell(group))
                is_settable = is_readable and is_usual and _may_serve(spec, name, source)
                yield Login(source, kind, user, password, is_settable)


def _is_unknown_file(value: Value) -> bool:
    return not isinstance(value, str) and value[0].partition("/")[0] not in StoredKind


def _has_legacy_shell(group: GroupSpec) -> bool:
    return bool(re.search("mongo:[34]", group.image))


def _may_serve(spec: JobSpec, name: str, source: str) -> bool:
    """Return False for a group that only has the server's volume and variables, as a backup may."""
    group = spec.groups[name]
    known = {other for other, server in servers_in(spec).items() if server.source == source}
    return not (group.one_shot or group.cron) and (not known or name in known)


def server_tasks(state: ClusterState, node_id: NodeId) -> list[tuple[Task, set[AccountKind]]]:
    """Return the node's running database servers, each with the kinds of its accounts."""
    found = []
    for task in state.tasks_of_node(node_id) if state.level >= LEVEL_0_8 else ():
        job = state.jobs.get(task.job_id) if task.job_id in state.volumes else None
        entry = job and job.entry_of(task.version)
        if entry and task.live and task.state is TaskState.RUNNING:
            logins = logins_of(state, entry.spec, task.group, entry.uses)
            if kinds := {login.kind for login in logins if login.is_settable}:
                found.append((task, kinds))
    return found


def rotated_logins(state: ClusterState, task: Task) -> list[Login]:
    """Return the logins whose passwords Cube sets when the task's server starts."""
    # A restore test's backup may be older than the password.
    tested = (name for name, test in state.storage.running_tests() if test.copy == task.job)
    project = next(tested, task.job)
    rotated = {
        (copied_name(record.name, project, task.job) if project != task.job else record.name, kind)
        for record in _records(state, project)
        for kind in record.rotated
    }
    job = state.jobs.get(task.job_id)
    entry = job.entry_of(task.version) if job and rotated and not job.parent else None
    if entry is None:
        return []
    rotated = {(plain_path(name), kind) for name, kind in rotated}
    return [
        login
        for login in logins_of(state, entry.spec, task.group, entry.uses)
        if (login.source, login.kind) in rotated and login.is_settable
        if login.user and login.password
    ]


def unset_password(state: ClusterState, task: Task) -> str:
    """Return why the clients of the task's version cannot rely on its password, or "" if they can.

    A failure counts only against the deployment that changes the password. After that, the server
    may well have it, and Cube must not keep a project down because it cannot check.
    """
    if task.password is PasswordStatus.SET or not (logins := rotated_logins(state, task)):
        return ""
    if task.password is None:
        return f"{task.name} is waiting for its password to be set"
    job = state.jobs[task.job_id]
    deployment = job.deployment
    is_refused = task.password in (PasswordStatus.NO_LOGIN, PasswordStatus.REFUSED)
    if not (is_refused and deployment and deployment.is_open and task.version == job.version):
        return ""
    base = job.entry_of(deployment.from_version)
    if base is None or task.group not in base.spec.groups:
        return ""
    if set(logins) <= set(logins_of(state, base.spec, task.group, base.uses)):
        return ""
    return (
        f"the password of {task.name} could not be set, because {PASSWORD_PROBLEMS[task.password]}"
    )


def _value(
    state: ClusterState, group: GroupSpec, uses: Uses, prefixes: tuple[str, ...], *suffixes: str
) -> Value:
    """Return a variable's value, or else the name and version of the file or secret that has it."""

    def version_of(ref: StoredRef) -> tuple[str, int]:
        stored = state.stored.get(ref.key)
        return ref.key, uses.get(ref.key) or (stored.newest.version if stored else 0)

    for name in (prefix + suffix for prefix in prefixes for suffix in suffixes):
        if isinstance(value := group.env.get(name), SecretRef):
            return version_of(StoredRef(StoredKind.SECRET, value.secret))
        if value:
            return value
        if isinstance(path := group.env.get(f"{name}_FILE"), str) and path:
            for mount in group.mounts:
                if mount.type in KIND_OF_MOUNT and clean_path(mount.target) == clean_path(path):
                    return version_of(StoredRef(KIND_OF_MOUNT[mount.type], mount.source))
            return path, 0
    return ""


def _digest(salt: str, value: Value) -> str:
    return hashlib.sha256(ascii((salt, value)).encode()).hexdigest() if value else ""


def _previous(
    state: ClusterState, job_name: str, name: str, source: str, kind: AccountKind
) -> tuple[str, Account | None]:
    """Return the group that last served the data in `source`, and its account if there is data."""
    records = records_named(state, source)
    copies = (state.storage.data_of(record.node_id, source) for record in records)
    is_filled = any(copy.contents is Contents.FILLED for copy in copies)
    job = state.job_named(job_name)
    for entry in reversed(job.versions if job else ()):
        for other in sorted(entry.spec.groups, key=lambda other: other != name):
            for login in logins_of(state, entry.spec, other, entry.uses):
                # Nodes do not look into a host's directories, whose names are paths.
                has_data = is_filled or (entry.stable and "/" in source)
                if (login.source, login.kind) == (source, kind) and has_data:
                    return other, login.account
    kept = (account for record in records for account in record.accounts if account.kind is kind)
    return name, next(kept, None) if is_filled else None


def _kept_name(group: GroupSpec, old: Account, new: Account) -> str:
    """Return a clause for PostgreSQL's default database, which is named after the first user."""
    is_default = new.kind is AccountKind.POSTGRES and not group.env.get("POSTGRES_DB")
    is_renamed = is_default and old.user != new.user
    return f", and its database keeps the name {old.user}" if is_renamed else ""


def manual_change(group: GroupSpec, old: Account, new: Account) -> tuple[str, str]:
    """Return a command for the server's container, and any statement to enter at its prompt.

    It works with the old variables and the new ones. Passwords are asked for, because arguments
    would show in the task's events and in the host's list of processes.
    """
    is_added = old.user_digest != new.user_digest
    statement = ""
    if new.kind is AccountKind.POSTGRES:
        words = ["psql", "-U", old.user, "-d", "template1", "-c", "\\password"]
        if is_added:
            words = ["createuser", "-U", old.user, "--superuser", "--pwprompt", "--", new.user]
    elif new.kind is AccountKind.MONGO:
        user = json.dumps(new.user)
        script = f"db.changeUserPassword({user}, passwordPrompt())"
        if is_added:
            script = f'db.createUser({{user: {user}, pwd: passwordPrompt(), roles: ["root"]}})'
        login = ["-u", old.user] if old.user else []
        words = ["mongo" if _has_legacy_shell(group) else "mongosh", "admin", *login]
        words += ["--eval", script]
    else:
        is_mariadb = "mariadb" in " ".join((group.image, *group.env)).lower()
        has_root = is_added or not any("RANDOM_ROOT" in name for name in group.env)
        words = ["mariadb" if is_mariadb else "mysql", "-u", "root" if has_root else old.user, "-p"]
        user = mysql_string(new.user)
        password = "IDENTIFIED BY 'NEW_PASSWORD'"
        statement = f"ALTER USER {user} {password}"
        if new.kind is AccountKind.MYSQL_ROOT:
            statement = f"ALTER USER IF EXISTS root {password}, root@localhost {password}"
        elif is_added:
            statement = f"CREATE USER {user} {password}"
            database = group.env.get("MARIADB_DATABASE") or group.env.get("MYSQL_DATABASE")
            if database and isinstance(database, str):
                statement += f"; GRANT ALL ON `{database.replace('`', '``')}`.* TO {user}"
        elif not has_root:
            value = "PASSWORD('NEW_PASSWORD')" if is_mariadb else "'NEW_PASSWORD'"
            statement = f"SET PASSWORD = {value}"
        statement += "; (doubling any ' or \\ in the password)"
    return shlex.join(words), statement


def mysql_string(text: str) -> str:
    """Quote a string for MySQL's and MariaDB's default SQL mode."""
    return "'" + text.replace("\\", "\\\\").replace("'", "''") + "'"
