"""Find single changes that might allow unplaced tasks to be placed, for `cube why` to try.

Each candidate is a command that a user or operator could run. Candidates are derived from the
obstacles that the filters report on each node. cube.manager.suggestions then checks whether a
candidate really works, by running the whole scheduler on a copy of the state.
"""

from collections.abc import Callable, Iterator, Sequence

import msgspec

from cube.model import commands as c
from cube.model.attributes import attribute, format_condition, satisfies
from cube.model.cluster import ClusterState, Job, Node, NodeFacts, port_key
from cube.model.diagnostics.explain import Obstacle
from cube.model.ids import JobId, NodeId
from cube.model.job import Constraint, GroupSpec, JobType, Operator
from cube.model.launch import DriverInfo
from cube.model.levels import LEVEL
from cube.model.lifecycle import NodeStatus
from cube.model.previews import is_preview
from cube.model.resources import Resources
from cube.model.security.privileges import ALLOW, AS_USER, allow_setting
from cube.model.task import Task
from cube.model.units import exact_size, format_cores
from cube.scheduler import filters
from cube.scheduler.advice import is_job_error
from cube.scheduler.failures import FAILED_STATES
from cube.scheduler.work import PlacementRequest

# maximum number of candidates per kind of remedy, so that 100 cordoned nodes do not cause 100
# simulations
PER_KIND_MAX = 3
OTHERS_MAX = 5  # maximum number of other groups to suggest scaling down
NEW_NODE = NodeId("dry-run-node")  # id of a hypothetical new node
MIB = 1 << 20
_RESOURCE_OBSTACLES = frozenset({Obstacle.CPU, Obstacle.MEMORY, Obstacle.DISK})
_LABELS = "node.labels."

# Kinds of change, least disruptive first: undoing a restriction, changing the job, changes that
# affect other jobs, and finally changes that cost money.
UNDO, JOB, LABEL, OTHERS, REPAIR, ADD = range(6)


class Remedy(msgspec.Struct, frozen=True):
    """A candidate change that may allow the tasks to be placed.

    `description` describes the change as a command or a line of the job file. Remedies are sorted
    by `size`, smallest first. The first element of `size` is the kind of change.
    """

    body: c.Body
    description: str
    size: tuple[int, int]


class _Obstacles(msgspec.Struct, frozen=True):
    """A node and the codes of its obstacles."""

    node: Node
    codes: frozenset[str]


def candidates(state: ClusterState, now_ms: int, request: PlacementRequest) -> list[Remedy]:
    """Return the candidate remedies, smallest first.

    The list is empty if the job itself is at fault, so that any node would reject its tasks.
    """
    if _is_rejected_everywhere(state, request):
        return []
    context = filters.context_of(state, request, now_ms)
    only = set(request.only_on)
    node_obstacles = [
        _Obstacles(node, frozenset(reason.code for reason in filters.reasons(context, node)))
        for node in sorted(state.nodes.values(), key=lambda node: (node.name, node.id))
        if not only or node.id in only
    ]
    search = _Search(context, request, node_obstacles)
    found = [remedy for kind in search.kinds() for remedy in kind()]
    return sorted(found, key=lambda remedy: (remedy.size, remedy.description))


def _is_rejected_everywhere(state: ClusterState, request: PlacementRequest) -> bool:
    """Return True if each slot's newest task failed due to an error in the job, such as a bad image."""
    newest: dict[int, Task] = {}
    for task in state.tasks_of_job(request.job.id):
        if task.group == request.group:
            newest[task.slot] = task
    last = [newest[slot] for slot in request.slots if slot in newest]
    return bool(last) and all(
        task.state in FAILED_STATES and is_job_error(task.reason) for task in last
    )


class _Search:
    def __init__(
        self,
        context: filters.Context,
        request: PlacementRequest,
        node_obstacles: Sequence[_Obstacles],
    ) -> None:
        self.context = context
        self.state = context.state
        self.request = request
        self.job: Job = request.job
        self.group: GroupSpec = request.spec
        self.seen = node_obstacles
        self.spelling = request.job.spelling

    def kinds(self) -> Iterator[Callable[[], Iterator[Remedy]]]:
        yield from (self.uncordon, self.smaller, self.constraints, self.labels, self.more_per_node)
        yield from (self.ports, self.others, self.drivers, self.permissions, self.lost_nodes)
        # More capacity does not help if nodes with free capacity are rejecting the tasks.
        refusals = self.only(Obstacle.REJECTED_HERE) or self.only(Obstacle.NOT_ALLOWED)
        if not self.request.only_on and not refusals:
            yield self.another_node

    def only(self, code: Obstacle) -> list[Node]:
        """Return the nodes whose only obstacle is `code`, most free capacity first."""
        nodes = [obstacles.node for obstacles in self.seen if obstacles.codes == {code}]
        return sorted(nodes, key=lambda node: (-self._fit(node), node.name))

    # Nodes that do not accept tasks

    def uncordon(self) -> Iterator[Remedy]:
        for node in self.only(Obstacle.INELIGIBLE)[:PER_KIND_MAX]:
            yield Remedy(
                c.SetEligibility(node.id, True), f"cube node uncordon {node.name}", (UNDO, 0)
            )
        for node in self.only(Obstacle.DRAINING)[:PER_KIND_MAX]:
            yield Remedy(c.SetDrain(node.id, None), f"cube node undrain {node.name}", (UNDO, 1))

    def lost_nodes(self) -> Iterator[Remedy]:
        for node in self.only(Obstacle.NOT_READY)[:PER_KIND_MAX]:
            body = c.SetNodeStatus(self.state.term, node.id, NodeStatus.READY, "as if it were back")
            description = f"bring node {node.name} back (it is {node.status.value})"
            yield Remedy(body, description, (REPAIR, 1))

    def drivers(self) -> Iterator[Remedy]:
        name = self.group.driver.value
        for node in (self.only(Obstacle.DRIVER) + self.only(Obstacle.LOW_DISK))[:PER_KIND_MAX]:
            info = node.facts.drivers.get(name)
            drivers = {**node.facts.drivers, name: DriverInfo(name, True)}
            description = f"repair the {name} driver on {node.name}"
            if info is None:
                description = (
                    f'in the agent configuration of {node.name}: [drivers.{name}] enabled = "on"'
                )
            if node.low_disk(name):
                description = f"free disk space on {node.name}"
            yield Remedy(_facts(node, drivers=drivers), description, (REPAIR, 0))

    def permissions(self) -> Iterator[Remedy]:
        name = self.group.driver.value
        required = filters.selector_of(self.group).permissions
        for node in self.only(Obstacle.NOT_ALLOWED)[:PER_KIND_MAX]:
            info = node.facts.drivers[name]
            permissions = sorted({*info.attributes.get(ALLOW, "").split(","), *required} - {""})
            attributes = {**info.attributes, ALLOW: ",".join(permissions)}
            now = msgspec.structs.replace(info, attributes=attributes)
            body = _facts(node, drivers={**node.facts.drivers, name: now})
            is_user = required[0].startswith(AS_USER)
            key, listed = allow_setting(
                [w for w in permissions if w.startswith(AS_USER) is is_user], name
            )
            description = f"in the agent configuration of {node.name}: {key} = [{listed}]"
            yield Remedy(body, description, (REPAIR, 0))

    # Changes to the job file

    def _change(self, group: GroupSpec, description: str, size: int) -> Iterator[Remedy]:
        """Yield a remedy that changes the group's spec to `group`, if the job file stays valid."""
        from cube.jobfile.read import parse_tree
        from cube.jobfile.render import render
        from cube.model.errors import BadConfig

        groups = {**self.job.spec.groups, self.request.group: group}
        spec = msgspec.structs.replace(self.job.spec, groups=groups)
        try:
            parse_tree(render(spec))
        except BadConfig:
            return
        body = c.SubmitJob(spec, self.job.id, format=self.spelling.format)
        yield Remedy(body, f"in {self.spelling.file}: {description}", (JOB, size))

    def _setting(self, key: str, value: object, now: object) -> str:
        return f"{self.spelling.setting(key, value, self.request.group)} (now {now})"

    def smaller(self) -> Iterator[Remedy]:
        """Yield remedies that reduce the group's resource reservation until its tasks fit.

        A remedy's `size` is the reduction in parts per thousand.
        """
        lacking = [
            obstacles
            for obstacles in self.seen
            if obstacles.codes and obstacles.codes <= _RESOURCE_OBSTACLES
        ]
        for kind in ("cpu", "memory", "disk"):
            nodes = [obstacles.node for obstacles in lacking if obstacles.codes == {kind}]
            if nodes:
                yield from self._reduced({kind: self._largest(kind, nodes)})
        both = [obstacles for obstacles in lacking if len(obstacles.codes) > 1]
        if both:
            best = max(
                both, key=lambda obstacles: (self._least_share(obstacles), obstacles.node.name)
            )
            free = self.state.free(best.node)
            count = len(self.request.slots)
            yield from self._reduced(
                {kind: _amount(free, kind) // count for kind in ("cpu", "memory", "disk")}
            )

    def _reduced(self, limits: dict[str, int]) -> Iterator[Remedy]:
        need = self.group.resources
        values = {}
        description = []
        size = 0
        for kind, value in limits.items():
            if value >= _amount(need, kind):
                continue
            if kind != "cpu" and value >= MIB:
                value -= value % MIB
            if value <= 0:
                return
            values[_FIELD[kind]] = value
            written = f"{value / 1000:g}" if kind == "cpu" else f'"{exact_size(value)}"'
            now = f"{need.cpu_milli / 1000:g}" if kind == "cpu" else exact_size(_amount(need, kind))
            description.append(self._setting(f"resources.{kind}", written, now))
            size = max(size, 1000 - value * 1000 // _amount(need, kind))
        if values:
            resources = msgspec.structs.replace(need, **values)
            group = msgspec.structs.replace(self.group, resources=resources)
            yield from self._change(group, ", ".join(description), size)

    def _largest(self, kind: str, nodes: Sequence[Node]) -> int:
        """Return the largest resource reservation that lets all tasks fit on these nodes, or 0."""
        low = 0
        high = _amount(self.group.resources, kind)
        frees = [_amount(self.state.free(node), kind) for node in nodes]
        capacities = [self._fit(node, without=kind) for node in nodes]
        while low < high:
            middle = (low + high + 1) // 2
            fit = sum(
                min(capacity, max(0, free) // middle)
                for capacity, free in zip(capacities, frees, strict=True)
            )
            if fit >= len(self.request.slots):
                low = middle
            else:
                high = middle - 1
        return low

    def _least_share(self, obstacles: _Obstacles) -> int:
        """Return how much of the task's request the node can provide, in parts per thousand.

        The scarcest resource determines the result.
        """
        free = self.state.free(obstacles.node)
        need = self.group.resources
        return min(
            max(0, _amount(free, kind)) * 1000 // max(1, _amount(need, kind))
            for kind in obstacles.codes
        )

    def constraints(self) -> Iterator[Remedy]:
        """Yield remedies that remove one constraint or allow one more value in a constraint."""
        placement = self.group.placement
        homes = self._current_nodes()
        path = self.spelling.group(self.request.group, "placement.constraints")
        for number, constraint in enumerate(placement.constraints):
            rest = placement.constraints[:number] + placement.constraints[number + 1 :]
            without = self._with_placement(constraints=rest)
            context = msgspec.structs.replace(self.context, group=without)
            freed = [
                obstacles.node
                for obstacles in self.seen
                if obstacles.codes == {Obstacle.CONSTRAINT}
                and filters.fits(context, obstacles.node)
            ]
            if not freed:
                continue
            freed.sort(key=lambda node: (node.id not in homes, -self._fit(node), node.name))
            have = attribute(freed[0], constraint.attribute)
            if constraint.operator in (Operator.EQ, Operator.IN) and have is not None:
                known = (
                    constraint.value if isinstance(constraint.value, tuple) else (constraint.value,)
                )
                wider = Constraint(constraint.attribute, Operator.IN, (*known, have))
                written = (*rest[:number], wider, *rest[number:])
                description = f"{path}: {format_condition(constraint)} → {format_condition(wider)}"
                yield from self._change(self._with_placement(constraints=written), description, 100)
            description = f"{path}: remove {format_condition(constraint)}"
            yield from self._change(without, description, 300)

    def _current_nodes(self) -> set[NodeId]:
        """Return the nodes that run live tasks for these slots but no longer suit the task group."""
        slots = set(self.request.slots)
        tasks = self.state.tasks_of_job(self.job.id)
        return {
            t.node_id for t in tasks if t.group == self.request.group and t.slot in slots and t.live
        }

    def _with_placement(self, **changes: object) -> GroupSpec:
        placement = msgspec.structs.replace(self.group.placement, **changes)
        return msgspec.structs.replace(self.group, placement=placement)

    def labels(self) -> Iterator[Remedy]:
        """Yield remedies that add a label to a node that is missing only that label.

        Nodes that already run tasks for these slots come first, because the label was probably
        removed from them.
        """
        homes = self._current_nodes()
        lacking = {node.id: node for node in self.only(Obstacle.CONSTRAINT)}
        nodes = [self.state.nodes[node_id] for node_id in sorted(homes)]
        nodes += [node for node_id, node in lacking.items() if node_id not in homes]
        for node in nodes[:PER_KIND_MAX]:
            unmet = [
                constraint
                for constraint in self.group.placement.constraints
                if not satisfies(node, constraint)
            ]
            label = _label_for(unmet[0]) if len(unmet) == 1 else None
            if label is not None:
                key, value = label
                body = c.SetLabels(node.id, {**node.labels, key: value})
                description = f"cube node label {node.name} {key}={value}"
                yield Remedy(body, description, (UNDO, 2) if node.id in homes else (LABEL, 0))

    def more_per_node(self) -> Iterator[Remedy]:
        limits = self.group.placement.max_per_node
        nodes = [
            obstacles.node for obstacles in self.seen if obstacles.codes == {Obstacle.MAX_PER_NODE}
        ]
        if not limits or not nodes:
            return
        have = self.request.on_node
        capacities = [(have.get(node.id, 0), self._fit(node)) for node in nodes]
        for more in range(limits + 1, limits + len(self.request.slots) + 1):
            fit = sum(min(max(0, more - there), capacity) for there, capacity in capacities)
            if fit >= len(self.request.slots):
                description = self._setting("placement.max_per_node", more, limits)
                yield from self._change(
                    self._with_placement(max_per_node=more), description, 10 * (more - limits)
                )
                return

    def ports(self) -> Iterator[Remedy]:
        """Yield remedies that change the port, stop the job that uses it, or widen the port range."""
        for name, port in sorted(self.group.ports.items()):
            if port.host and any(Obstacle.PORT in obstacles.codes for obstacles in self.seen):
                given = {
                    **self.group.ports,
                    name: msgspec.structs.replace(port, host=0, any_host=True),
                }
                if self.spelling.is_compose:
                    path = self.spelling.group(self.request.group, "ports")
                    description = f"{path}: omit the host port {port.host} to use any free port"
                else:
                    setting = self._setting(f"ports.{name}.host", '"any"', port.host)
                    description = f"{setting}: a free one"
                changed = msgspec.structs.replace(self.group, ports=given)
                yield from self._change(changed, description, 50)
        for node in self.only(Obstacle.PORT)[:PER_KIND_MAX]:
            yield from self._free_port(node)
        for node in self.only(Obstacle.PORT_RANGE)[:PER_KIND_MAX]:
            last = node.facts.port_last + len(self.group.ports) * len(self.request.slots)
            description = (
                f"widen [bind] port_range of {node.name} to {node.facts.port_first}-{last}"
            )
            yield Remedy(_facts(node, port_last=last), description, (REPAIR, 2))

    def _free_port(self, node: Node) -> Iterator[Remedy]:
        used = self.state.ports.get(node.facts.advertise)
        keys = [port_key(p.host, p.protocol) for p in self.group.ports.values() if p.host]
        holders = {used[key] for key in keys if used is not None and key in used}
        if len(holders) != 1:
            return
        task = self.state.tasks[holders.pop()]
        if not task.ended and self._may_stop(task):
            description = (
                f"cube stop {task.name} (it uses the port on {node.name}; its replacement goes to "
                "another node)"
            )
            yield Remedy(c.StopTask(task.id), description, (OTHERS, 1))
            description = f"cube stop {task.job} (it uses the port on {node.name})"
            yield Remedy(c.StopJob(task.job), description, (OTHERS, 1000))

    # Changes to other jobs, and adding nodes

    def _may_stop(self, task: Task) -> bool:
        """Return False if only one is a preview: production never yields, and previews always do."""
        return is_preview(self.state.apps, task.job) == is_preview(self.state.apps, self.job.name)

    def others(self) -> Iterator[Remedy]:
        """Yield remedies that scale down another group just enough to free the required capacity.

        The remedy's size is the number of tasks removed.
        """
        crowded = {
            obstacles.node.id
            for obstacles in self.seen
            if obstacles.codes and obstacles.codes <= _RESOURCE_OBSTACLES
        }
        groups: dict[tuple[JobId, str], int] = {}
        for node_id in crowded:
            for task_id in self.state.tasks_by_node.get(node_id, ()):
                task = self.state.tasks[task_id]
                key = (task.job_id, task.group)
                if task.live and key != (self.job.id, self.request.group) and self._may_stop(task):
                    groups[key] = groups.get(key, 0) + 1
        remedies: list[Remedy] = []
        for job_id, group in sorted(groups, key=lambda key: (-groups[key], key)):
            job = self.state.jobs[job_id]
            spec = job.spec.groups.get(group)
            if spec is None or job.deleted or job.spec.type is not JobType.SERVICE:
                continue
            is_protected = spec.mounts and job.spec.has_max_loss
            if spec.everywhere or spec.autoscale or is_protected:
                continue
            fewer = self._slots_to_remove(job, group, crowded)
            if fewer:
                left = spec.count - fewer
                description = f"cube scale {job.name}/{group}={left} (now {spec.count})"
                body = c.ScaleJob(job.name, {group: left})
                remedies.append(Remedy(body, description, (OTHERS, fewer)))
                if len(remedies) >= OTHERS_MAX:
                    break
        yield from remedies

    def _slots_to_remove(self, job: Job, group: str, crowded: set[NodeId]) -> int:
        """Return how many of another group's slots must be removed for the requested tasks to fit.

        The highest slots are removed first. Return 0 if removing all of them would not be enough.
        """
        free: dict[NodeId, Resources] = {}
        gone = fit = 0
        tasks = [t for t in self.state.tasks_of_job(job.id) if t.group == group and t.live]
        count = job.spec.groups[group].count
        for task in sorted(tasks, key=lambda task: -task.slot):
            gone = count - task.slot
            if task.node_id not in crowded:
                continue
            node = self.state.nodes[task.node_id]
            before = free.get(node.id, self.state.free(node))
            after = free[node.id] = before + task.resources
            fit += self._count_fitting(after) - self._count_fitting(before)
            if fit >= len(self.request.slots):
                return gone
        return 0

    def another_node(self) -> Iterator[Remedy]:
        """Yield a remedy that adds a node.

        The suggested node is just large enough for all the tasks. To keep the suggestion realistic,
        the task count is capped at the number that the largest existing node could hold.
        """
        group = self.group
        largest = max(
            (self._count_fitting(obstacles.node.facts.capacity) for obstacles in self.seen),
            default=None,
        )
        count = len(self.request.slots) if largest is None else max(1, largest)
        each = group.placement.max_per_node
        if any(port.host for port in group.ports.values()):
            count = 1
        count = min(count, each) if each else count
        need = group.resources
        labels = {}
        for constraint in group.placement.constraints:
            label = _label_for(constraint)
            if label is not None:
                labels[label[0]] = label[1]
        size = Resources(need.cpu_milli * count, need.memory_bytes * count, need.disk_bytes * count)
        able = (one for one in self.seen if Obstacle.PLATFORM not in one.codes)
        like = next(able, self.seen[0]).node.facts if self.seen else None
        is_mixed = any(Obstacle.PLATFORM in one.codes for one in self.seen)
        kind = f"another {like.attributes.get('node.arch', '')}" if like and is_mixed else "a"
        facts = NodeFacts(
            id=NEW_NODE,
            name=NEW_NODE,
            advertise=NEW_NODE,
            http_address="",
            raft_address="",
            gossip_address="",
            version="",
            capacity=size,
            labels=labels,
            attributes=like.attributes if like is not None else {},
            drivers={group.driver.value: DriverInfo(group.driver.value, True)},
            level=LEVEL,
        )
        if not filters.fits(self.context, Node(id=facts.id, name=facts.name, facts=facts)):
            return
        parts = [f"{format_cores(size.cpu_milli)} cores"] if size.cpu_milli else []
        parts += [f"{exact_size(size.memory_bytes)} of memory"] if size.memory_bytes else []
        parts += [f"{exact_size(size.disk_bytes)} of disk"] if size.disk_bytes else []
        amounts = " and ".join(filter(None, (", ".join(parts[:-1]), *parts[-1:])))
        free = f" with {amounts} free" if parts else ""
        flags = "".join(f" --label {key}={value}" for key, value in sorted(labels.items()))
        command = f"cube agent --join HOST:PORT{flags}" if flags else "cube host add USER@HOST"
        description = f"add {kind} node{free}: {command}"
        yield Remedy(c.RegisterNode(facts), description, (ADD, 0))

    # Capacity calculations

    def _fit(self, node: Node, without: str = "") -> int:
        """Return how many of the tasks fit on the node, ignoring the resource `without`."""
        return self._count_fitting(self.state.free(node), without)

    def _count_fitting(self, free: Resources, without: str = "") -> int:
        fit = len(self.request.slots)
        for kind in ("cpu", "memory", "disk"):
            need = _amount(self.group.resources, kind)
            if need and kind != without:
                fit = min(fit, max(0, _amount(free, kind)) // need)
        return fit


_FIELD = {"cpu": "cpu_milli", "memory": "memory_bytes", "disk": "disk_bytes"}


def _amount(resources: Resources, kind: str) -> int:
    value = getattr(resources, _FIELD[kind])
    assert isinstance(value, int)
    return value


def _facts(node: Node, **changes: object) -> c.RegisterNode:
    return c.RegisterNode(msgspec.structs.replace(node.facts, **changes))


def _label_for(constraint: Constraint) -> tuple[str, str] | None:
    """Return the (key, value) label that would satisfy the constraint, or None."""
    if not constraint.attribute.startswith(_LABELS):
        return None
    key = constraint.attribute.removeprefix(_LABELS)
    match constraint.operator:
        case Operator.EQ | Operator.GE | Operator.LE:
            return (key, constraint.value) if isinstance(constraint.value, str) else None
        case Operator.IN:
            return (
                (key, constraint.value[0])
                if isinstance(constraint.value, tuple) and constraint.value
                else None
            )
        case Operator.EXISTS:
            return key, "true"
        case _:
            return None
