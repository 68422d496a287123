"""/v1/jobs/{job}/tags: what the tags of a job's images mean to their registries now.

A job whose file has not changed is rolled out when `docker.pull` is `always` and a tag has another image
behind it than the job runs. The engine of a node that runs the job is asked: it reaches the registry, and
has the host's login. Only images that the job has already are asked about, with its own secret: a plan must
not be a way to send a login elsewhere.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection

import aiohttp
import msgspec

from cube.api import forwarding
from cube.api.call import Call, Reply
from cube.api.errors import Problem
from cube.api.lookup import find_job
from cube.model.cluster import ClusterState, Job, Node
from cube.model.errors import DriverFailed
from cube.model.images.references import digest_in
from cube.model.images.repository import meant
from cube.model.job import GroupSpec, JobSpec
from cube.model.lifecycle import NodeStatus
from cube.model.views.images import TagsView

ASK_S = 12.0  # for all images: a driver asks for 10 s
ALWAYS = "always"


class TagAnswers(msgspec.Struct, frozen=True):
    """`digests`: by image. `notes`: what could not be asked, for people."""

    digests: dict[str, str] = {}
    notes: tuple[str, ...] = ()


async def show_tags(call: Call) -> Reply[TagsView]:
    """Look up which images the tags of a job have in their registries now."""
    return call.json(await _ask_here(call, find_job(call.state, call.path("job"))))


async def ask(call: Call, spec: JobSpec, same: Collection[str] = ()) -> TagAnswers:
    """For the job that `spec` would change. `same`: images that are to stay what they are. Never raises for
    a registry, an engine or a node that does not respond: then nothing has changed."""
    job = call.state.job_named(spec.name)
    now = {} if job is None else _followed(call.state, job)
    wanted = {
        group.image: name
        for name, group in sorted(spec.groups.items())
        if group.image in now and group.docker.pull == ALWAYS and group.image not in same
    }
    if job is None or not wanted:
        return TagAnswers()
    try:
        async with asyncio.timeout(ASK_S):
            found = await _ask_best(call, job)
    except (Problem, aiohttp.ClientError, msgspec.MsgspecError, TimeoutError) as error:
        why = error.detail if isinstance(error, Problem) else "its node is not responding"
        found = TagsView(job.name, failures=dict.fromkeys(wanted, why))
    return TagAnswers(
        {image: found.digests[image] for image in wanted if image in found.digests},
        tuple(
            f"groups.{name}.image: cannot check {image} for a newer image, so it is unchanged: "
            f"{found.failures[image]}"
            for image, name in wanted.items()
            if image in found.failures
        ),
    )


def _followed(state: ClusterState, job: Job) -> dict[str, GroupSpec]:
    """The images whose tags are to be followed, and a group that has each. Not those that the cluster has
    itself: it knows; nor those that have not run yet, which nothing can be newer than."""
    newest = job.versions[-1]
    return {
        group.image: group
        for group in newest.spec.groups.values()
        if group.docker.pull == ALWAYS
        and newest.digests.get(group.image)
        and not digest_in(group.image)
        and not meant(state.repositories, group.image)
    }


async def _ask_best(call: Call, job: Job) -> TagsView:
    """Raises Problem, ClientError."""
    node = _node_of(call, job)
    if node is None:
        return await _ask_here(call, job)
    async with forwarding.opened(call, node, f"/v1/jobs/{job.name}/tags") as answer:
        body = (await forwarding.pass_on(answer)).body
    assert isinstance(body, bytes)
    return msgspec.json.decode(body, type=TagsView)


def _node_of(call: Call, job: Job) -> Node | None:
    """One that runs the job; None: this one, which does, or nobody else."""
    here = call.api.cluster.node_id()
    running = {task.node_id for task in call.state.tasks_under(job) if task.live}
    if here in running:
        return None
    nodes = [call.state.nodes[one] for one in sorted(running) if one in call.state.nodes]
    return next((node for node in nodes if node.status is NodeStatus.READY), None)


async def _ask_here(call: Call, job: Job) -> TagsView:
    digests: dict[str, str] = {}
    failures: dict[str, str] = {}

    async def look(image: str, group: GroupSpec) -> None:
        try:
            secret = group.docker.registry_secret
            digests[image] = await call.api.cluster.local_tasks.image_digest(image, secret)
        except DriverFailed as failure:
            failures[image] = failure.message

    followed = _followed(call.state, job)
    await asyncio.gather(*(look(image, group) for image, group in followed.items()))
    return TagsView(job.name, digests, failures)
