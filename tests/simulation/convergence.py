"""Checks that the cluster converges after faults.

Exactly one copy of each desired task must be running, and no other tasks may be running.
"""

from collections import Counter
from collections.abc import Iterable, Iterator

from cube.model.cluster import Job
from cube.model.job import JobSpec, JobType
from cube.model.lifecycle import NodeStatus, TaskState
from cube.statemachine.content import content_digest
from tests.simulation.cluster import Cluster
from tests.simulation.schedules import is_overdue
from tests.simulation.users import User
from tests.support.builders import START_MS
from tests.support.invariants import violations

# maximum duration of a cron run, including all of its groups and a few retries
RUN_MS_MAX = 180_000


def unsettled(cluster: Cluster, users: Iterable[User]) -> list[str]:
    """Return the reasons why the cluster has not converged yet."""
    problems = [*_nodes(cluster), *_jobs(cluster, users)]
    return problems or [*_acknowledged(cluster, users), *_states(cluster)]


def disagreements(cluster: Cluster) -> list[str]:
    """Return the reasons why the nodes are not all ready, or differ in their view of the cluster."""
    return [*_nodes(cluster)] or [*_states(cluster)]


def _nodes(cluster: Cluster) -> Iterator[str]:
    state = cluster.watch.state
    if len(state.nodes) != len(cluster.hosts):
        yield f"{len(state.nodes)} of {len(cluster.hosts)} nodes are registered"
    for node in state.nodes.values():
        if node.status is not NodeStatus.READY:
            yield f"{node.name} is {node.display_status}: {node.status_reason}"
        if not all(driver.healthy for driver in node.facts.drivers.values()):
            yield f"{node.name} has not said that its engine answers again"
    leaders = set()
    voters = min(len(cluster.hosts) - (len(cluster.hosts) + 1) % 2, 5)
    for name in cluster.hosts:
        agent = cluster.agents.get(name)
        if agent is None or agent.view.joined() is not None:
            yield f"{name} is not ready: {agent and agent.view.joined()}"
            continue
        status = agent.status()
        ahead_ms = agent.node.leader_clock.now_ms() - cluster.hosts[name].clock.now_ms()
        if abs(ahead_ms) > 1_000:
            yield f"the cluster's time on {name} is {ahead_ms} ms ahead"
        leaders.add(status.leader)
        if len(status.voters) != voters:
            yield f"{name} knows {len(status.voters)} voters, not {voters}"
        if agent.feed.state.index != state.index:
            yield f"{name} is at {agent.feed.state.index}, not {state.index}"
    if len(leaders) != 1 or None in leaders:
        yield f"the leader is {leaders}"


def _states(cluster: Cluster) -> Iterator[str]:
    states = [agent.feed.state for agent in cluster.agents.values()]
    if len({content_digest(state, lambda: None) for state in states}) > 1:
        yield "states differ"
    yield from violations(states[0])


def _jobs(cluster: Cluster, users: Iterable[User]) -> Iterator[str]:
    state = cluster.watch.state
    wanted: Counter[str] = Counter()
    for user in users:
        for name, spec in user.wanted.items():
            job = state.job_named(name)
            if job is None:
                yield f"there is no job {name}"
            elif job.stopped != (spec is None):
                yield f"{name} is {'stopped' if job.stopped else 'not stopped'}"
            elif spec is not None:
                yield from _job(cluster, job, spec)
                wanted.update(_tasks(cluster, spec))
    running = Counter(_running(cluster))
    for name in sorted((wanted - running).keys() | (running - wanted).keys()):
        yield f"{name} runs {running[name]} times, not {wanted[name]}"
    for host in cluster.hosts.values():
        for _, task_id in host.tasks.attempts:
            if task_id not in state.tasks:
                yield f"{task_id} is left over on {host.name}"


def _job(cluster: Cluster, job: Job, spec: JobSpec) -> Iterator[str]:
    if job.spec != spec:
        yield f"{job.name} has another spec than version {job.version}: {job.deployment}"
    if spec.type is JobType.BATCH:
        yield from _batch(cluster, job, spec)
    elif job.cron is not None:
        now_ms = START_MS + round(cluster.time.now_s * 1000)
        if is_overdue(job, now_ms):
            yield f"a run of {job.name} was due, and is forgotten"
        for run in job.cron.active:
            if now_ms - run.started_at_ms > RUN_MS_MAX:
                yield f"run {run.run} of {job.name} does not end"
    elif job.deployment is not None and job.deployment.is_open:
        yield f"the rollout of {job.name} is not over"


def _tasks(cluster: Cluster, spec: JobSpec) -> Iterator[str]:
    """Yield the names of the tasks that should be running.

    Tasks are named after their slot, or after their host if the group runs on every node.
    """
    for name, group in spec.groups.items():
        if spec.type in (JobType.SERVICE, JobType.SYSTEM):
            slots = cluster.hosts if spec.is_everywhere(group) else range(group.count)
            for slot in slots:
                yield f"{spec.name}.{name}.{slot}"


def _running(cluster: Cluster) -> Iterator[str]:
    """Yield the names of the running tasks, except those of short-lived cron runs."""
    state = cluster.watch.state
    for host in cluster.hosts.values():
        for task_id in host.running().keys() & state.tasks.keys():
            task = state.tasks[task_id]
            job = state.jobs[task.job_id]
            group = job.spec.groups.get(task.group)
            is_everywhere = group is not None and job.spec.is_everywhere(group)
            if not job.parent:
                yield f"{job.name}.{task.group}.{host.name if is_everywhere else task.slot}"


def _batch(cluster: Cluster, job: Job, spec: JobSpec) -> Iterator[str]:
    completed = {
        (task.group, task.slot)
        for task in cluster.watch.state.tasks_of_job(job.id)
        if task.state is TaskState.COMPLETED
    }
    for name, group in spec.groups.items():
        done = sum((name, slot) in completed for slot in range(group.count))
        if done < group.count:
            yield f"{spec.name}.{name} has done {done} of {group.count}"


def _acknowledged(cluster: Cluster, users: Iterable[User]) -> Iterator[str]:
    """Yield a problem for each acknowledged request that is missing from the state."""
    outcomes = cluster.watch.state.outcomes
    for user in users:
        for request in user.acknowledged:
            if request.id not in outcomes:
                yield f"{request.what} was acknowledged, and never happened"
