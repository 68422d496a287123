"""Invariants that every cluster state must satisfy.

They are derived from the model's documentation rather than from the code of `apply`.
"""

from collections import Counter

from cube.data.protection.set_plans import plan_set
from cube.data.volumes.sets import sets_on
from cube.model.cluster import OUTCOMES_MAX, ClusterState, port_key, published_keys
from cube.model.cron_runs import RUNS_ACTIVE_MAX, RUNS_KEPT, RunStatus
from cube.model.deployment import DEPLOYMENTS_MAX
from cube.model.encoding.content import encode_content
from cube.model.ids import NodeId
from cube.model.images.repository import IMAGES_MAX, TAGS_MAX
from cube.model.job import JobType
from cube.model.lifecycle import UNINDEXED, NodeStatus, TaskState
from cube.model.network.certificates import CERTIFICATES_MAX, CHALLENGES_MAX
from cube.model.resources import NOTHING, Resources
from cube.model.security.join_tokens import JOIN_TOKENS_MAX, JOIN_USES_MAX
from cube.model.security.rotation import RotationPhase, sealed_with
from cube.model.security.trust import GOSSIP_KEYS_MAX, HASH_BYTES, REMOVED_NODES_MAX, TOKENS_MAX
from cube.model.storage.requests import StartFailover
from cube.model.storage.stored_values import STORE_BYTES_MAX, StoredKind
from cube.model.storage.volumes import records_of, written_by
from cube.model.tally import tally_of
from cube.model.task import EXECS_MAX, HISTORY_MAX
from cube.statemachine.handlers import deployments


def violations(state: ClusterState) -> list[str]:
    """Return a sorted list that describes the violated invariants."""
    problems = [
        *_tasks(state),
        *_indexes(state),
        *_capacity(state),
        *_ports(state),
        *_jobs(state),
        *_runs(state),
        *_nodes(state),
        *_volumes(state),
        *_anonymous_volumes(state),
        *_standbys(state),
        *_protected_sets(state),
        *_outcomes(state),
        *_trust(state),
        *_stored(state),
        *_specs(state),
        *_network(state),
        *_sealed(state),
        *_certificates(state),
        *_repositories(state),
    ]
    return sorted(problems)


def _network(state: ClusterState) -> list[str]:
    problems: list[str] = []
    nodes = Counter(node.number for node in state.nodes.values() if node.number)
    services = Counter(n for job in state.jobs.values() for n in job.addresses.values())
    held = [task for task in state.tasks.values() if task.number and not task.released]
    tasks = Counter((task.node_id, task.number) for task in held)
    for what, most in (
        ("node", max(nodes.values(), default=1)),
        ("service", max(services.values(), default=1)),
        ("task", max(tasks.values(), default=1)),
    ):
        if most > 1:
            problems.append(f"a {what} number is given {most} times")
    if set(state.service_numbers) != set(services):
        problems.append("service_numbers differs from the jobs")
    if sum(bits.bit_count() for bits in state.task_numbers.values()) != len(held):
        problems.append("task_numbers differs from the tasks")
    wanted = {(key, job.id) for job in state.jobs.values() for key in published_keys(job)}
    if {(key, id_) for key, ids in state.published.items() for id_ in ids} != wanted:
        problems.append("published differs from the jobs")
    return problems


def _certificates(state: ClusterState) -> list[str]:
    problems = [
        f"{key} is {item.name}" for key, item in state.certificates.items() if key != item.name
    ]
    if len(state.acme_challenges) > CHALLENGES_MAX or len(state.certificates) > CERTIFICATES_MAX:
        problems.append("too many certificates or challenges")
    ordered = [item for item in state.stored.values() if not item.is_user_provided]
    return problems + [
        f"{item.ref} has an older version" for item in ordered if len(item.versions) > 1
    ]


def _repositories(state: ClusterState) -> list[str]:
    problems: list[str] = []
    for key, item in state.repositories.items():
        digests = [image.digest for image in item.images]
        if key != item.name or not digests or len(set(digests)) != len(digests):
            problems.append(f"repository {key} is {item.name}, with {len(digests)} images")
        if not set(item.tags.values()) <= set(digests):
            problems.append(f"a tag of {key} means no image")
        if len(digests) > IMAGES_MAX or len(item.tags) > TAGS_MAX:
            problems.append(f"{key} has {len(digests)} images and {len(item.tags)} tags")
    for job in state.jobs.values():
        for entry in () if job.deleted or job.parent else job.versions:
            problems += [
                f"job {job.name} v{entry.version} needs {image}, which is gone"
                for image in entry.pinned
                if image not in entry.looked_up
                and not state.repository_of(image, entry.digests.get(image, ""))
            ]
    return problems


def _specs(state: ClusterState) -> list[str]:
    versions = (version for job in state.jobs.values() for version in job.versions)
    parts = (part for version in versions for part in (version.spec, version.checkout))
    total = sum(len(encode_content(part)) for part in parts if part is not None)
    return [] if total == state.specs_bytes else [f"specs have {total}, not {state.specs_bytes}"]


def _stored(state: ClusterState) -> list[str]:
    problems: list[str] = []
    for key, item in state.stored.items():
        numbers = [version.version for version in item.versions]
        if key != item.ref.key:
            problems.append(f"{item.ref} is stored under {key}")
        if not numbers or numbers != sorted(set(numbers)) or numbers[0] < 1:
            problems.append(f"{item.ref} has versions {numbers}")
    total = sum(item.size_bytes for item in state.stored.values())
    if total > STORE_BYTES_MAX:
        problems.append(f"secrets and configs have {total} bytes")
    for job in state.jobs.values():
        for entry in job.versions:
            is_needed = job.listed and entry.version in (job.version, deployments.last_stable(job))
            for key, version in entry.uses.items() if is_needed else ():
                known = state.stored.get(key)
                if known is None or (version and known.at(version) is None):
                    problems.append(
                        f"job {job.name} needs version {version} of {key}, which is gone"
                    )
    return problems


def _sealed(state: ClusterState) -> list[str]:
    """Check that every secret can be decrypted, now and after the next step of a key rotation."""
    trust, rotation = state.trust, state.trust.rotation
    keys = {trust.cluster_key_id}
    if rotation is not None:
        is_old_out = rotation.phase is RotationPhase.CERTIFY
        keys = {rotation.cluster_key_id} if is_old_out else keys | {rotation.cluster_key_id}
    if "" in keys:  # a cluster's first key has no id
        return []
    return [
        f"{item.ref} is sealed with a cluster key that was replaced"
        for item in state.stored.values()
        if item.kind is StoredKind.SECRET
        and any(sealed_with(version.data) not in keys for version in item.versions)
    ]


def _tasks(state: ClusterState) -> list[str]:
    problems: list[str] = []
    live = Counter[tuple[str, str, int]]()
    for key, task in state.tasks.items():
        if key != task.id:
            problems.append(f"task {task.id} is stored under {key}")
        if task.job_id not in state.jobs:
            problems.append(f"task {task.id} belongs to no job")
        node = state.nodes.get(task.node_id)
        if node is None:
            # a task outlives its node only if it has completed and released its resources; see
            # nodes.remove
            if not task.released or task.state is not TaskState.COMPLETED:
                problems.append(f"task {task.id} is on no node")
        elif not task.ended and node.status in (NodeStatus.DOWN, NodeStatus.LEFT):
            problems.append(f"task {task.id} is {task.state}, and its node is {node.status}")
        if task.released and not task.ended:
            problems.append(f"task {task.id} is released but {task.state}")
        if len(task.history) > HISTORY_MAX:
            problems.append(f"task {task.id} has {len(task.history)} history entries")
        if len(task.execs) > EXECS_MAX:
            problems.append(f"task {task.id} has {len(task.execs)} notes of commands")
        if task.restarts != task.attempt - 1:
            problems.append(f"task {task.id} has attempt {task.attempt}, {task.restarts} restarts")
        if task.live:
            live[task.job_id, task.group, task.slot] += 1
    # During a start-first rollout, a slot may briefly have two live tasks, but never three.
    problems += [f"slot {slot} has {n} live tasks" for slot, n in live.items() if n > 2]
    return problems


def _indexes(state: ClusterState) -> list[str]:
    problems: list[str] = []
    by_job: dict[str, set[str]] = {}
    by_node: dict[str, set[str]] = {}
    by_state: dict[TaskState, set[str]] = {}
    for task in state.tasks.values():
        by_job.setdefault(task.job_id, set()).add(task.id)
        by_node.setdefault(task.node_id, set()).add(task.id)
        if task.state not in UNINDEXED:
            by_state.setdefault(task.state, set()).add(task.id)
    if {key: set(ids) for key, ids in state.tasks_by_job.items()} != by_job:
        problems.append("tasks_by_job differs from the tasks")
    if {key: set(ids) for key, ids in state.tasks_by_node.items()} != by_node:
        problems.append("tasks_by_node differs from the tasks")
    if any(
        len(ids) != len(set(ids))
        for index in (state.tasks_by_job, state.tasks_by_node)
        for ids in index.values()
    ):
        problems.append("an index by job or node has a task twice")
    if {key: set(ids) for key, ids in state.tasks_by_state.items()} != by_state:
        problems.append("tasks_by_state differs from the tasks")
    for job_id, known in state.tasks_by_job.items():
        if known.tally is not None and known.tally != tally_of(state.tasks[id_] for id_ in known):
            problems.append(f"the tally of job {job_id} differs from its tasks")
    preempted = {task.id for task in state.tasks.values() if task.preempted_by}
    unreleased = {task.id for task in state.tasks.values() if not task.released}
    if set(state.preempted) != preempted & unreleased:
        problems.append("preempted differs from the tasks")
    if set(state.pulling) != {task.id for task in state.tasks.values() if task.awaits_pull}:
        problems.append("pulling differs from the tasks")
    ending = {
        (source, task.id)
        for task in state.tasks.values()
        if task.ending and (group := state.group_of(task)) is not None
        for source in written_by(group)
    }
    if {(source, id_) for source, ids in state.ending.items() for id_ in ids} != ending:
        problems.append("ending differs from the tasks")
    removed = {(job.name, job.id) for job in state.jobs.values() if job.deleted}
    if {(name, id_) for name, ids in state.removed.items() for id_ in ids} != removed:
        problems.append("removed differs from the jobs")
    return problems


def _capacity(state: ClusterState) -> list[str]:
    """Check that each node's reservations equal the total reserved by its unreleased tasks.

    Reservations are not compared with the node's capacity, because they may exceed the capacity
    after it shrinks.
    """
    problems: list[str] = []
    sums: dict[NodeId, Resources] = {}
    for task in state.tasks.values():
        if not task.released:
            sums[task.node_id] = sums.get(task.node_id, NOTHING) + task.resources
    sums = {node_id: total for node_id, total in sums.items() if total != NOTHING}
    if dict(state.reserved.items()) != sums:
        problems.append("reserved differs from the sum over unreleased tasks")
    return problems


def overcommitted(state: ClusterState) -> list[str]:
    """List the nodes whose reservations exceed their capacity.

    This may happen only if a node's capacity has shrunk.
    """
    return sorted(
        f"node {node.name} holds {state.reserved[node.id]} of {node.facts.capacity}"
        for node in state.nodes.values()
        if not state.reserved.get(node.id, NOTHING).fits_in(node.facts.capacity)
    )


def _ports(state: ClusterState) -> list[str]:
    problems: list[str] = []
    holders: dict[tuple[str, int], str] = {}
    for task in state.tasks.values():
        if task.released:
            continue
        for port in task.ports:
            key = (task.address, port_key(port.host, port.protocol))
            if key in holders:
                problems.append(f"port {port.host}/{port.protocol} of {task.address} is held twice")
            holders[key] = task.id
    index = {
        (address, key): task_id
        for address, inner in state.ports.items()
        for key, task_id in inner.items()
    }
    if index != holders:
        problems.append("ports differs from the unreleased tasks' ports")
    return problems


def _jobs(state: ClusterState) -> list[str]:
    problems: list[str] = []
    for key, job in state.jobs.items():
        if key != job.id:
            problems.append(f"job {job.name} is stored under {key}")
        numbers = [version.version for version in job.versions]
        if not numbers or numbers != sorted(set(numbers)):
            problems.append(f"job {job.name} has versions {numbers}")
        rollouts = [item.version for item in job.deployments]
        if rollouts != sorted(set(rollouts)) or len(rollouts) > DEPLOYMENTS_MAX:
            problems.append(f"job {job.name} has deployments {rollouts}")
        if any(item.is_open for item in job.deployments[:-1]):
            problems.append(f"job {job.name} has an open deployment that is not its newest")
        newest = job.deployment
        if newest is not None and newest.from_version and newest.from_version not in numbers:
            problems.append(f"job {job.name} cannot go back to version {newest.from_version}")
        if job.deleted and not state.tasks_by_job.get(job.id):
            problems.append(f"job {job.name} is deleted and has no task left")
    names = {job.name: job.id for job in state.jobs.values() if job.listed}
    if dict(state.job_names.items()) != names:
        problems.append("job_names differs from the jobs")
    return problems


def _runs(state: ClusterState) -> list[str]:
    problems: list[str] = []
    claimed: set[str] = set()
    for job in state.jobs.values():
        if (job.cron is not None) != (job.spec.type is JobType.CRON):
            problems.append(
                f"job {job.name} is of type {job.spec.type}, with cron state or without"
            )
        if job.cron is not None and state.tasks_by_job.get(job.id):
            problems.append(f"job {job.name} has tasks that are of none of its runs")
    histories = [
        (job, cron) for job in state.jobs.values() for cron in job.crons if not job.deleted
    ]
    for job, cron in histories:
        runs = cron.runs
        numbered = [run for run in runs if run.job_id]
        claimed.update(run.job_id for run in numbered)
        numbers = [run.run for run in numbered]
        due = [run.scheduled_at_ms for run in numbered if not run.by_hand]
        if (
            numbers != sorted(set(numbers))
            or (numbers and numbers[-1] >= cron.next_run)
            or due != sorted(set(due))
            or (due and due[-1] > cron.after_ms)
        ):
            problems.append(f"job {job.name} has runs {numbers}, due at {due}")
        active = [run for run in numbered if run.active]
        notes = len(runs) - len(numbered)
        if len(active) > RUNS_ACTIVE_MAX or max(len(numbered) - len(active), notes) > RUNS_KEPT:
            problems.append(f"job {job.name} has {len(runs)} runs, {len(active)} of them active")
        for run in numbered:
            child = state.jobs.get(run.job_id)
            if child is None or (child.parent, child.run) != (job.id, run.run) or child.deleted:
                problems.append(f"run {run.run} of job {job.name} is not there")
                continue
            if child.stopped == (run.status is RunStatus.RUNNING):
                problems.append(f"run {run.run} of job {job.name} is {run.status}")
            ids = state.tasks_by_job.get(child.id, ())
            if not run.active and any(not state.tasks[task_id].ended for task_id in ids):
                problems.append(f"run {run.run} of job {job.name} is over, and a task of it is not")
    for job in state.jobs.values():
        if job.one_off and len(state.ids_of_job(job.id)) != 1:
            problems.append(f"one-off {job.id} does not have exactly one task")
        if job.parent and not job.one_off and not job.deleted and job.id not in claimed:
            problems.append(f"job {job.id} is a run that no job knows")
        own = [entry for entry in job.versions if entry.version]  # version 0 waits for an upgrade
        if job.parent and (len(own) != 1 or job.spec.type is not JobType.BATCH):
            problems.append(f"run {job.id} is no batch job of one version")
    return problems


def _nodes(state: ClusterState) -> list[str]:
    names = {node.name: node.id for node in state.nodes.values()}
    if dict(state.node_names.items()) != names or len(names) != len(state.nodes):
        return ["node_names differs from the nodes"]
    return []


def _volumes(state: ClusterState) -> list[str]:
    problems: list[str] = []
    for job_id, of_job in state.volumes.items():
        job = state.jobs.get(job_id)
        is_retired = all(volume.is_retired for volume in of_job.values())
        if ((job is None or job.deleted) and not is_retired) or not of_job:
            problems.append(f"job {job_id} is gone, or has none of its volumes")
        for key, volume in of_job.items():
            if (volume.job_id, volume.key) != (job_id, key):
                problems.append(f"volume {volume.name} is stored under {job_id} {key}")
            if volume.node_id not in state.nodes and not volume.lost_with:
                problems.append(f"volume {key} of {job_id} is on no node, and not marked as lost")
    for task in state.tasks.values():
        group = state.group_of(task)
        job = state.jobs.get(task.job_id)
        if not task.live or group is None or job is None or job.spec.is_everywhere(group):
            continue
        if task.is_standby:  # it mounts a copy on another node
            continue
        for record in records_of(task.group, task.slot, group):
            home = state.volume(job.volumes_id, *record)
            if home is None or home.node_id != task.node_id:
                problems.append(f"task {task.id} is not where its volume {record[2]} is")
    return problems


def _anonymous_volumes(state: ClusterState) -> list[str]:
    storage = state.storage
    adopted = Counter((one.node_id, one.engine_name) for one in storage.copies() if one.is_adopted)
    problems = [f"Docker volume {name} has {n} roles" for (_, name), n in adopted.items() if n > 1]
    records = [one for of_job in state.volumes.values() for one in of_job.values() if one.target]
    active = [one for one in records if not one.is_retired]
    if len({(one.job_id, one.group, one.slot, one.target) for one in active}) < len(active):
        problems.append("a slot has two anonymous volumes at one path")
    if len({(one.node_id, one.name) for one in active}) < len(active):
        problems.append("two slots have the same anonymous volume")
    return problems


def _protected_sets(state: ClusterState) -> list[str]:
    """Compare the records, which are updated node by node, with a plan of the whole cluster."""
    nodes = {record.node_id for of_job in state.volumes.values() for record in of_job.values()}
    plans = (plan_set(state, found) for node_id in nodes for found in sets_on(state, node_id))
    stale = {found for found in plans if found.members} ^ set(state.storage.protected)
    return [f"the protected set {found.members} is out of date" for found in stale]


def _standbys(state: ClusterState) -> list[str]:
    storage, problems = state.storage, []
    volumes = [(one.source, name) for one in storage.standbys for name in one.names]
    if len(set(volumes)) < len(volumes):
        problems.append("a volume has two standbys")
    roles: list[tuple[NodeId, str, object]] = [
        place for one in storage.standbys for place in one.docker_volumes()
    ]
    roles += [(one.node_id, one.name, one.copy_id) for one in storage.discarded]
    kept = {(one.node_id, one.name, one.copy_id) for one in storage.copies()}
    if len(set(roles)) < len(roles) or not kept.isdisjoint(roles):
        problems.append("a standby's Docker volume is also current, set aside or discarded")
    if any(node_id not in state.nodes for node_id, _, _ in roles):
        problems.append("a standby's Docker volume is on a removed node")
    for standby in storage.standbys:
        current = tuple(storage.data_of(standby.source, name).copy_id for name in standby.names)
        if not current or current != standby.source_copy_ids:
            problems.append(f"standby {standby.id} follows data that is no longer current")
        if standby.copy is not None and not set(standby.copy.names) <= set(standby.names):
            problems.append(f"the copy of standby {standby.id} has other volumes")
    for operation in storage.active():
        source = state.nodes.get(operation.request.source)
        is_back = source and source.status == "ready" and not source.engine_down_at_ms
        found = storage.standby_of(operation.request.source, operation.request.names[0])
        is_automatic = (
            isinstance(operation.request, StartFailover) and operation.request.is_automatic
        )
        if found and (found.fault or (found.in_sync and not is_automatic)):
            continue  # a database may leave a node that is up
        if operation.request.kind == "failover" and is_back:
            problems.append(f"failover {operation.id} continues although its node is back")
    return problems


def _outcomes(state: ClusterState) -> list[str]:
    problems: list[str] = []
    if len(state.outcomes) > OUTCOMES_MAX:
        problems.append(f"{len(state.outcomes)} outcomes are remembered")
    if {r.sequence: key for key, r in state.outcomes.items()} != dict(state.outcome_order.items()):
        problems.append("outcome_order differs from the outcomes")
    if sorted(state.outcome_order) != list(range(state.outcome_first, state.outcome_next)):
        problems.append("remembered outcomes have gaps")
    return problems


def _trust(state: ClusterState) -> list[str]:
    trust = state.trust
    problems: list[str] = []
    ids = [key.id for key in trust.gossip_keys]
    if len(ids) != len(set(ids)) or len(ids) > GOSSIP_KEYS_MAX:
        problems.append(f"gossip keys {ids}")
    if trust.gossip_in_use not in (ids or [""]):
        problems.append(f"gossip key {trust.gossip_in_use or '(none)'} is in use and not there")
    if len(trust.tokens) > TOKENS_MAX:
        problems.append(f"{len(trust.tokens)} tokens")
    for key, token in trust.tokens.items():
        if key != token.id or len(token.hash) != HASH_BYTES:
            problems.append(f"token {key} is not what it should be")
    if len(trust.join_tokens) > JOIN_TOKENS_MAX:
        problems.append(f"{len(trust.join_tokens)} join tokens")
    if len({token.id for token in trust.join_tokens}) != len(trust.join_tokens):
        problems.append("two join tokens have the same id")
    for join_token in trust.join_tokens:
        used = len(join_token.used_by)
        if len(join_token.hash) != HASH_BYTES or len(set(join_token.used_by)) != used:
            problems.append(f"join token {join_token.id} is not what it should be")
        if used > (JOIN_USES_MAX if join_token.uses is None else join_token.uses):
            problems.append(f"join token {join_token.id} was used {used} times")
    if len(trust.removed_nodes) > REMOVED_NODES_MAX:
        problems.append(f"{len(trust.removed_nodes)} removed nodes")
    back = sorted(set(trust.removed_nodes) & set(state.nodes))
    problems += [f"node {node_id} was removed and is there" for node_id in back]
    return problems
