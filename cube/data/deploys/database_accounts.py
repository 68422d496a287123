"""Notice a change to the user or password of a database that already has data.

The images of PostgreSQL, MySQL, MariaDB and MongoDB read them only when they create the data. Clients
often have the same variables, so a server is recognised by the path of its data.
"""

import hashlib
import re
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from cube.data.specs.anonymous_volumes import clean_path, is_within, keeps_volume_at
from cube.data.specs.database_servers import (
    DIRECTORY_OPTION,
    MONGO_PATHS,
    MYSQL_PATHS,
    POSTGRES_PATHS,
)
from cube.data.specs.databases import is_database_path
from cube.data.volumes.claims import records_named
from cube.model.cluster import ClusterState
from cube.model.job import GroupSpec, JobSpec, SecretRef
from cube.model.storage.operations import Contents
from cube.model.storage.stored_values import KIND_OF_MOUNT, StoredKind, StoredRef
from cube.model.storage.volumes import Account, AccountKind, plain_path, retired_id, written_by

Uses = Mapping[str, int]  # as JobVersion.uses; the secrets that it lacks have their newest version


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


def account_changes(state: ClusterState, spec: JobSpec, uses: Uses) -> Iterator[str]:
    """Yield a warning for each user or password in `spec` that its server would ignore."""
    for name, group in spec.groups.items():
        for source, new in accounts_of(state, spec, name, uses):
            running, old = _previous(state, spec.name, name, source, new.kind)
            if old is None or old == new or not new.user:
                continue
            is_added = old.user_digest != new.user_digest
            if not (is_added or new.password_digest):
                continue
            what = f"a new user, {new.user}" if is_added else f"a new password for {new.user}"
            yield (
                f"{name} gets {what}, but its image reads that only when it creates the data in "
                f"{source}{_kept_name(group, old, new)}; unless the server has it already, run: "
                f"cube exec {spec.name}/{running} -- {_command(group, old, new)}"
            )


def accounts_of(
    state: ClusterState, spec: JobSpec, name: str, uses: Uses
) -> Iterator[tuple[str, Account]]:
    """Yield the accounts of the server in a group, each with the name or path of its storage."""
    group = spec.groups[name]
    job = state.job_named(spec.name)
    writable = written_by(group)
    targets = {plain_path(mount.source): clean_path(mount.target) for mount in group.mounts}
    targets = {source: target for source, target in targets.items() if source in writable}
    for record in state.volumes.get(job.id if job else retired_id(spec.name), {}).values():
        if record.group == name and record.is_anonymous and keeps_volume_at(group, record.target):
            targets[record.name] = record.target
    directories = DIRECTORY_OPTION.findall(" ".join(group.command))
    for source, target in sorted(targets.items()):
        is_named = any(is_within(clean_path(path), [target]) for path in directories)
        for kind, (paths, prefixes, default_user) in _CONVENTIONS.items():
            is_postgres = kind is AccountKind.POSTGRES and is_database_path(group, target)
            if is_postgres or is_named or target in paths:
                user = _value(state, group, uses, prefixes, "USER", "USERNAME") or default_user
                password = _value(state, group, uses, prefixes, "PASSWORD")
                shown = user if isinstance(user, str) else "USER"
                yield source, Account(kind, shown, _digest(source, user), _digest(source, password))


def _value(
    state: ClusterState, group: GroupSpec, uses: Uses, prefixes: tuple[str, ...], *suffixes: str
) -> str | tuple[str, int]:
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


def _digest(salt: str, value: str | tuple[str, int]) -> str:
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
            for found, account in accounts_of(state, entry.spec, other, entry.uses):
                # Nodes do not look into a host's directories, whose names are paths.
                has_data = is_filled or (entry.stable and "/" in source)
                if (found, account.kind) == (source, kind) and has_data:
                    return other, account
    kept = (account for record in records for account in record.accounts if account.kind is kind)
    return name, next(kept, None) if is_filled else None


def _kept_name(group: GroupSpec, old: Account, new: Account) -> str:
    """Return a clause for PostgreSQL's default database, which is named after the first user."""
    is_default = new.kind is AccountKind.POSTGRES and not group.env.get("POSTGRES_DB")
    is_renamed = is_default and old.user != new.user
    return f", and its database keeps the name {old.user}" if is_renamed else ""


def _command(group: GroupSpec, old: Account, new: Account) -> str:
    """Return a command that makes the change, whether the container has the old or new variables."""
    is_added = old.user_digest != new.user_digest
    if new.kind is AccountKind.POSTGRES:
        action = f'CREATE USER "{new.user}" SUPERUSER' if is_added else "ALTER USER CURRENT_USER"
        client = f"psql -U {_quoted(old.user)} -d template1 -c"
        statement = f"{action} PASSWORD 'NEW_PASSWORD'"
    elif new.kind is AccountKind.MONGO:
        login = f" -u {_quoted(old.user)} -p 'OLD_PASSWORD'" if old.user else ""
        client = (
            f"{'mongo' if re.search('mongo:[34]', group.image) else 'mongosh'} admin{login} --eval"
        )
        statement = f"db.changeUserPassword('{new.user}', 'NEW_PASSWORD')"
        if is_added:
            statement = (
                f"db.createUser({{user: '{new.user}', pwd: 'NEW_PASSWORD', roles: ['root']}})"
            )
    else:
        is_mariadb = "mariadb" in " ".join((group.image, *group.env)).lower()
        program = "mariadb" if is_mariadb else "mysql"
        client = f"{program} -u root --password='CURRENT_ROOT_PASSWORD' -e"
        password = "IDENTIFIED BY 'NEW_PASSWORD'"
        statement = f"ALTER USER '{new.user}' {password}"
        if new.kind is AccountKind.MYSQL_ROOT:
            statement = f"ALTER USER IF EXISTS root {password}, root@localhost {password}"
        elif is_added:
            database = group.env.get("MARIADB_DATABASE") or group.env.get("MYSQL_DATABASE")
            statement = f"CREATE USER '{new.user}' {password}"
            statement += f"; GRANT ALL ON `{database}`.* TO '{new.user}'" if database else ""
        elif any("RANDOM_ROOT" in name for name in group.env):
            client = f"{program} -u {_quoted(old.user)} --password='OLD_PASSWORD' -e"
            value = "PASSWORD('NEW_PASSWORD')" if is_mariadb else "'NEW_PASSWORD'"
            statement = f"SET PASSWORD = {value}"
    return f"{client} {_quoted(statement)}"


def _quoted(word: str) -> str:
    """Quote a word for the shell. Unlike shlex.quote, this leaves SQL's strings readable."""
    return word if word.isalnum() else '"' + re.sub(r'(["$`\\])', r"\\\1", word) + '"'
