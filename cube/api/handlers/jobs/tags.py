"""The handler for /v1/jobs/{job}/tags, which resolves a job's image tags in their registries.

An unchanged job is rolled out again if `docker.pull` is `always` and a tag now points to a
different image. The lookup uses the engine of a node that runs the job, because that engine can
reach the registry and has the host's credentials. Only the job's existing images are looked up, and
only with the job's own secret. This prevents a plan request from sending credentials to another
registry. As with pulls, an application's job needs a grant to use the host's credentials.
"""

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
from cube.model.images.repository import resolve_tag
from cube.model.job import GroupSpec, JobSpec
from cube.model.lifecycle import NodeStatus
from cube.model.security.apps import NODE_IMAGES, NameKind, owner_of
from cube.model.spelling import Spelling
from cube.model.views.images import TagsView

LOOKUP_TIMEOUT_S = 12.0  # total time for looking up all images; a driver's own timeout is 10 s
ALWAYS = "always"


class TagAnswers(msgspec.Struct, frozen=True):
    """The result of a tag lookup. `digests` is keyed by image, and each failed lookup has a note."""

    digests: dict[str, str] = {}
    notes: tuple[str, ...] = ()


async def show_tags(call: Call) -> Reply[TagsView]:
    """Look up the images that a job's tags currently point to in their registries."""
    return call.json(await _resolve_locally(call, find_job(call.state, call.path("job"))))


async def ask(
    call: Call, spec: JobSpec, spelling: Spelling, same: Collection[str] = ()
) -> TagAnswers:
    """Resolve the image tags of the existing job that `spec` would update.

    Images in `same` are skipped. If a registry, engine or node does not respond, the affected
    images are treated as unchanged and no error is raised.
    """
    job = call.state.job_named(spec.name)
    followed = {} if job is None else _followed(call.state, job)
    wanted = {
        group.image: name
        for name, group in sorted(spec.groups.items())
        if group.image in followed and group.docker.pull == ALWAYS and group.image not in same
    }
    if job is None or not wanted:
        return TagAnswers()
    try:
        async with asyncio.timeout(LOOKUP_TIMEOUT_S):
            resolved = await _resolve_on_best_node(call, job)
    except (Problem, aiohttp.ClientError, msgspec.MsgspecError, TimeoutError) as error:
        why = error.detail if isinstance(error, Problem) else "its node is not responding"
        resolved = TagsView(job.name, failures=dict.fromkeys(wanted, why))
    return TagAnswers(
        {image: resolved.digests[image] for image in wanted if image in resolved.digests},
        tuple(
            f"{spelling.group(name, 'image')}: cannot check {image} for a newer image, so it is unchanged: "
            f"{resolved.failures[image]}"
            for image, name in wanted.items()
            if image in resolved.failures
        ),
    )


def _followed(state: ClusterState, job: Job) -> dict[str, GroupSpec]:
    """Return the images whose tags should be checked, each paired with a group that uses the image.

    Images stored in the cluster are excluded, because their tags are already known. Images that
    have never run are also excluded, because there is no digest to compare with.
    """
    newest = job.versions[-1]
    return {
        group.image: group
        for group in newest.spec.groups.values()
        if group.docker.pull == ALWAYS
        and newest.digests.get(group.image)
        and not digest_in(group.image)
        and not resolve_tag(state.repositories, group.image)
    }


async def _resolve_on_best_node(call: Call, job: Job) -> TagsView:
    """Resolve the job's tags on a node that runs the job. May raise Problem or ClientError."""
    node = _node_of(call, job)
    if node is None:
        return await _resolve_locally(call, job)
    async with forwarding.opened(call, node, f"/v1/jobs/{job.name}/tags") as answer:
        body = (await forwarding.relay_response(answer)).body
    assert isinstance(body, bytes)
    return msgspec.json.decode(body, type=TagsView)


def _node_of(call: Call, job: Job) -> Node | None:
    """Return another node that runs the job.

    Return None if the job runs on this node or does not run on any ready node.
    """
    here = call.api.cluster.node_id()
    running = {task.node_id for task in call.state.tasks_under(job) if task.live}
    if here in running:
        return None
    nodes = [
        call.state.nodes[node_id] for node_id in sorted(running) if node_id in call.state.nodes
    ]
    return next((node for node in nodes if node.status is NodeStatus.READY), None)


async def _resolve_locally(call: Call, job: Job) -> TagsView:
    digests: dict[str, str] = {}
    failures: dict[str, str] = {}
    apps = call.state.apps
    app = owner_of(apps, NameKind.JOB.of(job.name))
    may_use_host_login = not app or apps[app].may_use(NODE_IMAGES)

    async def resolve(image: str, group: GroupSpec) -> None:
        try:
            secret = group.docker.registry_secret
            digests[image] = await call.api.cluster.local_tasks.image_digest(
                image, secret, is_anonymous=not (secret or may_use_host_login)
            )
        except DriverFailed as failure:
            failures[image] = failure.message

    followed = _followed(call.state, job)
    await asyncio.gather(*(resolve(image, group) for image, group in followed.items()))
    return TagsView(job.name, digests, failures)
