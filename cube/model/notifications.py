"""Notification targets, and the messages that wait for them."""

import enum
import re

import msgspec

from cube.model.cluster_warnings import WarningText
from cube.model.finding_records import FindingRecord
from cube.model.storage.stored_values import NOTIFY

TARGET_NAME = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
TARGET_NAME_ACCEPTED = "lowercase letters, digits and -, 1 to 63 characters"
TARGETS_MAX = 10
URL_CHARS_MAX = 2_048
OPEN_MAX = 200  # announced problems; further ones wait until others are over
NOTICES_MAX = 50  # a target that falls further behind loses the oldest
CHANGES_MAX = 20  # problems that begin in one notice; the same limit applies to those that end
ATTEMPTS_MAX = 20  # deliveries of the same messages, which take about 70 minutes


class SendError(enum.StrEnum):
    """Why a message was not sent. A service's own error text is never kept: it may quote the URL."""

    INVALID = "invalid"
    LOCAL = "local"
    NO_ADDRESS = "no_address"
    UNREACHABLE = "unreachable"
    TLS = "tls"
    TIMEOUT = "timeout"
    REJECTED = "rejected"
    NO_SECRET = "no_secret"
    CRASHED = "crashed"


_SEND_ERRORS = {
    SendError.INVALID: "the URL names no known service, or a part of it is missing",
    SendError.LOCAL: "the URL would use a file, a device or the desktop of a node",
    SendError.NO_ADDRESS: "the host name cannot be resolved",
    SendError.UNREACHABLE: "the connection failed",
    SendError.TLS: "the TLS handshake failed",
    SendError.TIMEOUT: "the service did not respond in time",
    SendError.REJECTED: "the service did not accept the message",
    SendError.NO_SECRET: "the URL cannot be decrypted with this node's key",
    SendError.CRASHED: "the process that sends messages could not run",
}


class SendFailure(msgspec.Struct, frozen=True):
    """A failed delivery. `status` is the HTTP or SMTP status, or 0 if there is none."""

    error: SendError
    status: int = 0

    def __str__(self) -> str:
        return _SEND_ERRORS[self.error] + (f" (status {self.status})" if self.status else "")


class Notice(msgspec.Struct, frozen=True):
    """The problems that began and ended at one time. Notices are numbered from 1."""

    number: int
    at_ms: int
    opened: tuple[FindingRecord, ...] = ()
    closed: tuple[FindingRecord, ...] = ()


class NotifyTarget(msgspec.Struct, frozen=True, kw_only=True):
    """A recipient. Its URL is the secret that `secret_name` returns.

    `through` is the last notice that was delivered or given up, and `dropped` counts those that
    were given up. `attempts` counts the failures since `through` last changed. `failure` is kept
    after a later success.
    """

    service: str  # the URL's scheme
    is_heartbeat: bool = False
    added_at_ms: int = 0
    through: int = 0
    attempts: int = 0
    dropped: int = 0
    sent_at_ms: int = 0
    failure: SendFailure | None = None
    failed_at_ms: int = 0
    is_failing: bool = False  # the most recent delivery failed


class Notifications(msgspec.Struct, frozen=True):
    """The targets by name, the announced problems by key, and the newest notices, oldest first."""

    targets: dict[str, NotifyTarget] = {}
    open: dict[str, FindingRecord] = {}
    notices: tuple[Notice, ...] = ()

    @property
    def newest(self) -> int:
        """Return the number of the newest notice, or 0 if there is none."""
        return self.notices[-1].number if self.notices else 0

    def waiting_for(self, target: NotifyTarget) -> list[Notice]:
        """Return the notices that the target has yet to receive."""
        if target.is_heartbeat:
            return []
        return [notice for notice in self.notices if notice.number > target.through]


NO_NOTIFICATIONS = Notifications()


def secret_name(target: str) -> str:
    """Return the name of the secret that holds a target's URL."""
    return f"{NOTIFY}{target}"


def failing_targets(notifications: Notifications) -> list[WarningText]:
    """Return a warning for each target whose most recent delivery failed."""
    return [
        WarningText(
            f"notification target {name} is failing", f"{target.failure}; see cube notify ls"
        )
        for name, target in notifications.targets.items()
        if target.is_failing
    ]
