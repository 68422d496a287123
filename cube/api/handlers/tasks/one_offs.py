"""The handler that starts a one-off command. See cube.model.one_offs."""

from typing import Annotated

import msgspec

from cube.api import render_tasks
from cube.api.bodies import Duration, read_json, within
from cube.api.call import Call, Reply
from cube.api.errors import Problem, did_you_mean, invalid, job_problem
from cube.api.handlers.images import check_bundles
from cube.api.lookup import find_job, shown
from cube.data.volumes.one_offs import one_off_spec, second_server, with_tool
from cube.jobfile.read import parse_tree
from cube.model import commands
from cube.model.cluster import ClusterState, Job
from cube.model.errors import BadConfig
from cube.model.ids import NodeId, TaskIds
from cube.model.job import ARGV_BYTES_MAX, ARGV_MAX, COUNT_MAX, DriverName, GroupSpec, JobSpec
from cube.model.outcome import RunStarted
from cube.model.units import parse_duration_ms
from cube.model.views.jobs import JobTree
from cube.model.views.tasks import TaskView
from cube.scheduler.one_offs import node_for


class OneOffBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A one-off command. An empty `command` or `entrypoint` means the group's own.

    `slot` selects whose volumes are mounted. The entrypoint `[""]` removes the image's entrypoint.
    Without a `time_limit`, the group's limit applies. `tool` is a job with only the group `group`,
    which then need not be deployed.
    """

    group: str
    command: tuple[str, ...] = ()
    entrypoint: tuple[str, ...] = ()
    slot: Annotated[int, within(0, COUNT_MAX)] = 0
    attach: bool = False
    time_limit: Duration | None = None
    tool: JobTree | None = None


async def start_one_off(call: Call) -> Reply[TaskView]:
    """Run a command once, in a new task with a group's image, environment, volumes and networks.

    With `attach`, the task waits up to 30 seconds for an exec session whose order has `attach` set
    and names the command. The task then ends with that session, and is removed. Without `attach`,
    it runs in the background, and its output is kept for a day.
    """
    body, data = await read_json(call, OneOffBody)
    job = await call.find(lambda state: find_job(state, call.path("job")))
    tool = None if body.tool is None else await _read_tool(call, job, body.group, body.tool)
    job = job if tool is None else with_tool(job, tool)
    group = job.spec.groups.get(body.group)
    if group is None:
        hint = (
            did_you_mean(body.group, job.spec.groups) or f"available: {', '.join(job.spec.groups)}"
        )
        raise Problem("not_found", f"{job.name} has no group {shown(body.group)}", hint=hint)
    _check(body, group, len(call.state.nodes) if job.spec.is_everywhere(group) else group.count)
    node = node_for(call.state, job, body.group, body.slot, is_tool=tool is not None)
    if isinstance(node, str):
        message = f"cannot run a command in {job.name}/{body.group}: {node}"
        raise Problem("refused", message, hint=f"cube why {job.name}")
    if not body.attach:  # otherwise, the command arrives with the session
        spec = one_off_spec(job.spec, body.group, body.command, body.entrypoint)
        check_one_server(call.state, job.name, body.group, spec.groups[body.group], node.id)
    order = commands.StartOneOff(
        job=job.name,
        group=body.group,
        slot=body.slot,
        node_id=node.id,
        task_id=TaskIds(call.api.new_id()).at(0),
        command=body.command,
        entrypoint=body.entrypoint,
        is_attached=body.attach,
        time_limit_ms=_time_limit_ms(body.time_limit),
        tool=tool,
    )
    outcome = (await call.propose(order, data)).outcome
    assert isinstance(outcome, RunStarted), outcome
    state = call.state
    for task in state.tasks_of_job(outcome.job_id):
        view = render_tasks.task_view(
            task, state.nodes.get(task.node_id), state.group_of(task), state.settings.network.range
        )
        return call.json(view, status=201)
    raise Problem("refused", "the command was already started, but its task has since been removed")


async def _read_tool(call: Call, job: Job, name: str, tree: JobTree) -> JobSpec:
    """Return the spec of a tool, without the settings that a one-off ignores."""
    try:
        spec = parse_tree(tree, job.spelling)
    except BadConfig as error:
        raise job_problem(error, spelling=job.spelling) from None
    if spec.name != job.name or list(spec.groups) != [name] or name in job.spec.groups:
        raise invalid("tool", f"must be the job {job.name} with only `group`, which must be new")
    await call.find(check_bundles, spec)
    return msgspec.structs.replace(one_off_spec(spec, name, (), ()), volumes=spec.volumes)


def check_one_server(
    state: ClusterState,
    job: str,
    name: str,
    group: GroupSpec,
    node_id: NodeId,
    command: tuple[str, ...] = (),
) -> None:
    """Raise Problem if a one-off would start a second server on a database's directory."""
    if why := second_server(state, name, group, node_id, command):
        raise Problem("refused", why, hint=f"cube task run {job}/{name} -- COMMAND")


def _time_limit_ms(given: Duration | None) -> int:
    if given is None:
        return 0
    try:
        limit_ms = parse_duration_ms(given)
    except ValueError as error:
        raise invalid("time_limit", str(error)) from None
    if not limit_ms:
        raise invalid("time_limit", "must be greater than 0; omit it to use the group's limit")
    return limit_ms


def _check(body: OneOffBody, group: GroupSpec, count: int) -> None:
    """Raise Problem if the request does not suit a group with `count` slots."""
    argv = (*body.entrypoint, *body.command)
    if len(argv) > ARGV_MAX or sum(len(word.encode()) for word in argv) > ARGV_BYTES_MAX:
        message = f"a command can have at most {ARGV_MAX} arguments and {ARGV_BYTES_MAX} bytes"
        raise Problem("invalid", message)
    if any("\0" in word for word in argv):
        raise Problem("invalid", "a command cannot contain a NUL character")
    if body.entrypoint and group.driver is DriverName.PROCESS:
        raise Problem(
            "invalid", "process tasks have no entrypoint; put it at the start of the command"
        )
    if body.slot >= max(count, 1):
        raise Problem("invalid", f"slot must be at most {max(count - 1, 0)} for group {body.group}")
