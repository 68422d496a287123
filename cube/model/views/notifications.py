"""Views of the problems that need attention, and of notification targets."""

import msgspec


class FindingView(msgspec.Struct, frozen=True, kw_only=True):
    """A problem. `key` stays the same while it lasts, and `page` is a path in the dashboard.

    `expected` marks a mere note, about planned work for example. Warnings can share a key.
    """

    key: str
    code: str
    subject: str
    summary: str
    detail: str
    command: str
    page: str
    expected: bool = False
    groups: tuple[str, ...] = ()  # the groups that lack tasks


class IncidentView(msgspec.Struct, frozen=True, kw_only=True):
    """A cause, with a line for each of its consequences.

    `commands` are the commands to try, and `advice` describes anything else that a person must do.
    If the cause is a dead host, `since` is the time of its failure.
    """

    cause: FindingView
    since: str | None
    consequences: tuple[str, ...]
    advice: str
    commands: tuple[str, ...]


class AttentionView(msgspec.Struct, frozen=True):
    """The most urgent findings, the number of those left out, and the findings grouped by cause."""

    items: tuple[FindingView, ...]
    more: int
    problems: tuple[IncidentView, ...] = ()


class NotifyTargetView(msgspec.Struct, frozen=True, kw_only=True):
    """A notification target, without its URL.

    `waiting` counts the messages that are not delivered yet, and `dropped` those that never will be.
    """

    name: str
    service: str
    heartbeat: bool
    failing: bool
    waiting: int
    dropped: int
    sent_at: str | None
    failed_at: str | None
    failure: str | None


class NotifyTargetChanged(msgspec.Struct, frozen=True):
    name: str
    index: int


class NotifyTestView(msgspec.Struct, frozen=True):
    """The result of a test message that `node` sent. `failure` is None if it was accepted."""

    name: str
    node: str
    failure: str | None
