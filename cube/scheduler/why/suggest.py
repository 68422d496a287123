"""Single changes that may place what has no place: what `cube why` tries before it says so.

Each is a command as a user or an operator would give it, found by asking the filters of what stands in
the way where. Whether it does place the tasks is not said here: that takes the whole scheduler, on a
fork of the state (cube.manager.suggestions).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

import msgspec

from cube.model import commands as c
from cube.model.cluster import ClusterState, Job, Node, NodeFacts, port_key
from cube.model.diagnostics.explain import Obstacle
from cube.model.ids import JobId, NodeId
from cube.model.job import Constraint, GroupSpec, JobType, Operator
from cube.model.launch import DISK_FACT, DISK_SHORT, DriverInfo
from cube.model.levels import LEVEL
from cube.model.lifecycle import NodeStatus
from cube.model.resources import Resources
from cube.model.security.privileges import ALLOW, AS_USER, key_of
from cube.model.task import Task
from cube.model.units import exact_size, format_cores
from cube.scheduler import filters
from cube.scheduler.advice import is_of_job
from cube.scheduler.attributes import attribute, satisfies, wording
from cube.scheduler.failures import BAD_ENDS
from cube.scheduler.work import PlacementRequest

EACH_MAX = 3  # of one kind: a hundred cordoned nodes are not a hundred changes to try
OTHERS_MAX = 5  # groups that might be made smaller
NEW_NODE = NodeId("dry-run-node")  # of a node that is not there yet
MIB = 1 << 20
_ROOM = frozenset({Obstacle.CPU, Obstacle.MEMORY, Obstacle.DISK})
_LABELS = "node.labels."

# The sizes of changes: what only lets things be goes before what alters the job, that before what
# costs others, that before what costs money.
UNDO, JOB, LABEL, OTHERS, REPAIR, ADD = range(6)


class Remedy(msgspec.Struct, frozen=True):
    """`told`: what to do, as a command or a line of the job file. Smaller `size` first; the first
    number is its kind."""

    body: c.Body
    told: str
    size: tuple[int, int]


class _Obstacles(msgspec.Struct, frozen=True):
    """A node, and the codes of what stands in the way there."""

    node: Node
    codes: frozenset[str]


def candidates(state: ClusterState, now_ms: int, request: PlacementRequest) -> list[Remedy]:
    """Smallest first. None when the job is to blame: any node would reject its tasks."""
    if _is_rejected_everywhere(state, request):
        return []
    context = filters.Context(state, request.spec, now_ms, request.on_node, dict(request.avoid))
    only = set(request.only_on)
    seen = [
        _Obstacles(node, frozenset(reason.code for reason in filters.reasons(context, node)))
        for node in sorted(state.nodes.values(), key=lambda node: (node.name, node.id))
        if not only or node.id in only
    ]
    search = _Search(context, request, seen)
    found = [remedy for kind in search.kinds() for remedy in kind()]
    return sorted(found, key=lambda remedy: (remedy.size, remedy.told))


def _is_rejected_everywhere(state: ClusterState, request: PlacementRequest) -> bool:
    """An image that cannot be pulled, say: the newest task of each slot was rejected for such a cause."""
    newest: dict[int, Task] = {}
    for task in state.tasks_of_job(request.job.id):
        if task.group == request.group:
            newest[task.slot] = task
    last = [newest[slot] for slot in request.slots if slot in newest]
    return bool(last) and all(task.state in BAD_ENDS and is_of_job(task.reason) for task in last)


class _Search:
    def __init__(
        self, context: filters.Context, request: PlacementRequest, seen: Sequence[_Obstacles]
    ) -> None:
        self.context = context
        self.state = context.state
        self.request = request
        self.job: Job = request.job
        self.group: GroupSpec = request.spec
        self.seen = seen
        self.path = f"groups.{request.group}"

    def kinds(self) -> Iterator[Callable[[], Iterator[Remedy]]]:
        yield from (self.uncordon, self.smaller, self.constraints, self.labels, self.more_per_node)
        yield from (self.ports, self.others, self.drivers, self.permissions, self.lost_nodes)
        # Where nodes refuse the tasks and have room for them, more room is no help.
        refusals = self.only(Obstacle.REJECTED_HERE) or self.only(Obstacle.NOT_ALLOWED)
        if not self.request.only_on and not refusals:
            yield self.another_node

    def only(self, code: Obstacle) -> list[Node]:
        """Nodes where nothing else stands in the way, those with most room first."""
        nodes = [one.node for one in self.seen if one.codes == {code}]
        return sorted(nodes, key=lambda node: (-self._fit(node), node.name))

    # Nodes that take nothing

    def uncordon(self) -> Iterator[Remedy]:
        for node in self.only(Obstacle.INELIGIBLE)[:EACH_MAX]:
            yield Remedy(
                c.SetEligibility(node.id, True), f"cube node uncordon {node.name}", (UNDO, 0)
            )
        for node in self.only(Obstacle.DRAINING)[:EACH_MAX]:
            yield Remedy(c.SetDrain(node.id, None), f"cube node undrain {node.name}", (UNDO, 1))

    def lost_nodes(self) -> Iterator[Remedy]:
        for node in self.only(Obstacle.NOT_READY)[:EACH_MAX]:
            body = c.SetNodeStatus(self.state.term, node.id, NodeStatus.READY, "as if it were back")
            told = f"bring node {node.name} back (it is {node.status.value})"
            yield Remedy(body, told, (REPAIR, 1))

    def drivers(self) -> Iterator[Remedy]:
        name = self.group.driver.value
        for node in self.only(Obstacle.DRIVER)[:EACH_MAX]:
            info = node.facts.drivers.get(name)
            drivers = {**node.facts.drivers, name: DriverInfo(name, True)}
            told = f"repair the {name} driver on {node.name}"
            if info is None:
                told = (
                    f'in the agent\'s configuration of {node.name}: [drivers.{name}] enabled = "on"'
                )
            if info is not None and info.attributes.get(DISK_FACT) == DISK_SHORT:
                told = f"make room on the disk of {node.name}"
            yield Remedy(_facts(node, drivers=drivers), told, (REPAIR, 0))

    def permissions(self) -> Iterator[Remedy]:
        name, asked = self.group.driver.value, filters.selector_of(self.group).permissions
        for node in self.only(Obstacle.NOT_ALLOWED)[:EACH_MAX]:
            info = node.facts.drivers[name]
            words = sorted({*info.attributes.get(ALLOW, "").split(","), *asked} - {""})
            attributes = {**info.attributes, ALLOW: ",".join(words)}
            now = msgspec.structs.replace(info, attributes=attributes)
            body = _facts(node, drivers={**node.facts.drivers, name: now})
            is_user = asked[0].startswith(AS_USER)
            key, listed = key_of([w for w in words if w.startswith(AS_USER) is is_user], name)
            told = f"in the agent's configuration of {node.name}: {key} = [{listed}]"
            yield Remedy(body, told, (REPAIR, 0))

    # The job file

    def _change(self, group: GroupSpec, told: str, size: int) -> Iterator[Remedy]:
        """The job with this group, if a job file may say so."""
        from cube.jobfile.read import parse_tree
        from cube.jobfile.render import render
        from cube.model.errors import BadConfig

        groups = {**self.job.spec.groups, self.request.group: group}
        spec = msgspec.structs.replace(self.job.spec, groups=groups)
        try:
            parse_tree(render(spec))
        except BadConfig:
            return
        yield Remedy(c.SubmitJob(spec, self.job.id), f"in the job file: {told}", (JOB, size))

    def smaller(self) -> Iterator[Remedy]:
        """A reservation that the best nodes have room for; `size`: by how many parts in a thousand
        it is smaller."""
        lacking = [one for one in self.seen if one.codes and one.codes <= _ROOM]
        for kind in ("cpu", "memory", "disk"):
            nodes = [one.node for one in lacking if one.codes == {kind}]
            if nodes:
                yield from self._reduced({kind: self._largest(kind, nodes)})
        both = [one for one in lacking if len(one.codes) > 1]
        if both:
            best = max(both, key=lambda one: (self._least_share(one), one.node.name))
            free, count = self.state.free(best.node), len(self.request.slots)
            yield from self._reduced(
                {kind: _of(free, kind) // count for kind in ("cpu", "memory", "disk")}
            )

    def _reduced(self, most: dict[str, int]) -> Iterator[Remedy]:
        need = self.group.resources
        values, told, size = {}, [], 0
        for kind, value in most.items():
            if value >= _of(need, kind):
                continue
            if kind != "cpu" and value >= MIB:
                value -= value % MIB
            if value <= 0:
                return
            values[_FIELD[kind]] = value
            written = f"{value / 1000:g}" if kind == "cpu" else f'"{exact_size(value)}"'
            now = f"{need.cpu_milli / 1000:g}" if kind == "cpu" else exact_size(_of(need, kind))
            told.append(f"{self.path}.resources.{kind} = {written} (now {now})")
            size = max(size, 1000 - value * 1000 // _of(need, kind))
        if values:
            resources = msgspec.structs.replace(need, **values)
            group = msgspec.structs.replace(self.group, resources=resources)
            yield from self._change(group, ", ".join(told), size)

    def _largest(self, kind: str, nodes: Sequence[Node]) -> int:
        """The largest reservation of which these nodes together hold all the tasks; 0: none."""
        low, high = 0, _of(self.group.resources, kind)
        frees = [_of(self.state.free(node), kind) for node in nodes]
        rooms = [self._fit(node, without=kind) for node in nodes]
        while low < high:
            middle = (low + high + 1) // 2
            fit = sum(
                min(room, max(0, free) // middle) for room, free in zip(rooms, frees, strict=True)
            )
            if fit >= len(self.request.slots):
                low = middle
            else:
                high = middle - 1
        return low

    def _least_share(self, one: _Obstacles) -> int:
        """Of what it lacks, how much is there, in parts of a thousand."""
        free, need = self.state.free(one.node), self.group.resources
        return min(max(0, _of(free, kind)) * 1000 // max(1, _of(need, kind)) for kind in one.codes)

    def constraints(self) -> Iterator[Remedy]:
        """One constraint less, or made to take one more value."""
        placement, homes = self.group.placement, self._homes()
        for number, wish in enumerate(placement.constraints):
            rest = placement.constraints[:number] + placement.constraints[number + 1 :]
            without = self._placed(constraints=rest)
            context = msgspec.structs.replace(self.context, group=without)
            freed = [
                one.node
                for one in self.seen
                if one.codes == {Obstacle.CONSTRAINT} and filters.fits(context, one.node)
            ]
            if not freed:
                continue
            freed.sort(key=lambda node: (node.id not in homes, -self._fit(node), node.name))
            have = attribute(freed[0], wish.attribute)
            if wish.operator in (Operator.EQ, Operator.IN) and have is not None:
                known = wish.value if isinstance(wish.value, tuple) else (wish.value,)
                wider = Constraint(wish.attribute, Operator.IN, (*known, have))
                written = (*rest[:number], wider, *rest[number:])
                told = f"{self.path}.placement.constraints: {wording(wish)} → {wording(wider)}"
                yield from self._change(self._placed(constraints=written), told, 100)
            told = f"{self.path}.placement.constraints: without {wording(wish)}"
            yield from self._change(without, told, 300)

    def _homes(self) -> set[NodeId]:
        """The nodes that have live tasks of these slots, which no longer fit there."""
        slots, tasks = set(self.request.slots), self.state.tasks_of_job(self.job.id)
        return {
            t.node_id for t in tasks if t.group == self.request.group and t.slot in slots and t.live
        }

    def _placed(self, **changes: object) -> GroupSpec:
        placement = msgspec.structs.replace(self.group.placement, **changes)
        return msgspec.structs.replace(self.group, placement=placement)

    def labels(self) -> Iterator[Remedy]:
        """A node that lacks nothing but one label. First those that have such tasks: where a label was
        removed, it is missed most."""
        homes = self._homes()
        lacking = {node.id: node for node in self.only(Obstacle.CONSTRAINT)}
        nodes = [self.state.nodes[node_id] for node_id in sorted(homes)]
        nodes += [node for node_id, node in lacking.items() if node_id not in homes]
        for node in nodes[:EACH_MAX]:
            unmet = [wish for wish in self.group.placement.constraints if not satisfies(node, wish)]
            label = _label_for(unmet[0]) if len(unmet) == 1 else None
            if label is not None:
                key, value = label
                body = c.SetLabels(node.id, {**node.labels, key: value})
                told = f"cube node label {node.name} {key}={value}"
                yield Remedy(body, told, (UNDO, 2) if node.id in homes else (LABEL, 0))

    def more_per_node(self) -> Iterator[Remedy]:
        most = self.group.placement.max_per_node
        nodes = [one.node for one in self.seen if one.codes == {Obstacle.MAX_PER_NODE}]
        if not most or not nodes:
            return
        have = self.request.on_node
        rooms = [(have.get(node.id, 0), self._fit(node)) for node in nodes]
        for more in range(most + 1, most + len(self.request.slots) + 1):
            fit = sum(min(max(0, more - there), room) for there, room in rooms)
            if fit >= len(self.request.slots):
                told = f"{self.path}.placement.max_per_node = {more} (now {most})"
                yield from self._change(self._placed(max_per_node=more), told, 10 * (more - most))
                return

    def ports(self) -> Iterator[Remedy]:
        """Another port than a taken one; or whoever has it ends; or a range is wider."""
        for name, port in sorted(self.group.ports.items()):
            if port.host and any(Obstacle.PORT in one.codes for one in self.seen):
                given = {**self.group.ports, name: msgspec.structs.replace(port, host=0)}
                told = f"{self.path}.ports.{name}.host = 0 (now {port.host}): any free one"
                changed = msgspec.structs.replace(self.group, ports=given)
                yield from self._change(changed, told, 50)
        for node in self.only(Obstacle.PORT)[:EACH_MAX]:
            yield from self._free_port(node)
        for node in self.only(Obstacle.PORT_RANGE)[:EACH_MAX]:
            last = node.facts.port_last + len(self.group.ports) * len(self.request.slots)
            told = f"widen [bind] port_range of {node.name} to {node.facts.port_first}-{last}"
            yield Remedy(_facts(node, port_last=last), told, (REPAIR, 2))

    def _free_port(self, node: Node) -> Iterator[Remedy]:
        used = self.state.ports.get(node.facts.advertise)
        keys = [port_key(p.host, p.protocol) for p in self.group.ports.values() if p.host]
        holders = {used[key] for key in keys if used is not None and key in used}
        if len(holders) != 1:
            return
        task = self.state.tasks[holders.pop()]
        if not task.ended:
            told = (
                f"cube stop {task.name} (it uses the port on {node.name}; its replacement goes to "
                "another node)"
            )
            yield Remedy(c.StopTask(task.id), told, (OTHERS, 1))
            told = f"cube stop {task.job} (it uses the port on {node.name})"
            yield Remedy(c.StopJob(task.job), told, (OTHERS, 1000))

    # Others, and more hosts

    def others(self) -> Iterator[Remedy]:
        """Another group with fewer tasks: as many fewer as are needed. `size`: how many."""
        crowded = {one.node.id for one in self.seen if one.codes and one.codes <= _ROOM}
        groups: dict[tuple[JobId, str], int] = {}
        for node_id in crowded:
            for task_id in self.state.tasks_by_node.get(node_id, ()):
                task = self.state.tasks[task_id]
                key = (task.job_id, task.group)
                if task.live and key != (self.job.id, self.request.group):
                    groups[key] = groups.get(key, 0) + 1
        found: list[Remedy] = []
        for job_id, group in sorted(groups, key=lambda key: (-groups[key], key)):
            job = self.state.jobs[job_id]
            spec = job.spec.groups.get(group)
            if spec is None or job.deleted or job.spec.type is not JobType.SERVICE:
                continue
            if spec.everywhere:
                continue
            fewer = self._fewer(job, group, crowded)
            if fewer:
                left = spec.count - fewer
                told = f"cube scale {job.name}/{group}={left} (now {spec.count})"
                body = c.ScaleJob(job.name, {group: left})
                found.append(Remedy(body, told, (OTHERS, fewer)))
                if len(found) >= OTHERS_MAX:
                    break
        yield from found

    def _fewer(self, job: Job, group: str, crowded: set[NodeId]) -> int:
        """How many of the group's last slots have to go; 0: all would not do."""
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
            fit += self._times(after) - self._times(before)
            if fit >= len(self.request.slots):
                return gone
        return 0

    def another_node(self) -> Iterator[Remedy]:
        """One that is just large enough for all, or for as many as the largest node there is could
        hold: nobody sells one of a thousand cores."""
        group = self.group
        largest = max((self._times(one.node.facts.capacity) for one in self.seen), default=None)
        count = len(self.request.slots) if largest is None else max(1, largest)
        each = group.placement.max_per_node
        if any(port.host for port in group.ports.values()):
            count = 1
        count = min(count, each) if each else count
        need, labels = group.resources, {}
        for wish in group.placement.constraints:
            label = _label_for(wish)
            if label is not None:
                labels[label[0]] = label[1]
        size = Resources(need.cpu_milli * count, need.memory_bytes * count, need.disk_bytes * count)
        like = self.seen[0].node.facts if self.seen else None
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
        parts = [
            f"{format_cores(size.cpu_milli)} cores",
            f"{exact_size(size.memory_bytes)} of memory",
        ]
        parts += [f"{exact_size(size.disk_bytes)} of disk"] if size.disk_bytes else []
        free = f"{', '.join(parts[:-1])} and {parts[-1]} free"
        flags = "".join(f" --label {key}={value}" for key, value in sorted(labels.items()))
        told = f"add a node with {free}: cube agent --join HOST:PORT{flags}"
        yield Remedy(c.RegisterNode(facts), told, (ADD, 0))

    # Room

    def _fit(self, node: Node, without: str = "") -> int:
        """How many of the tasks the node has room for, leaving one kind of resource aside."""
        return self._times(self.state.free(node), without)

    def _times(self, free: Resources, without: str = "") -> int:
        fit = len(self.request.slots)
        for kind in ("cpu", "memory", "disk"):
            need = _of(self.group.resources, kind)
            if need and kind != without:
                fit = min(fit, max(0, _of(free, kind)) // need)
        return fit


_FIELD = {"cpu": "cpu_milli", "memory": "memory_bytes", "disk": "disk_bytes"}


def _of(resources: Resources, kind: str) -> int:
    value = getattr(resources, _FIELD[kind])
    assert isinstance(value, int)
    return value


def _facts(node: Node, **changes: object) -> c.RegisterNode:
    return c.RegisterNode(msgspec.structs.replace(node.facts, **changes))


def _label_for(wish: Constraint) -> tuple[str, str] | None:
    """The label that satisfies the constraint, where one does."""
    if not wish.attribute.startswith(_LABELS):
        return None
    key = wish.attribute.removeprefix(_LABELS)
    match wish.operator:
        case Operator.EQ | Operator.GE | Operator.LE:
            return (key, wish.value) if isinstance(wish.value, str) else None
        case Operator.IN:
            return (key, wish.value[0]) if isinstance(wish.value, tuple) and wish.value else None
        case Operator.EXISTS:
            return key, "true"
        case _:
            return None
