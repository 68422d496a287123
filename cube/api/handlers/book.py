"""The /tasks, /nodes and /stats routes from the book "Build an Orchestrator in Go".

Cube is based on that book. The routes use the book's JSON format so that its curl examples work. A
task in that format is a job with one task. Its ID is stored in the job's meta, and its state is one
of five numbers.
"""

from itertools import islice

from aiohttp import web

from cube.api.bodies import check_media_type, read_body, read_empty_body, tree_of
from cube.api.call import JSON, Call, Reply
from cube.api.errors import Problem
from cube.api.lookup import shown
from cube.api.render import rfc3339
from cube.api.slots import Unplaced, slots_of_job_fast
from cube.jobfile.one_task import BOOK_ID, BOOK_STATES, book_state, book_task
from cube.model import commands
from cube.model.cluster import ClusterState, Job
from cube.model.ids import JobId
from cube.model.job import CheckType
from cube.model.origin import API
from cube.model.parsing.tree_text import json_tree
from cube.model.task import Task

Json = dict[str, object]

# The list has no pages, so it shows only this many of a job's slots that never had a task.
UNUSED_SLOTS_MAX = 100


async def add_book_task(call: Call) -> Reply[Json]:
    """Run a task given in the format of the book "Build an Orchestrator in Go".

    Sending the same ID again updates the task.
    """
    check_media_type(call, JSON)
    data = await read_body(call)
    spec = await call.in_thread(lambda: book_task(tree_of(data, json_tree)), len(data))
    await call.catch_up()
    _reject_foreign_name(call.state, spec.name, spec.meta.get(BOOK_ID, ""))
    new_id = JobId(call.api.new_id())
    command = commands.SubmitJob(spec, new_id, origin=API)
    await call.propose(command, data)
    job = call.state.job_named(spec.name)
    if job is None:  # another request deleted the job in the meantime
        raise Problem("not_found", f"job {spec.name} has been removed")
    return call.json(_rows(call.state, job)[0], status=201)


def _reject_foreign_name(state: ClusterState, name: str, book_id: str) -> None:
    """Reject a task name that is already used by another job.

    Clients written for the book "Build an Orchestrator in Go" identify tasks by ID rather than by
    name.
    """
    job = state.job_named(name)
    if job is not None and (not book_id or job.spec.meta.get(BOOK_ID) != book_id):
        raise Problem("refused", f"job {name} already exists", hint="use a different Name")


async def list_book_tasks(call: Call) -> Reply[list[Json]]:
    """List the tasks of all jobs in the format of the book "Build an Orchestrator in Go"."""
    state = call.state
    jobs = call.api.slots.ordered(call.state)
    return await call.in_thread(
        lambda: call.json([row for job in jobs if job.listed for row in _rows(state, job)])
    )


async def remove_book_task(call: Call) -> web.Response:
    """Remove the job that was created for this task ID.

    If there is no such job, stop the task that has this id or name.
    """
    await read_empty_body(call)
    task_ref = call.path("task")
    await call.propose(await call.find(_removal, task_ref))
    return web.Response(status=204)


def _removal(state: ClusterState, task_ref: str) -> commands.DeleteJob | commands.StopTask:
    job = _job_of(state, task_ref)
    if job is not None:
        return commands.DeleteJob(job.name)
    task = next((t for t in state.tasks.values() if task_ref in (t.id, t.name)), None)
    if task is None:
        raise Problem(
            "not_found", f"there is no task {shown(task_ref)}", hint="GET /tasks lists them"
        )
    return commands.StopTask(task.id)


def _job_of(state: ClusterState, book_id: str) -> Job | None:
    found = [
        job for job in state.jobs.values() if job.listed and job.spec.meta.get(BOOK_ID) == book_id
    ]
    return min(found, key=lambda job: job.name) if found else None


def _rows(state: ClusterState, job: Job) -> list[Json]:
    """Return a row for the newest task in each slot, or a placeholder if the slot has no task."""
    newest: dict[tuple[str, int], Task | Unplaced] = {}
    for run in (job, *state.runs_of(job)):
        slots = slots_of_job_fast(state, run)
        unused = (row for one in slots.unused for row in one.rows_after(None))
        rows = [*slots.listed, *islice(unused, UNUSED_SLOTS_MAX)]
        for _, row in sorted(rows, key=lambda row: row[0]):
            newest[(row.group, row.slot)] = row
    return [_row(job, row) for row in newest.values()] or [_row(job, None)]


def _row(job: Job, row: Task | Unplaced | None) -> Json:
    """Convert a task to the format of the book "Build an Orchestrator in Go".

    `row` is None if the job has no tasks and does not need any.
    """
    found: Json = {
        "ID": job.spec.meta.get(BOOK_ID) or job.name,
        "Name": job.name,
        "Job": job.name,
        "State": BOOK_STATES["completed" if job.stopped else "pending"],
    }
    group = next(iter(job.spec.groups.values()))
    if row is not None:
        group = job.spec.groups.get(row.group, group)
        found["Name"] = row.name
        if BOOK_ID not in job.spec.meta:
            found["ID"] = row.id if isinstance(row, Task) else row.name
    found |= {
        "Image": group.image,
        "Cpu": group.resources.expected.cpu_milli / 1000,
        "Memory": group.resources.expected.memory_bytes,
        "Disk": group.resources.disk_bytes,
        "RestartPolicy": group.restart.policy.value,
        "HealthCheck": next((c.path for c in group.checks if c.type is CheckType.HTTP), ""),
    }
    if isinstance(row, Task):
        found |= _placed(row)
    return found


def _placed(task: Task) -> Json:
    ports = {f"{port.target}/{port.protocol.value}": str(port.host) for port in task.ports}
    return {
        "State": book_state(task.state.value),
        "ContainerID": task.handle,
        "RestartCount": task.restarts,
        "ExposedPorts": {port: {} for port in ports},
        "PortBindings": ports,
        "HostPorts": {
            port: [{"HostIp": task.address, "HostPort": host}] for port, host in ports.items()
        },
        "StartTime": rfc3339(task.started_at_ms),
        "FinishTime": rfc3339(task.finished_at_ms),
    }


async def list_book_nodes(call: Call) -> Reply[list[Json]]:
    """List nodes in the format of the book "Build an Orchestrator in Go"."""
    state = call.state
    members = {member.node_id: member for member in call.api.cluster.members()}
    rows: list[Json] = []
    for node in sorted(state.nodes.values(), key=lambda node: node.name):
        reserved = state.reserved.get(node.id)
        member = members.get(node.id)
        stats = None if member is None else member.stats
        rows.append(
            {
                "Name": node.name,
                "Ip": node.facts.advertise,
                "Api": f"{call.api.scheme}://{node.facts.http_address}",
                "Cores": node.facts.capacity.cpu_milli / 1000,
                "Memory": node.facts.capacity.memory_bytes,
                "MemoryAllocated": 0 if reserved is None else reserved.memory_bytes,
                "Disk": node.facts.capacity.disk_bytes,
                "DiskAllocated": 0 if reserved is None else reserved.disk_bytes,
                "Load": None if stats is None else stats.load_1m,
                "Role": "worker",
                "TaskCount": len(state.tasks_by_node.get(node.id) or ()),
                "Status": node.status.value,
            }
        )
    return call.json(rows)


async def show_book_stats(call: Call) -> Reply[Json]:
    """Show this node's resource usage in the format of the book "Build an Orchestrator in Go"."""
    here = call.api.cluster.node_id()
    stats = next((m.stats for m in call.api.cluster.members() if m.node_id == here), None)
    if stats is None:
        raise Problem("unavailable", "this node has no measurements yet")
    return call.json(
        {
            "MemStats": {
                "MemTotal": stats.memory_total_bytes // 1024,
                "MemAvailable": (stats.memory_total_bytes - stats.memory_used_bytes) // 1024,
            },
            "DiskStats": {
                "All": stats.disk_total_bytes,
                "Used": stats.disk_used_bytes,
                "Free": stats.disk_total_bytes - stats.disk_used_bytes,
            },
            "CpuStats": {"UsagePercent": stats.cpu_percent, "Cores": stats.cpu_cores},
            "LoadStats": {"Last1Min": stats.load_1m},
            "TaskCount": len(call.state.tasks_by_node.get(here) or ()),
        }
    )
