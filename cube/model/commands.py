"""Everything that may enter the log. Each is applied by one function of cube.statemachine.

Ids and seeds come inside the command; times come from the entry (stamped by the leader).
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

PLACEMENTS_MAX = 10_000  # in one plan; the scheduler's have 3,000 at most
REPORTS_MAX = 1_000  # in one ReportTasks


class InitCluster(msgspec.Struct, frozen=True, tag="init"):
    """The first command of a cluster. Refused when there is one already. `level`: what its program knows
    (model.levels)."""

    cluster_id: ClusterId
    name: str
    settings: ClusterSettings = ClusterSettings()
    level: int = 1


class ChangeSettings(msgspec.Struct, frozen=True, tag="settings"):
    """None: as it is."""

    policy: PlacementPolicy | None = None
    preemption: bool | None = None
    rebalance: bool | None = None
    finished_per_slot: int | None = None
    finished_for_ms: int | None = None
    finished_beyond_ms: int | None = None
    network: NetworkSettings | None = None  # its range is chosen once
    certificates: CertificateSettings | None = None
    ingress: IngressSettings | None = None
    hold_level: bool | None = None


class RaiseLevel(msgspec.Struct, frozen=True, tag="level"):
    """From the leader, when every node knows `level` (model.levels)."""

    level: int


class StartRebalance(msgspec.Struct, frozen=True, tag="rebalance"):
    """A round begins: tasks are moved, a few at a time, until no move gains enough."""


class CorrectTime(msgspec.Struct, frozen=True, tag="time"):
    """Cluster time was `ahead_ms` ahead of most nodes' clocks: it returns to the entry's stamp, and with it
    all that was stamped while it was wrong. `decided`: cron jobs whose last due time comes again, and is
    not to have another run. `ahead_ms` below 0: it has jumped forward; nothing could be done meanwhile, so
    what has a deadline gets that time."""

    term: int
    ahead_ms: int
    decided: tuple[JobId, ...] = ()


class RegisterNode(msgspec.Struct, frozen=True, tag="register"):
    """From the node itself: at its join, at each start, when its facts change."""

    facts: NodeFacts


class SetNodeStatus(msgspec.Struct, frozen=True, tag="node_status"):
    """From the leader, in its `term`. `down` makes the node's unfinished tasks lost."""

    term: int
    node_id: NodeId
    status: NodeStatus
    reason: str = ""


class SetEligibility(msgspec.Struct, frozen=True, tag="eligibility"):
    node_id: NodeId
    eligible: bool


class SetDrain(msgspec.Struct, frozen=True, tag="drain"):
    """`deadline_ms` after the entry's time; None ends the drain."""

    node_id: NodeId
    deadline_ms: int | None


class SetLabels(msgspec.Struct, frozen=True, tag="labels"):
    """Replaces the labels that were set by hand."""

    node_id: NodeId
    labels: dict[str, str]


class RemoveNode(msgspec.Struct, frozen=True, tag="remove_node"):
    """Of a node that is down or has left. Its tasks are gone with it, but for what batch jobs have done."""

    node_id: NodeId
    compromised: bool = False  # remove it even if it is up, and wait for none of its leases


class SubmitJob(msgspec.Struct, frozen=True, tag="submit"):
    """Create or update by name. `new_id` is used when it is created. `expected_version` None: any;
    0: it must not exist; N: it must be at N. `specs_bytes_max`: see ClusterState, which has it from now on;
    0: a command of an earlier build, whose log must lead to the same state as it did there. `format`,
    `origin`, `edits`: as of JobVersion. `may_restore_groups`: a failure of this version brings back the
    groups that it no longer has; False: a command of an earlier build. `same_images`: images of the spec
    that stay what they are in the newest version, though their tags may mean others by now. `tags`: what
    images of the newest version mean to their registries now, as far as that was asked."""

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
    """A new version that differs in counts only. Shape: group → count."""

    job: str
    counts: dict[str, int]
    expected_version: int | None = None


class RestartJob(msgspec.Struct, frozen=True, tag="restart_job"):
    """A new version with the same spec, whose tasks are new containers. A batch job runs again.
    `asks_anew`: its images are what their tags mean now; False: a command of an earlier build, which kept
    those that the cluster had itself."""

    job: str
    expected_version: int | None = None
    asks_anew: bool = False


class RollBackJob(msgspec.Struct, frozen=True, tag="roll_back_job"):
    """A new version with the spec of an older one; None: of the last that was healthy before the
    present one, else of the one before."""

    job: str
    version: int | None = None
    expected_version: int | None = None


class SteerDeployment(msgspec.Struct, frozen=True, tag="steer"):
    """A user's word on the newest deployment of a job, which must be that of `version`."""

    job: str
    version: int
    action: DeploymentAction


class StopJob(msgspec.Struct, frozen=True, tag="stop_job"):
    job: str


class StartJob(msgspec.Struct, frozen=True, tag="start_job"):
    job: str


class TriggerJob(msgspec.Struct, frozen=True, tag="trigger"):
    """A run of a cron job now, besides those that its schedule asks for."""

    job: str


class DeleteJob(msgspec.Struct, frozen=True, tag="delete_job"):
    job: str


class RestartTask(msgspec.Struct, frozen=True, tag="restart_task"):
    """Another attempt in place of the present one, on the same node. Of one that waits for its next
    attempt: now."""

    task_id: TaskId


class NoteExec(msgspec.Struct, frozen=True, kw_only=True, tag="note_exec"):
    """The command's actor ran `program`, with so many arguments, beside the task. `more`: commands
    beside it that were only counted since the last note; without a `program` nothing but their number
    is told. `begun_at_ms` is the node's clock."""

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
    """A user's wish for one task; a service's slot gets a new one."""

    task_id: TaskId


class GroupPlacement(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """`slots[i]` of a group goes to `plan.nodes[node_at[i]]` with `ports[i]` (one host port per
    port of the group, in order of port name). `replaces[i]`, when the list is given, is the live
    task that the new one takes over from (start-first); else the slot must be empty. `counts_on`: what was
    rejected is no failure, and no end of a row of failures either (Task.reschedules)."""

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
    """What is due of a cron job: all its times after `after_ms` up to `scheduled_at_ms`, which are
    `missed` and one more. The last of them begins a run, or with `starts` False is skipped as well.
    `missed_at_ms`: the time before the last. Re-checked: the job is at `version`, nothing after
    `after_ms` has been decided, its `overlap` allows it."""

    job_id: JobId
    version: int
    after_ms: int
    scheduled_at_ms: int
    starts: bool
    missed: int = 0
    missed_at_ms: int = 0


class RunEnd(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A run is over: nothing of it runs or will. `job_id` is the run's own. Re-checked: no task of it
    is unfinished."""

    job_id: JobId
    status: RunStatus
    completed: int
    failed: int
    message: str = ""


class ApplyPlan(msgspec.Struct, frozen=True, tag="plan"):
    """From the leader, in its `term`: placements, stops, in-place updates, reaping, the runs of cron
    jobs, verdicts on deployments. Each part is re-checked on its own; what no longer fits is refused
    and counted. Order of application: stops, updates, placements, reaps, run ends, run steps,
    deployments. `seed` makes the new tasks' ids (ids.TaskIds). `seen_index`: the last entry of the state
    that it was made from; 0: not known."""

    term: int
    seed: str
    nodes: tuple[NodeId, ...] = ()
    placements: tuple[GroupPlacement, ...] = ()
    stops: tuple[PlannedStop, ...] = ()
    updates: tuple[
        tuple[TaskId, int], ...
    ] = ()  # task, version it is to have without a new container
    reaps: tuple[TaskId, ...] = ()  # ended and released
    run_ends: tuple[RunEnd, ...] = ()
    run_steps: tuple[RunStep, ...] = ()
    deployments: tuple[DeploymentStep, ...] = ()
    is_balanced: bool = False  # the round of rebalancing is over
    seen_index: int = 0


class TaskReport(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a node says of one of its tasks. `released`: nothing of it is left on the node.
    `image_checked`: `health` is what the image's own check says; only the node sees whether it has one."""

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
    """From the tasks' own node. Reports of other nodes' or unknown tasks are skipped, as are moves
    that the transition table does not have."""

    node_id: NodeId
    reports: tuple[TaskReport, ...]


class InitTrust(msgspec.Struct, frozen=True, tag="init_trust"):
    """The cluster's CA, its first gossip key and its first token. Refused when there is a CA.
    `join_token_lifetime_ms` None: the join token is the permanent one. `join_token_sealed`: only older
    logs have it."""

    ca_certificate_pem: str
    ca_key_sealed: bytes
    join_token_hash: bytes
    gossip_key: GossipKey
    operator: TokenRecord | None = None
    join_token_sealed: bytes = b""
    join_token_lifetime_ms: int | None = None


class RotateJoinToken(msgspec.Struct, frozen=True, tag="join_token"):
    """Of older logs: the permanent join token is another one, and all others are worth nothing. An
    empty hash: nobody can join by token."""

    hash: bytes
    sealed: bytes = b""


class CreateJoinToken(msgspec.Struct, frozen=True, tag="join_token_create"):
    """`hash` is of the secret, which the log never sees. `lifetime_ms` None: until removed; `uses`
    None: any number of nodes. `ends_others`: all older ones are worth nothing from now on."""

    hash: bytes
    lifetime_ms: int | None = None
    uses: int | None = None
    description: str = ""
    ends_others: bool = False


class UseJoinToken(msgspec.Struct, frozen=True, tag="join_token_use"):
    """The node gets a certificate for it, once this is applied. Again for the same node: not counted."""

    hash: bytes
    node_id: NodeId


class RemoveJoinToken(msgspec.Struct, frozen=True, tag="join_token_remove"):
    id: str


class CreateToken(msgspec.Struct, frozen=True, tag="token_create"):
    """`hash` and `key` (see TokenRecord) are of the secret, which the log never sees. `lifetime_ms`
    None: until removed."""

    id: str
    hash: bytes
    role: TokenRole
    lifetime_ms: int | None = None
    description: str = ""
    key: bytes = b""
    app: str = ""


class KeepTokenKey(msgspec.Struct, frozen=True, tag="token_keep_key"):
    """Of a token that was made before tokens had keys, when it is shown and its key is needed."""

    id: str
    key: bytes


class RemoveToken(msgspec.Struct, frozen=True, tag="token_remove"):
    id: str


class InstallGossipKey(msgspec.Struct, frozen=True, tag="key_install"):
    """First step of a rotation: every node can read what is sealed with it; none seals with it."""

    key: GossipKey


class UseGossipKey(msgspec.Struct, frozen=True, tag="key_use"):
    """Second step, once every node alive has the key: all seal with it."""

    id: str


class RemoveGossipKey(msgspec.Struct, frozen=True, tag="key_remove"):
    """Last step: what is sealed with it is refused. The key in use cannot be removed."""

    id: str


class BeginCaRotation(msgspec.Struct, frozen=True, tag="ca_begin"):
    """The cluster goes over to this CA, and to the cluster key that `ca_key_sealed` is sealed with. From
    now on nobody new gets in with the old CA, or with a join token of before. `replaces`: the key id of
    a rotation whose new key was lost before all had it; empty: there must be none."""

    ca_certificate_pem: str
    ca_key_sealed: bytes
    cluster_key_id: str
    reason: str = ""
    replaces: str = ""
    compromised: bool = False  # see CaRotation


class ResealSecrets(msgspec.Struct, frozen=True, tag="ca_reseal"):
    """From the leader. No secret has a new version by it, and no task notices."""

    cluster_key_id: str
    values: tuple[ResealedValue, ...]

    def __repr__(self) -> str:
        return f"ResealSecrets({len(self.values)} values)"


class EndRotationPhase(msgspec.Struct, frozen=True, tag="ca_phase"):
    """From the leader; re-checked: nobody is waited for in `phase`. With the last one the old CA and the
    old cluster key are worth nothing."""

    cluster_key_id: str
    phase: RotationPhase


class StoreVersion(msgspec.Struct, frozen=True, tag="store"):
    """A value for a secret or config. Of a secret, `data` is sealed, and `fingerprint` equal for equal
    values. `size_bytes` is the value's. `expected_version` as in SubmitJob. `except_job`: the job of this
    name is not rolled out because of it: it is submitted next, and has the value then."""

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
    """Of one that no job needs."""

    kind: StoredKind
    name: str


class OwnSecret(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A value that Cube keeps for itself, sealed. See StoreVersion."""

    name: str
    data: bytes
    size_bytes: int
    fingerprint: bytes

    def __repr__(self) -> str:
        return f"OwnSecret({self.name}, {self.size_bytes} bytes)"


class AdvanceCertificate(msgspec.Struct, frozen=True, tag="cert"):
    """From the leader, in its `term`: so far is the certificate of a site. `secrets`: cert/NAME when there
    is a new one, the account, the order that is under way. `challenges`: (token, answer), beside those that
    there are. With the order's end its secret and all challenges go. Refused where a user has set
    cert/NAME."""

    term: int
    certificate: SiteCertificate
    secrets: tuple[OwnSecret, ...] = ()
    challenges: tuple[tuple[str, str], ...] = ()


class ForgetCertificates(msgspec.Struct, frozen=True, tag="cert_forget"):
    """From the leader, in its `term`: no job has these host names any more."""

    term: int
    names: tuple[str, ...]


class PushImage(msgspec.Struct, frozen=True, tag="image"):
    """All blobs of the image lie on nodes. Empty tag: it goes by its digest alone. Its time and actor are
    the entry's. `keep`: so many images of the repository stay, beside those that jobs or tags need."""

    repository: str
    tag: str
    image: PushedImage
    keep: int


class RemoveImage(msgspec.Struct, frozen=True, tag="unimage"):
    """`reference`: a tag, which goes alone unless it was its image's last; or a digest, which goes with its
    tags. Refused while a version of a job needs it."""

    repository: str
    reference: str


class Noop(msgspec.Struct, frozen=True, tag="noop"):
    """Changes nothing: a barrier."""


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
    """A request to change state. The same id twice happens once: the second gets the first's
    outcome, or a KEY_REUSED refusal when the digests of their bodies differ. `notes` become events, and
    nothing of the state: programs that do not know them pass over them."""

    id: CommandId
    body: Body
    actor: str = ""
    digest: str = ""
    notes: tuple[AuditNote, ...] = ()


class Entry(msgspec.Struct, frozen=True):
    """A command, committed."""

    index: int
    term: int
    at_ms: int
    command: Command
