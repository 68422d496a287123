"""The replicated record of a job version's rollout. Only cube.statemachine creates these.

    running ⇄ paused
    running → successful
    running → failed → rolled_back
    failed → successful    (it became healthy late and was not rolled back)

A job has one deployment for each version created since the job was last removed. The newest
deployment belongs to the desired version. A deployment that is superseded while in progress is
marked as failed.
"""

import enum

import msgspec

from cube.model.prose import Prose
from cube.model.units import whole_number

# number of deployments retained per job, which equals the number of versions retained
DEPLOYMENTS_MAX = 10


class DeploymentStatus(enum.StrEnum):
    RUNNING = "running"
    PAUSED = "paused"
    SUCCESSFUL = "successful"
    FAILED = "failed"
    ROLLED_BACK = "rolled_back"


class DeploymentAction(enum.StrEnum):
    """An action that a user can take on a job's newest deployment."""

    PROMOTE = "promote"
    PAUSE = "pause"
    RESUME = "resume"
    FAIL = "fail"


class Deployment(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The rollout of one job version.

    - `from_version`: the last healthy version, which is restored on failure; 0 if none.
    - `replaces`: True if any group needs new containers.
    - `reconfigures`: True if a group was added, or changed in place in a way that can fail. Only a
      deployment that replaces or reconfigures is rolled back.
    - `rolls_back`: the failed version that this deployment reverts; 0 if none.
    - `clock_at_ms`: the time from which the deadline counts, unless a task became healthy later.
    - `cause`: why the deployment started, if no user submitted its version.
    - `resumes`: True if it is paused only until its new tasks with data have become healthy.
    - `is_confirmed`: True if a user has since submitted the file that this rollback restored.
    """

    version: int
    from_version: int = 0
    replaces: bool = False
    rolls_back: int = 0
    promoted: bool = False
    status: DeploymentStatus = DeploymentStatus.RUNNING
    message: Prose = ""
    created_at_ms: int = 0
    status_at_ms: int = 0
    clock_at_ms: int = 0
    cause: Prose = ""
    resumes: bool = False
    is_confirmed: bool = False
    is_given_up: bool = False  # a user has failed it
    reconfigures: bool = False

    @property
    def is_open(self) -> bool:
        """Return True if the deployment is running or paused."""
        return self.status in (DeploymentStatus.RUNNING, DeploymentStatus.PAUSED)

    @property
    def may_be_decided(self) -> bool:
        """Return True if the leader may still decide the deployment's outcome.

        This is also true of a failed deployment that has no rollback target, because such a
        deployment may still recover, and of a paused one that resumes by itself.
        """
        if self.status is DeploymentStatus.FAILED:
            return not self.may_go_back
        return self.status is DeploymentStatus.RUNNING or self.resumes

    @property
    def may_go_back(self) -> bool:
        return (self.replaces or self.reconfigures) and self.from_version > 0

    @property
    def holds(self) -> bool:
        """Return True if the deployment is on hold and the old version's tasks must be kept."""
        if self.status is DeploymentStatus.PAUSED:
            return True
        return self.status is DeploymentStatus.FAILED and self.may_go_back


class DeploymentStep(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The leader's decision on the outcome of a job's newest deployment.

    If the deployment failed and `roll_back` is set, a new version is created with the spec of
    `from_version`. For `resumes`, see Deployment.
    """

    job_id: str
    version: int
    status: DeploymentStatus
    message: str = ""
    roll_back: bool = False
    resumes: bool = False


def start_watch_ms(is_checked: bool) -> int:
    """Return how long a task must run to show that it does not exit right after its start.

    `is_checked` is True if the task passes health checks.
    """
    return 2_000 if is_checked else 3_000


def deployment_id(job: str, version: int) -> str:
    """Return an id such as `shop.v7`, which is unambiguous because job names have no dots."""
    return f"{job}.v{version}"


def parse_deployment_id(text: str) -> tuple[str, int] | None:
    """Split a deployment id into (job, version), or return None if it is malformed."""
    job, dot, version = text.rpartition(".v")
    number = whole_number(version, 9)
    return (job, number) if dot and job and number is not None else None
