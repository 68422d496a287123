"""Resolve the references in URL paths. A reference is an id, a unique id prefix or a name."""

import functools
import re
from collections.abc import Callable, Mapping

from cube.api.errors import Problem, did_you_mean
from cube.api.slots import SlotsOfJobs, Unplaced, place_of
from cube.model.cluster import ClusterState, Job, Node
from cube.model.cron_runs import run_id
from cube.model.derived import Derived
from cube.model.ids import NodeId, TaskId
from cube.model.one_offs import one_off_id
from cube.model.task import Task
from cube.model.units import whole_number

CANDIDATES_MAX = 10  # maximum number of candidates listed in an "ambiguous" error
_ID_PREFIX = re.compile(r"[0-9a-f]{1,16}")
_NODE_PREFIX = re.compile(r"[0-9a-f][0-9a-f-]{0,35}")
_SHOWN_CHARS_MAX = 80


def shown(reference: str) -> str:
    """Truncate user input and replace unprintable characters, so that it can be quoted in a message."""
    cut = reference[:_SHOWN_CHARS_MAX] + ("…" if len(reference) > _SHOWN_CHARS_MAX else "")
    return "".join(char if char.isprintable() else "\ufffd" for char in cut)


def find_job(state: ClusterState, name: str) -> Job:
    """Return the job with this name. Raise Problem if there is none."""
    job = state.job_named(name)
    if job is None:
        hint = did_you_mean(name, state.job_names) or "cube job ls"
        raise Problem("not_found", f"there is no job {shown(name)}", hint=hint)
    return job


def nodes_in_order(nodes: Mapping[NodeId, Node]) -> list[Node]:
    """Return the nodes sorted by name."""
    return sorted(nodes.values(), key=lambda node: node.name)


def nodes_by_member(nodes: Mapping[NodeId, Node]) -> dict[str, Node]:
    return {node.facts.member: node for node in nodes.values()}


class NodesAt:
    """A lookup from an API address (`host:port`) to the nodes registered at it in the state."""

    def __init__(self, state: Callable[[], ClusterState], *, with_public: bool = False) -> None:
        """Create the lookup. `with_public` adds the addresses at which users reach the nodes."""
        self._state = state
        self._known = Derived(functools.partial(_by_http_address, with_public=with_public))

    def __call__(self, address: str) -> frozenset[NodeId]:
        return self._known.of(self._state().nodes).get(address, frozenset())


def _by_http_address(
    nodes: Mapping[NodeId, Node], *, with_public: bool
) -> dict[str, frozenset[NodeId]]:
    """Map each lowercased API address to node ids.

    An address can have several ids, because a node that lost its disk may have been replaced by a
    new node at the same address.
    """
    found: dict[str, frozenset[NodeId]] = {}
    for node_id, node in nodes.items():
        public = node.facts.public_http_address if with_public else node.facts.http_address
        for address in {node.facts.http_address.lower(), public.lower()}:
            found[address] = found.get(address, frozenset()) | {node_id}
    return found


def find_node(state: ClusterState, reference: str) -> Node:
    """Find a node by id, name or unique id prefix. Raise Problem if it is unknown or ambiguous."""
    node = state.nodes.get(NodeId(reference))
    if node is None:
        node_id = state.node_names.get(reference)
        node = None if node_id is None else state.nodes[node_id]
    if node is not None:
        return node
    matches: list[Node] = []
    if _NODE_PREFIX.fullmatch(reference):
        matches = [node for node_id, node in state.nodes.items() if node_id.startswith(reference)]
    if len(matches) == 1:
        return matches[0]
    if matches:
        raise _ambiguous(reference, sorted(f"{node.id} ({node.name})" for node in matches))
    hint = did_you_mean(reference, state.node_names) or "cube node ls"
    raise Problem("not_found", f"there is no node {shown(reference)}", hint=hint)


def find_task(state: ClusterState, slots: SlotsOfJobs, reference: str) -> Task | Unplaced:
    """Find a task by id, id prefix or name. Raise Problem if it is unknown or ambiguous.

    A name resolves to the slot's newest unfinished task. If there is none and the slot is waiting
    for a task, the name resolves to the slot itself. Otherwise it resolves to the slot's newest
    task.
    """
    task = state.tasks.get(TaskId(reference)) or _by_prefix(state, reference)
    if task is not None:
        return task
    tasks, job = _by_name(state, reference)
    unfinished = [task for task in tasks if not task.ended]
    if unfinished:
        return unfinished[-1]
    if job is not None:
        slot = whole_number(reference.rpartition(".")[2])
        for run in (job, *state.runs_of(job)):
            for group, numbers in slots.of(state, run).unplaced():
                if slot is None or slot not in numbers:
                    continue
                if (row := Unplaced(run, group, slot)).name == reference:
                    return row
    if tasks:
        return tasks[-1]
    raise Problem("not_found", f"there is no task {shown(reference)}", hint="cube ps --all")


def find_placed_task(state: ClusterState, reference: str) -> Task | None:
    """Find the task whose output should be read.

    This works like find_task(), but falls back to the newest finished task. Return None if no task
    was ever placed under this name, or if the task is no longer in the state.
    """
    task = state.tasks.get(TaskId(reference)) or _by_prefix(state, reference)
    if task is not None:
        return task
    tasks, _ = _by_name(state, reference)
    unfinished = [task for task in tasks if not task.ended]
    newest = unfinished or tasks
    return newest[-1] if newest else None


def _by_prefix(state: ClusterState, reference: str) -> Task | None:
    if not _ID_PREFIX.fullmatch(reference):
        return None
    found = [task for task_id, task in state.tasks.items() if task_id.startswith(reference)]
    if len(found) > 1:
        found.sort(key=place_of)
        raise _ambiguous(reference, [f"{task.id} ({task.name})" for task in found])
    return found[0] if found else None


def _by_name(state: ClusterState, reference: str) -> tuple[list[Task], Job | None]:
    """Return the tasks in the named slot, oldest first, and the job that the slot belongs to.

    The tasks of a cron job are ordered by run.
    """
    job_name, _, rest = reference.partition(".")
    group, _, slot_text = rest.rpartition(".")
    slot = whole_number(slot_text, 9)
    job = state.job_named(job_name)
    if job is not None and slot_text.startswith(("run", "standby", "upgrade")):
        digits = slot_text.removeprefix("run").removeprefix("standby").removeprefix("upgrade")
        number = whole_number(digits, 18)
        ids = one_off_id(job.id, number or 0), run_id(job.id, number or 0, group)
        found = [task for job_id in ids for task in state.tasks_of_job(job_id)]
        return [task for task in found if task.name == reference], None
    if slot is None or job is None:
        return [], None
    tasks = [t for t in state.tasks_under(job) if t.group == group and t.slot == slot]
    return tasks, job


def _ambiguous(reference: str, candidates: list[str]) -> Problem:
    more = len(candidates) - CANDIDATES_MAX
    and_more = f", and {more} more" if more > 0 else ""
    shown_candidates = tuple(candidates[:CANDIDATES_MAX])
    return Problem(
        "ambiguous",
        f"{shown(reference)} matches {len(candidates)} ids: {', '.join(shown_candidates)}{and_more}",
        hint="use more characters of the id",
        candidates=shown_candidates,
    )
