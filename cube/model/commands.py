"""The commands that can be appended to the log. cube.statemachine has one function for each.

Ids and random seeds are part of the command. Times come from the log entry, which the leader
stamps.
"""

from __future__ import annotations

import msgspec

from cube.model.cluster import ClusterSettings, NodeFacts
from cube.model.cron_runs import RunStatus
from cube.model.deployment import DeploymentAction, DeploymentStep
from cube.model.ids import ClusterId, CommandId, JobId, NodeId, TaskId
from cube.model.images.repository import PushedImage
from cube.model.job import JobSpec, PlacementPolicy
from cube.model.lifecycle import Health, NodeStatus, TaskState
from cube.model.network.addressing import NetworkSettings
from cube.model.network.certificates import CertificateSettings, SiteCertificate
from cube.model.network.ingress import IngressSettings
from cube.model.restarts import AnnounceRestart
from cube.model.security.apps import ChangeApp
from cube.model.security.audit import AuditNote
from cube.model.security.rotation import ResealedValue, RotationPhase
from cube.model.security.trust import GossipKey, RevokeTokens, TokenRecord, TokenRole
from cube.model.storage.stored_values import StoredKind
from cube.model.storage.volumes import RelocateVolume

PLACEMENTS_MAX = 10_000  # per plan; the scheduler produces at most 3,000
REPORTS_MAX = 1_000  # per ReportTasks command


class InitCluster(msgspec.Struct, frozen=True, tag="init"):
    """The command that creates a cluster. It is rejected if the cluster already exists.

    `level` is the feature level that the founding node supports (see model.levels).
    """

    cluster_id: ClusterId
    name: str
    settings: ClusterSettings = ClusterSettings()
    level: int = 1


class ChangeSettings(msgspec.Struct, frozen=True, tag="settings"):
    """A change to the cluster settings. Fields that are None stay unchanged."""

    policy: PlacementPolicy | None = None
    preemption: bool | None = None
    rebalance: bool | None = None
    finished_per_slot: int | None = None
    finished_for_ms: int | None = None
    finished_beyond_ms: int | None = None
    network: NetworkSettings | None = None  # the address range can be set only once
    certificates: CertificateSettings | None = None
    ingress: IngressSettings | None = None
    hold_level: bool | None = None


class RaiseLevel(msgspec.Struct, frozen=True, tag="level"):
    """The leader's command to raise the feature level once all nodes support it (model.levels)."""

    level: int


class StartRebalance(msgspec.Struct, frozen=True, tag="rebalance"):
    """A command to start rebalancing, which moves a few tasks at a time while moves are worthwhile."""


class CorrectTime(msgspec.Struct, frozen=True, tag="time"):
    """A correction for cluster time that was `ahead_ms` ahead of most nodes' clocks.

    Cluster time is reset to the entry's timestamp, along with all times recorded while it was
    wrong. `decided` lists cron jobs whose last due time will recur and must not run again. A
    negative `ahead_ms` means that time jumped forward; deadlines are then extended by that amount,
    because no progress was possible meanwhile.
    """

    term: int
    ahead_ms: int
    decided: tuple[JobId, ...] = ()


class RegisterNode(msgspec.Struct, frozen=True, tag="register"):
    """A node's report of its facts, sent when it joins, when it starts and when they change."""

    facts: NodeFacts


class SetNodeStatus(msgspec.Struct, frozen=True, tag="node_status"):
    """The leader's change to a node's status. `down` marks the node's unfinished tasks as lost."""

    term: int
    node_id: NodeId
    status: NodeStatus
    reason: str = ""


class SetEligibility(msgspec.Struct, frozen=True, tag="eligibility"):
    node_id: NodeId
    eligible: bool


class SetDrain(msgspec.Struct, frozen=True, tag="drain"):
    """A command to drain a node within `deadline_ms` of the entry's time. None cancels the drain."""

    node_id: NodeId
    deadline_ms: int | None


class SetLabels(msgspec.Struct, frozen=True, tag="labels"):
    """A command that replaces a node's manually set labels."""

    node_id: NodeId
    labels: dict[str, str]


class RemoveNode(msgspec.Struct, frozen=True, tag="remove_node"):
    """A command to remove a node that is down or has left.

    Its tasks are removed too, except for the records of completed batch work.
    """

    node_id: NodeId
    compromised: bool = False  # remove the node even if it is up, without waiting for its leases


class SubmitJob(msgspec.Struct, frozen=True, tag="submit"):
    """A command to create a job, or to update the job with the same name.

    - `new_id`: the job's id if it is created.
    - `expected_version`: the required current version; 0 for a new job, None for any.
    - `specs_bytes_max`: the new ClusterState limit; 0 in commands from older builds.
    - `format`, `origin`, `edits`: see JobVersion.
    - `may_restore_groups`: restore removed groups if this version fails; False in older builds.
    - `same_images`: images that keep their current digests even if their tags have moved.
    - `tags`: current registry digests of the newest version's images, where looked up.

    The defaults ensure that an older build's log replays to the same state.
    """

    spec: JobSpec
    new_id: JobId
    expected_version: int | None = None
    specs_bytes_max: int = 0
    format: str = ""
    origin: str = ""
    edits: tuple[str, ...] = ()
    may_restore_groups: bool = False
    same_images: tuple[str, ...] = ()
    tags: dict[str, str] = {}


class ScaleJob(msgspec.Struct, frozen=True, tag="scale"):
    """A command to create a job version that differs only in `counts`, keyed by group name."""

    job: str
    counts: dict[str, int]
    expected_version: int | None = None


class RestartJob(msgspec.Struct, frozen=True, tag="restart_job"):
    """A command to replace a job's containers without changing its spec, or to rerun a batch job.

    With `asks_anew`, image tags are resolved again. It is False in commands from older builds,
    which kept the digests of the cluster's own images.
    """

    job: str
    expected_version: int | None = None
    asks_anew: bool = False


class RollBackJob(msgspec.Struct, frozen=True, tag="roll_back_job"):
    """A command to create a new job version with the spec of an older one.

    If `version` is None, the last healthy earlier version is used, or else the previous version.
    """

    job: str
    version: int | None = None
    expected_version: int | None = None


class SteerDeployment(msgspec.Struct, frozen=True, tag="steer"):
    """A user's action on a job's newest deployment, which must belong to `version`."""

    job: str
    version: int
    action: DeploymentAction


class StopJob(msgspec.Struct, frozen=True, tag="stop_job"):
    job: str


class StartJob(msgspec.Struct, frozen=True, tag="start_job"):
    job: str


class TriggerJob(msgspec.Struct, frozen=True, tag="trigger"):
    """A command to run a cron job now, in addition to its scheduled runs."""

    job: str


class DeleteJob(msgspec.Struct, frozen=True, tag="delete_job"):
    job: str


class RestartTask(msgspec.Struct, frozen=True, tag="restart_task"):
    """A command to restart a task on the same node, skipping any pending restart delay."""

    task_id: TaskId


class NoteExec(msgspec.Struct, frozen=True, kw_only=True, tag="note_exec"):
    """An audit record that the actor ran `program` in a task, with `arguments` arguments.

    `more` is the number of exec commands since the last record that were only counted. If `program`
    is empty, only that count is reported. `begun_at_ms` uses the node's clock.
    """

    task_id: TaskId
    task: str
    job: str
    node_id: NodeId
    attempt: int
    role: str = ""
    name: str = ""
    remote: str = ""
    through: str = ""
    program: str = ""
    arguments: int = 0
    tty: bool = False
    begun_at_ms: int = 0
    more: int = 0


class StopTask(msgspec.Struct, frozen=True, tag="stop_task"):
    """A user's request to stop one task. In a service, the task is then replaced."""

    task_id: TaskId


class GroupPlacement(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The placement of some of a group's slots on nodes.

    `slots[i]` goes to `plan.nodes[node_at[i]]` with the host ports `ports[i]`, which are ordered by
    port name. If `replaces` is given, `replaces[i]` is the live task that the new one takes over
    from (start-first); otherwise the slot must be empty. With `counts_on`, a rejected task neither
    counts as a failure nor resets the failure streak (Task.reschedules).
    """

    job_id: JobId
    version: int
    group: str
    slots: tuple[int, ...]
    node_at: tuple[int, ...]
    ports: tuple[tuple[int, ...], ...] = ()
    replaces: tuple[str, ...] = ()
    reason: str = ""
    counts_on: bool = False


class PlannedStop(msgspec.Struct, frozen=True, array_like=True, gc=False):
    task_id: TaskId
    reason: str


class RunStep(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The handling of a cron job's due times after `after_ms`, up to `scheduled_at_ms`.

    The last due time starts a run, or is skipped if `starts` is False. The `missed` earlier ones
    get no run; the latest of them is `missed_at_ms`. When the step is applied, the job must still
    be at `version`, no time after `after_ms` may have been handled, and `overlap` must allow the
    run.
    """

    job_id: JobId
    version: int
    after_ms: int
    scheduled_at_ms: int
    starts: bool
    missed: int = 0
    missed_at_ms: int = 0


class RunEnd(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The end of a cron run, identified by the run's own `job_id`.

    It is applied only if all of the run's tasks have finished.
    """

    job_id: JobId
    status: RunStatus
    completed: int
    failed: int
    message: str = ""


class ApplyPlan(msgspec.Struct, frozen=True, tag="plan"):
    """A scheduling plan from the leader of `term`.

    Each part is validated separately when applied, and outdated parts are rejected and counted. The
    order is stops, in-place updates, placements, reaps, run ends, run steps, deployments. `seed`
    generates the new task ids (ids.TaskIds). `seen_index` is the index of the state that the plan
    was based on, or 0 if unknown.
    """

    term: int
    seed: str
    nodes: tuple[NodeId, ...] = ()
    placements: tuple[GroupPlacement, ...] = ()
    stops: tuple[PlannedStop, ...] = ()
    updates: tuple[
        tuple[TaskId, int], ...
    ] = ()  # (task, new version) pairs that need no new container
    reaps: tuple[TaskId, ...] = ()  # finished and released tasks to delete
    run_ends: tuple[RunEnd, ...] = ()
    run_steps: tuple[RunStep, ...] = ()
    deployments: tuple[DeploymentStep, ...] = ()
    is_balanced: bool = False  # True if the rebalancing round is complete
    seen_index: int = 0


class TaskReport(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A node's status report for one of its tasks.

    `released` means that nothing of the task remains on the node. `image_checked` means that
    `health` comes from the image's own health check, which only the node can detect.
    """

    task_id: TaskId
    attempt: int
    state: TaskState
    health: Health = Health.NONE
    handle: str = ""
    exit_code: int | None = None
    oom_killed: bool = False
    reason: str = ""
    message: str = ""
    released: bool = False
    image_digest: str = ""
    oom_kills: int = 0
    image_checked: bool = False


class ReportTasks(msgspec.Struct, frozen=True, tag="report"):
    """A batch of reports from the node that runs the tasks.

    Reports about unknown tasks or other nodes' tasks, and invalid state transitions, are ignored.
    """

    node_id: NodeId
    reports: tuple[TaskReport, ...]


class InitTrust(msgspec.Struct, frozen=True, tag="init_trust"):
    """A command that sets the cluster's CA, first gossip key and first token.

    It is rejected if a CA exists. If `join_token_lifetime_ms` is None, the join token is permanent.
    `join_token_sealed` appears only in older logs.
    """

    ca_certificate_pem: str
    ca_key_sealed: bytes
    join_token_hash: bytes
    gossip_key: GossipKey
    operator: TokenRecord | None = None
    join_token_sealed: bytes = b""
    join_token_lifetime_ms: int | None = None


class RotateJoinToken(msgspec.Struct, frozen=True, tag="join_token"):
    """A legacy command that replaces the permanent join token and revokes all others.

    An empty hash disables joining by token.
    """

    hash: bytes
    sealed: bytes = b""


class CreateJoinToken(msgspec.Struct, frozen=True, tag="join_token_create"):
    """A command to create a join token. The log holds only the hash of its secret.

    `lifetime_ms` and `uses` are unlimited if None. `ends_others` revokes all older join tokens.
    """

    hash: bytes
    lifetime_ms: int | None = None
    uses: int | None = None
    description: str = ""
    ends_others: bool = False


class UseJoinToken(msgspec.Struct, frozen=True, tag="join_token_use"):
    """A node's use of a join token to get a certificate. Repeated use by one node counts once."""

    hash: bytes
    node_id: NodeId


class RemoveJoinToken(msgspec.Struct, frozen=True, tag="join_token_remove"):
    id: str


class CreateToken(msgspec.Struct, frozen=True, tag="token_create"):
    """A command to create an API token, which never expires if `lifetime_ms` is None.

    `hash` and `key` (see TokenRecord) are derived from the secret, which never enters the log.
    """

    id: str
    hash: bytes
    role: TokenRole
    lifetime_ms: int | None = None
    description: str = ""
    key: bytes = b""
    app: str = ""


class KeepTokenKey(msgspec.Struct, frozen=True, tag="token_keep_key"):
    """A command to store the key of a token that predates token keys, when the key is first needed."""

    id: str
    key: bytes


class RemoveToken(msgspec.Struct, frozen=True, tag="token_remove"):
    id: str


class InstallGossipKey(msgspec.Struct, frozen=True, tag="key_install"):
    """The first step of a gossip key rotation, after which nodes accept the key but do not use it."""

    key: GossipKey


class UseGossipKey(msgspec.Struct, frozen=True, tag="key_use"):
    """The second step of a gossip key rotation, in which all nodes start sealing with the key.

    It is proposed once every live node has the key.
    """

    id: str


class RemoveGossipKey(msgspec.Struct, frozen=True, tag="key_remove"):
    """The last step of a gossip key rotation, after which packets with the old key are rejected.

    The active key cannot be removed.
    """

    id: str


class BeginCaRotation(msgspec.Struct, frozen=True, tag="ca_begin"):
    """A command to start rotating to a new CA and to the cluster key that seals `ca_key_sealed`.

    From then on, new nodes cannot join with the old CA or an earlier join token. `replaces` is the
    key id of an unfinished rotation whose new key was lost; if it is empty, no rotation may be in
    progress.
    """

    ca_certificate_pem: str
    ca_key_sealed: bytes
    cluster_key_id: str
    reason: str = ""
    replaces: str = ""
    compromised: bool = False  # see CaRotation


class ResealSecrets(msgspec.Struct, frozen=True, tag="ca_reseal"):
    """The leader's command to re-encrypt secrets, without creating versions or affecting tasks."""

    cluster_key_id: str
    values: tuple[ResealedValue, ...]

    def __repr__(self) -> str:
        return f"ResealSecrets({len(self.values)} values)"


class EndRotationPhase(msgspec.Struct, frozen=True, tag="ca_phase"):
    """The leader's command to end a CA rotation phase, valid only if no node is still pending.

    Ending the last phase invalidates the old CA and the old cluster key.
    """

    cluster_key_id: str
    phase: RotationPhase


class StoreVersion(msgspec.Struct, frozen=True, tag="store"):
    """A command to store a new version of a secret or config.

    For a secret, `data` is sealed and equal values have equal `fingerprint`s. `size_bytes` is the
    size of the plain value. `expected_version` works as in SubmitJob. The job named `except_job` is
    not redeployed, because it is about to be submitted and gets the value then.
    """

    kind: StoredKind
    name: str
    data: bytes
    size_bytes: int
    fingerprint: bytes = b""
    expected_version: int | None = None
    except_job: str = ""

    def __repr__(self) -> str:
        return f"StoreVersion({self.kind} {self.name}, {self.size_bytes} bytes)"


class RemoveStored(msgspec.Struct, frozen=True, tag="unstore"):
    """A command to remove a secret or config that no job uses."""

    kind: StoredKind
    name: str


class OwnSecret(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A sealed secret for Cube's internal use. See StoreVersion."""

    name: str
    data: bytes
    size_bytes: int
    fingerprint: bytes

    def __repr__(self) -> str:
        return f"OwnSecret({self.name}, {self.size_bytes} bytes)"


class AdvanceCertificate(msgspec.Struct, frozen=True, tag="cert"):
    """The leader's update on the progress of obtaining a site's certificate.

    `secrets` can hold a new cert/NAME, the ACME account and the pending order. `challenges` are
    (token, response) pairs to add. When the order ends, its secret and all challenges are removed.
    The command is rejected if a user has set cert/NAME.
    """

    term: int
    certificate: SiteCertificate
    secrets: tuple[OwnSecret, ...] = ()
    challenges: tuple[tuple[str, str], ...] = ()


class ForgetCertificates(msgspec.Struct, frozen=True, tag="cert_forget"):
    """The leader's command to remove the certificates of host names that no job uses any more."""

    term: int
    names: tuple[str, ...]


class PushImage(msgspec.Struct, frozen=True, tag="image"):
    """A command to record an image whose blobs are all stored on nodes.

    With an empty tag, the image is known only by its digest. Its time and actor come from the log
    entry. `keep` is how many images the repository retains besides those that jobs or tags need.
    """

    repository: str
    tag: str
    image: PushedImage
    keep: int


class RemoveImage(msgspec.Struct, frozen=True, tag="unimage"):
    """A command to remove a tag or an image. It is rejected while a job version needs the image.

    Removing an image's last tag removes the image. Removing a digest also removes its tags.
    """

    repository: str
    reference: str


class Noop(msgspec.Struct, frozen=True, tag="noop"):
    """A command that changes nothing, used as a barrier."""


Body = (
    InitCluster
    | ChangeSettings
    | RaiseLevel
    | StartRebalance
    | CorrectTime
    | RegisterNode
    | SetNodeStatus
    | AnnounceRestart
    | SetEligibility
    | SetDrain
    | SetLabels
    | RemoveNode
    | RelocateVolume
    | SubmitJob
    | ScaleJob
    | RestartJob
    | RollBackJob
    | SteerDeployment
    | StopJob
    | StartJob
    | TriggerJob
    | DeleteJob
    | RestartTask
    | StopTask
    | NoteExec
    | ApplyPlan
    | ReportTasks
    | InitTrust
    | RotateJoinToken
    | CreateJoinToken
    | UseJoinToken
    | RemoveJoinToken
    | CreateToken
    | KeepTokenKey
    | RemoveToken
    | RevokeTokens
    | InstallGossipKey
    | UseGossipKey
    | RemoveGossipKey
    | BeginCaRotation
    | ResealSecrets
    | EndRotationPhase
    | StoreVersion
    | RemoveStored
    | AdvanceCertificate
    | ForgetCertificates
    | PushImage
    | RemoveImage
    | ChangeApp
    | Noop
)


class Command(msgspec.Struct, frozen=True, array_like=True):
    """A request to change the state, applied at most once per id.

    A repeated id gets the first outcome, or a KEY_REUSED rejection if the body's digest differs.
    `notes` become events but do not affect the state, so builds that do not know them can ignore
    them.
    """

    id: CommandId
    body: Body
    actor: str = ""
    digest: str = ""
    notes: tuple[AuditNote, ...] = ()


class Entry(msgspec.Struct, frozen=True):
    """A committed log entry that contains a command."""

    index: int
    term: int
    at_ms: int
    command: Command
