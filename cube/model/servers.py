"""A node's reports about the database server in one of its tasks."""

import enum

import msgspec

from cube.model.ids import TaskId


class PasswordStatus(enum.StrEnum):
    """The result of giving a server its version's password. See cube.postgres.password_loop."""

    SET = enum.auto()
    IN_USE = enum.auto()  # it keeps another password, because the version's clients have only that
    NO_ANSWER = enum.auto()
    NO_LOGIN = enum.auto()
    REFUSED = enum.auto()


class CollationKind(enum.StrEnum):
    """Where PostgreSQL has recorded a collation's version. See cube.postgres.core.collations."""

    DATABASE = enum.auto()  # pg_database
    NAMED = enum.auto()  # pg_collation


class RecordServer(msgspec.Struct, frozen=True, tag="task_server"):
    """A node's command to set the fields of a task that are not None here."""

    task_id: TaskId
    password: PasswordStatus | None = None
    stale_collations: tuple[CollationKind, ...] | None = None
