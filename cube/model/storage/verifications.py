"""The replicated records of restore tests, which `cube volume verify` and a weekly schedule start.

A test restores a project's newest backup as a *test copy*, which is a job of Cube's own on one node.
The copy is a preview (see cube.model.previews) without a way out, and is deleted when the test ends.

With a CopyChoice, the copy is of any time, and is *open* for `cube exec` and `cube cp` once it runs.
Such a test gives no verdict on the project's backups.
"""

import enum

import msgspec

from cube.model.ids import JobId, NodeId
from cube.model.storage.copy_names import COPY_PREFIX
from cube.model.storage.operations import FailureCode, VolumeFailure

CHOSEN_MAX = 8  # running tests with a choice, in the cluster; a project keeps as many ended ones

# These failures say nothing about the backup.
_INCONCLUSIVE = (
    FailureCode.BEING_SAVED,
    FailureCode.CANCELLED,
    FailureCode.ENGINE,
    FailureCode.GAVE_WAY,
    FailureCode.INTERRUPTED,
    FailureCode.JOB_CHANGED,
    FailureCode.NO_BACKUP,
    FailureCode.NO_MEMORY,
    FailureCode.NO_SPACE,
    FailureCode.NO_TOOLS,
    FailureCode.NODE_DOWN,
    FailureCode.NOT_STARTED,
    FailureCode.REFUSED,
    FailureCode.UNREACHABLE,
)


class Excuse(enum.StrEnum):
    """Why a service that does not run in the copy does not fail the test."""

    NETWORK = enum.auto()  # it has tried to reach something outside the copy
    HOST = enum.auto()  # it needs the host's files, devices or privileges
    DEPENDENCY = enum.auto()  # it waits for a service that has an excuse


class VerifyResult(msgspec.Struct, frozen=True, kw_only=True):
    """The findings of a restore test. `service` is the group that the `failure` concerns, if any.

    `checked` lists the groups whose databases have passed their own checks, and `unchecked` those
    whose databases have started but could not run any. `omitted` lists the volumes that the backup
    lacks, because they are newer.
    """

    backup_at_ms: int = 0
    failure: VolumeFailure | None = None
    service: str = ""
    excuses: dict[str, Excuse] = {}
    checked: tuple[str, ...] = ()
    unchecked: tuple[str, ...] = ()
    omitted: tuple[str, ...] = ()

    @property
    def is_conclusive(self) -> bool:
        return self.failure is None or self.failure.code not in _INCONCLUSIVE


class CopyChoice(msgspec.Struct, frozen=True, kw_only=True):
    """The data, service and lifetime that a user has chosen for a test copy.

    The data is the newest backup, unless `at_ms`, `snapshot` or `set_aside` is set.

    With a `service`, the copy opens as soon as that runs, and its data is not checked. It stays open
    for `keep_ms`, and then until the last command in it has ended.
    """

    at_ms: int = 0
    snapshot: str = ""  # the beginning of a backup's id
    set_aside: str = ""  # a Docker volume on the test's node
    service: str = ""
    keep_ms: int = 0

    @property
    def is_newest(self) -> bool:
        return not (self.at_ms or self.snapshot or self.set_aside)


class RestoreTest(msgspec.Struct, frozen=True, kw_only=True):
    """One test. `result` is set when its copy opens, and when it ends."""

    id: str
    node_id: NodeId
    started_at_ms: int
    choice: CopyChoice | None = None
    opened_at_ms: int = 0
    ended_at_ms: int = 0
    result: VerifyResult = VerifyResult()

    @property
    def copy(self) -> str:
        """Return the name of the copy's job."""
        return COPY_PREFIX + self.id

    @property
    def copy_id(self) -> JobId:
        return JobId(self.copy)

    @property
    def kept_until_ms(self) -> int:
        """Return when an open copy is deleted, unless a command runs in it."""
        return self.opened_at_ms + (self.choice.keep_ms if self.choice else 0)

    @property
    def service(self) -> str:
        """Return the group for which the copy is made, or "" if it is for the whole project."""
        return self.choice.service if self.choice else ""


class Verification(msgspec.Struct, frozen=True, kw_only=True):
    """A project's running test, its last verdict, and any test that was skipped since then.

    The tests with a choice are in `chosen` instead, in the order of their last change.
    """

    running: RestoreTest | None = None
    decided: RestoreTest | None = None
    skipped: RestoreTest | None = None
    chosen: tuple[RestoreTest, ...] = ()

    @property
    def tests(self) -> list[RestoreTest]:
        return [test for test in (self.running, self.decided, self.skipped, *self.chosen) if test]

    @property
    def unfinished(self) -> list[RestoreTest]:
        return [test for test in self.tests if not test.ended_at_ms]

    @property
    def last(self) -> RestoreTest | None:
        """Return the test that has ended last."""
        return self.skipped or self.decided

    @property
    def has_failed(self) -> bool:
        return self.decided is not None and self.decided.result.failure is not None


class StartVerification(msgspec.Struct, frozen=True, tag="verify_start"):
    """A command to start a test of a project's backup on a node. `id` is ID_CHARS hex digits."""

    project: str
    id: str
    node_id: NodeId
    choice: CopyChoice | None = None


class StartTestCopy(msgspec.Struct, frozen=True, tag="verify_copy"):
    """A command to run a version of the project on the volumes that the test has restored."""

    project: str
    id: str
    version: int


class OpenTestCopy(msgspec.Struct, frozen=True, tag="verify_open"):
    """A command to record that a chosen copy is ready for its user."""

    project: str
    id: str
    result: VerifyResult


class EndVerification(msgspec.Struct, frozen=True, tag="verify_end"):
    """A command to record the result of a test, and to delete its copy."""

    project: str
    id: str
    result: VerifyResult


VerifyCommand = StartVerification | StartTestCopy | OpenTestCopy | EndVerification
