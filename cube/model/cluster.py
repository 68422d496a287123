"""What is: the replicated state. Immutable; only cube.statemachine.apply makes new ones.

Each field's writer is named: *manager* means apply on behalf of a user's or the leader's command,
*node* means apply on behalf of a report of the task's own node.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

import immutables
import msgspec

from cube.model.cron_runs import CronState
from cube.model.deployment import Deployment
from cube.model.ids import ClusterId, CommandId, JobId, NodeId, TaskId
from cube.model.images.references import digest_in
from cube.model.images.repository import Repository, split_own
from cube.model.job import GroupSpec, JobSpec, JobType, PlacementPolicy, Protocol, same_container
from cube.model.launch import DriverInfo
from cube.model.lifecycle import BRAKED, NodeStatus, TaskState
from cube.model.network.addressing import Mesh, NetworkSettings
from cube.model.network.certificates import CertificateSettings, Challenge, SiteCertificate
from cube.model.network.ingress import IngressSettings
from cube.model.network.service_names import NamedPort, NoAddress, service_in, split
from cube.model.outcome import Outcome
from cube.model.resources import NOTHING, Resources
from cube.model.security.apps import App
from cube.model.security.rotation import NO_KEY_FACTS, NodeKeyFacts
from cube.model.security.trust import NO_TRUST, TrustState
from cube.model.storage.stored_values import Stored, refs_in_tasks
from cube.model.storage.volumes import Volume, volume_key
from cube.model.tally import JobTally, tally_of
from cube.model.task import Task
from cube.model.task_ids import NO_JOB_TASKS, JobTaskIds, TaskIdSet

OUTCOMES_MAX = 10_000  # remembered commands: more than any client can have in flight
MESSAGE_CHARS_MAX = 500  # of a reason shown to people
JOBS_MAX = 10_000  # per cluster
# Clocks that are kept by NTP differ by milliseconds: more is told, and corrected at once, not slowly.
TIME_OFF_MS = 1_000


# Bounds of ClusterSettings.finished_*. Younger failures may still make their nodes avoided.
FINISHED_PER_SLOT_MAX = 100
FINISHED_FOR_MS_MIN = 300_000


class ClusterSettings(msgspec.Struct, frozen=True):
    """Agreed by all nodes. Writer: manager, when the cluster is made and by operators later.

    `finished_*`: how many ended tasks are remembered, and kept on their nodes, of each slot that is
    wanted; for how long (0: however old; a slot's newest always is); and for how long those of slots
    that are not wanted any more.
    """

    policy: PlacementPolicy = PlacementPolicy.EPVM
    preemption: bool = False  # important jobs take the room of others (scheduler.placement.preempt)
    rebalance: bool = False  # after a node joins (scheduler.placement.rebalance)
    finished_per_slot: int = 5  # what a person looks at (Swarm's --task-history-limit)
    finished_for_ms: int = 0
    finished_beyond_ms: int = 600_000  # long enough to read their logs
    network: NetworkSettings = NetworkSettings()  # between tasks
    certificates: CertificateSettings = CertificateSettings()  # of sites
    ingress: IngressSettings = IngressSettings()
    hold_level: bool = False  # see ClusterState.level: it does not rise by itself


class NodeFacts(msgspec.Struct, frozen=True, kw_only=True):
    """What a node says of itself, at each start and whenever it changes. Writer: the node.

    `advertise` is the host others reach it and its tasks at; nodes with the same one share a port
    domain. `port_first..port_last` (inclusive) is where dynamic host ports come from.
    """

    id: NodeId
    name: str  # as configured; unique names are given by apply
    advertise: str
    http_address: str
    raft_address: str
    gossip_address: str
    version: str
    capacity: Resources
    labels: dict[str, str] = {}
    attributes: dict[str, str] = {}  # node.os, node.arch, …
    drivers: dict[str, DriverInfo] = {}
    port_first: int = 20000
    port_last: int = 29999
    keys: NodeKeyFacts = NO_KEY_FACTS
    mesh: Mesh = Mesh()
    images_full: str = ""  # why it takes no more of the cluster's images; empty: it does
    raft_name: str = ""  # see `member`; empty: its Raft address
    level: int = 1  # the highest that its program knows (model.levels)

    @property
    def member(self) -> str:
        """What it is called among the voters, for ever: the Raft address that it began with."""
        return self.raft_name or self.raft_address


class Node(msgspec.Struct, frozen=True, kw_only=True):
    """A registered host: what it says of itself, and what the cluster makes of it."""

    id: NodeId
    name: str  # writer: apply at registration; unique
    facts: NodeFacts  # writer: node
    number: int = 0  # writer: apply, in a cluster with a network; unique. 0: none
    # Writer: the leader; and apply, when a task of a node that is down is reported to run.
    status: NodeStatus = NodeStatus.READY
    status_reason: str = ""
    status_at_ms: int = 0
    eligible: bool = True  # writer: manager (cordon)
    drain_deadline_ms: int | None = None  # writer: manager; not None: draining
    labels: dict[str, str] = {}  # writer: manager; laid over facts.labels
    joined_at_ms: int = 0
    # Until then a planned restart (AnnounceRestart) moves nothing of it; 0: there is none. Writer: apply.
    restarting_until_ms: int = 0

    def label(self, key: str) -> str | None:
        return self.labels.get(key, self.facts.labels.get(key))

    def all_labels(self) -> dict[str, str]:
        return {**self.facts.labels, **self.labels}

    @property
    def standing(self) -> str:
        return "restarting" if self.restarting_until_ms else self.status.value

    @property
    def may_be_removed(self) -> bool:
        """It is down, or would be were it not for the brake: then a person may know better."""
        is_down = self.status in (NodeStatus.DOWN, NodeStatus.LEFT)
        return is_down or self.is_braked

    @property
    def is_braked(self) -> bool:
        """It would be declared down, were not too many at once. Any other status_reason is for people."""
        return self.status_reason == BRAKED

    @property
    def accepts_tasks(self) -> bool:
        """Ready, eligible and not draining. Nothing said about room."""
        return self.status is NodeStatus.READY and self.eligible and self.drain_deadline_ms is None


class JobVersion(msgspec.Struct, frozen=True):
    """`stable`: it was healthy at full count once. `generation`: a restart asks for new containers
    of the same spec; tasks of another generation are not up to date. `uses`: the secrets and configs
    that it has, by StoredRef.key, and in which version (0: the newest at the time). `reason`: why there
    is this version, where nobody has submitted it. `digests`: what its images are, by the reference in the
    spec: since a node first reported them, or from the beginning for those in `pinned`, which the cluster
    had itself when the version was submitted. `format`: of the file that it was written in, where that is
    no job file: advice names that file's keys. `origin`: where it came from (model.origin); empty: unknown.
    `edits`: the paths by which it differs from what was submitted there, because of `cube update`.
    `looked_up`: those of `pinned` that the cluster has not: their registries were asked."""

    version: int
    spec: JobSpec
    created_at_ms: int
    actor: str = ""
    stable: bool = False
    generation: int = 0
    uses: dict[str, int] = {}
    reason: str = ""
    digests: dict[str, str] = {}  # writer: apply
    format: str = ""  # "compose"
    origin: str = ""
    edits: tuple[str, ...] = ()
    pinned: tuple[str, ...] = ()
    looked_up: tuple[str, ...] = ()
    approved: bool = False  # only in the proxy's job: see cube.model.proxy_trust

    def known_images(self) -> Iterator[tuple[str, str]]:
        """Of each group whose image's digest is known: the reference and the digest."""
        for group in self.spec.groups.values():
            digest = self.digests.get(group.image) or digest_in(group.image)
            if digest:
                yield group.image, digest

    def own_images(self, digests: Collection[str]) -> Iterator[tuple[str, str]]:
        """Of those images, the ones that are among these of the cluster's: repository and digest."""
        for image, digest in self.known_images():
            own = split_own(image) if digest in digests else None
            if own is not None:
                yield own[0], digest


class Job(msgspec.Struct, frozen=True, kw_only=True):
    """Writer: manager. `versions` ascend; the last is the wanted one; those that tasks still use
    are kept besides the newest VERSIONS_MAX. A deleted job keeps its id until its last task is
    released; its name is free at once.

    A run of a cron job is a job too, of type batch: `parent` is the cron job's id, the name is the
    parent's, the one version is the parent's at that time. It is not in `job_names`."""

    id: JobId
    name: str
    versions: tuple[JobVersion, ...]
    stopped: bool = False
    deleted: bool = False
    created_at_ms: int = 0
    modified_at_ms: int = 0
    modified_index: int = 0
    deployments: tuple[Deployment, ...] = ()  # ascending; services and system jobs
    cron: CronState | None = None  # type cron: its runs
    parent: JobId = JobId("")  # a run of this cron job; empty: a job that a user submitted
    run: int = 0  # its number; 0: not a run
    # By group: the number of its service address, since a version first had the group. Writer: apply.
    addresses: dict[str, int] = {}

    @property
    def volumes_id(self) -> JobId:
        """Under which its volumes are known: all runs of a cron job have the same."""
        return self.parent or self.id

    @property
    def listed(self) -> bool:
        """It has its name, and is what a user means by it."""
        return not self.deleted and not self.parent

    @property
    def version(self) -> int:
        return self.versions[-1].version

    @property
    def spec(self) -> JobSpec:
        return self.versions[-1].spec

    @property
    def deployment(self) -> Deployment | None:
        """That of the wanted version."""
        newest = self.deployments[-1] if self.deployments else None
        return newest if newest is not None and newest.version == self.version else None

    def is_gated(self, group: str) -> bool:
        """The group's canaries go first, and nobody has promoted them yet."""
        newest = self.deployment
        if newest is None or newest.promoted or not newest.may_go_back:
            return False
        spec = self.spec.groups[group]
        if not spec.canaries or self.spec.type is not JobType.SERVICE:
            return False
        base = self.spec_of(newest.from_version)
        if base is None or group not in base.groups:
            return False
        return not self.same_container(group, newest.from_version, newest.version)

    def entry_of(self, version: int) -> JobVersion | None:
        for entry in reversed(self.versions):
            if entry.version == version:
                return entry
        return None

    def spec_of(self, version: int) -> JobSpec | None:
        entry = self.entry_of(version)
        return None if entry is None else entry.spec

    def group_of(self, task: Task) -> GroupSpec | None:
        """The template the task was made from, or None once its version is forgotten."""
        spec = self.spec_of(task.version)
        return None if spec is None else spec.groups.get(task.group)

    def same_container(self, group: str, version: int, other: int) -> bool:
        """Whether a task of the group made for one version may go on as one of the other."""
        if version == other:
            return True
        old, new = self.entry_of(version), self.entry_of(other)
        if old is None or new is None or old.generation != new.generation:
            return False
        old_group, new_group = old.spec.groups.get(group), new.spec.groups.get(group)
        if old_group is None or new_group is None or not same_container(old_group, new_group):
            return False
        image = new_group.image
        is_pinned = image in old.pinned or image in new.pinned
        if is_pinned and old.digests.get(image) != new.digests.get(image):
            return False
        if old.uses == new.uses:
            return True
        keys = {ref.key for ref in refs_in_tasks(new_group)}
        return all(old.uses.get(key) == new.uses.get(key) for key in keys)


class RememberedOutcome(msgspec.Struct, frozen=True, gc=False):
    """`sequence` orders eviction; `digest` is of the command's body, empty when it had no key."""

    sequence: int
    digest: str
    index: int
    outcome: Outcome


class ClusterState(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that is agreed. Iteration over a Map follows hashes, which differ between
    processes: sort before order can reach an output.

    Invariants (tests.support.invariants): the indexes say what `tasks` says; `reserved[n]` is
    the sum over unreleased tasks of n and never above n's capacity at the time of placement; each
    (advertise, protocol, host port) has one unreleased task at most.
    """

    cluster_id: ClusterId = ClusterId("")
    cluster_name: str = ""
    settings: ClusterSettings = ClusterSettings()
    level: int = 1  # what may be used, since every node knows it (model.levels); never falls
    trust: TrustState = NO_TRUST
    index: int = 0  # of the last applied entry
    term: int = 0  # of the last applied entry
    now_ms: int = 0  # cluster time at the last applied entry; goes back by CorrectTime only
    nodes: immutables.Map[NodeId, Node] = immutables.Map()
    jobs: immutables.Map[JobId, Job] = immutables.Map()
    tasks: immutables.Map[TaskId, Task] = immutables.Map()
    # Of the specs of all jobs together, from the first command on that named it; 0: none did yet.
    specs_bytes_max: int = 0
    rebalance_since_ms: int = 0  # a round of moves is under way since then; 0: none
    volumes: immutables.Map[JobId, immutables.Map[str, Volume]] = immutables.Map()  # volume_key
    stored: immutables.Map[str, Stored] = immutables.Map()  # by StoredRef.key
    certificates: immutables.Map[str, SiteCertificate] = immutables.Map()  # by host name
    acme_challenges: immutables.Map[str, Challenge] = immutables.Map()  # by token; some may be over
    repositories: immutables.Map[str, Repository] = immutables.Map()  # by name: images of its own
    apps: dict[str, App] = {}  # by name, sorted
    outcomes: immutables.Map[CommandId, RememberedOutcome] = immutables.Map()
    outcome_first: int = 0  # sequence of the oldest remembered
    outcome_next: int = 0
    # Indexes: derived, rebuilt when a snapshot is loaded.
    specs_bytes: int = 0  # of the specs of all versions of all jobs, as encoded
    node_names: immutables.Map[str, NodeId] = immutables.Map()
    job_names: immutables.Map[str, JobId] = immutables.Map()
    tasks_by_job: immutables.Map[JobId, JobTaskIds] = immutables.Map()
    tasks_by_node: immutables.Map[NodeId, TaskIdSet] = immutables.Map()
    # Of states that are not UNINDEXED.
    tasks_by_state: immutables.Map[TaskState, immutables.Map[TaskId, None]] = immutables.Map()
    preempted: immutables.Map[TaskId, None] = immutables.Map()  # and not released yet
    reserved: immutables.Map[NodeId, Resources] = immutables.Map()
    ports: immutables.Map[str, immutables.Map[int, TaskId]] = immutables.Map()
    # Of unreleased tasks: a bit for each Task.number that is taken on the node.
    task_numbers: immutables.Map[NodeId, int] = immutables.Map()
    service_numbers: immutables.Map[int, JobId] = immutables.Map()  # who has it (Job.addresses)
    # By port_key: the jobs that want it on every node, by id. The first has it; a rollback may add another.
    published: immutables.Map[int, tuple[JobId, ...]] = immutables.Map()
    outcome_order: immutables.Map[int, CommandId] = immutables.Map()
    # Tasks that are `ending`, by what they write (model.storage.volumes.written_by).
    ending: immutables.Map[str, immutables.Map[TaskId, None]] = immutables.Map()
    # By name: the ids of deleted jobs of which tasks are left. Another job may have the name by now.
    removed: immutables.Map[str, tuple[JobId, ...]] = immutables.Map()

    def ids_of_job(self, job_id: JobId) -> JobTaskIds:
        return self.tasks_by_job.get(job_id, NO_JOB_TASKS)

    def tally_of_job(self, job_id: JobId) -> JobTally:
        """A look at each of its tasks, the first time that anybody asks."""
        ids = self.tasks_by_job.get(job_id)
        if ids is None:
            return {}
        tally = ids.tally
        if tally is None:  # two threads may come to this, and to the same
            tally = ids.tally = tally_of([self.tasks[task_id] for task_id in ids])
        return tally

    def job_named(self, name: str) -> Job | None:
        job_id = self.job_names.get(name)
        return None if job_id is None else self.jobs[job_id]

    def name_of_node(self, node_id: NodeId) -> str:
        """Of one that was removed, its id."""
        node = self.nodes.get(node_id)
        return node_id if node is None else node.name

    def service_named(self, text: str, own_job: str) -> NamedPort | NoAddress:
        """What a group of `own_job` calls `text`: cube.model.network.service_names."""
        job_name, group, port = split(text, own_job)
        job = self.job_named(job_name)
        if job is None:
            return NoAddress(f"there is no job {job_name}")
        return service_in(job.spec, group, port)

    def runs_of(self, job: Job) -> list[Job]:
        """The jobs that are runs of this cron job and still known, oldest first; of others: none."""
        if job.cron is None:
            return []
        known = [self.jobs.get(run.job_id) for run in job.cron.runs]
        return [run for run in known if run is not None]

    def tasks_under(self, job: Job) -> list[Task]:
        """Of the job and its runs: what a user means by the job's tasks. By run, then in order."""
        found = self.tasks_of_job(job.id)
        for run in self.runs_of(job):
            found.extend(self.tasks_of_job(run.id))
        return found

    def uses_of(self, task: Task) -> dict[str, int]:
        """The secrets and configs that the task was made with (JobVersion.uses)."""
        job = self.jobs.get(task.job_id)
        entry = None if job is None else job.entry_of(task.version)
        return {} if entry is None else entry.uses

    def digest_for(self, task: Task) -> str:
        """Of the image that the task's version runs; empty: nobody has said yet."""
        job = self.jobs.get(task.job_id)
        entry = None if job is None else job.entry_of(task.version)
        group = None if entry is None else entry.spec.groups.get(task.group)
        if entry is None or group is None or not group.image:
            return ""
        return digest_in(group.image) or entry.digests.get(group.image, "")

    def repository_of(self, image: str, digest: str) -> str:
        """The cluster's own repository that `image` names and that has exactly this digest; empty: none."""
        own = split_own(image) if self.repositories else None
        repository = None if own is None else self.repositories.get(own[0])
        return repository.name if repository is not None and repository.image(digest) else ""

    def group_of(self, task: Task) -> GroupSpec | None:
        """As Job.group_of(), or None once the job itself is forgotten."""
        job = self.jobs.get(task.job_id)
        return None if job is None else job.group_of(task)

    def volume(self, job_id: JobId, group: str, slot: int, name: str) -> Volume | None:
        """Where this volume of the slot is; None: it has never been on any node."""
        of_job = self.volumes.get(job_id)
        return None if of_job is None else of_job.get(volume_key(group, slot, name))

    def tasks_of_job(self, job_id: JobId) -> list[Task]:
        """By group, slot, age, id: a stable order."""
        found = [self.tasks[task_id] for task_id in self.ids_of_job(job_id)]
        found.sort(key=lambda task: (task.group, task.slot, task.created_at_ms, task.id))
        return found

    def tasks_of_node(self, node_id: NodeId) -> list[Task]:
        """By id."""
        return [self.tasks[task_id] for task_id in sorted(self.tasks_by_node.get(node_id, ()))]

    def free(self, node: Node) -> Resources:
        """Capacity less what is reserved. Members may be negative after a node shrank."""
        return node.facts.capacity - self.reserved.get(node.id, NOTHING)


def in_mesh(settings: ClusterSettings, node: Node) -> bool:
    """The node's tasks are reached from other nodes, and it leads published ports to tasks anywhere. Where
    it is not, a task has a published port itself: the first on its host that can."""
    return settings.network.enabled and bool(node.number) and node.facts.mesh.has_addresses


def published_keys(job: Job) -> frozenset[int]:
    """port_key of each port that the job has on every node, by its wanted version."""
    if not job.listed:
        return frozenset()
    return frozenset(
        port_key(port.publish, port.protocol)
        for group in job.spec.groups.values()
        for port in group.ports.values()
        if port.publish
    )


def port_key(port: int, protocol: Protocol) -> int:
    """The key of ClusterState.ports[advertise]: one number space for both protocols."""
    return port * 2 + (protocol is Protocol.UDP)
