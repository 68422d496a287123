"""The handler for /v1/jobs/{job}/tags, which resolves a job's image tags in their registries.

An unchanged job is rolled out again if a tag that the deploy follows now points to a different
image. The lookup of a job's existing images uses the engine of a node that runs the job, because that
engine can reach the registry and has the host's credentials. It uses only the job's own secret. Other
images are looked up only on submission, so that a plan cannot send credentials to another registry.
As with pulls, an application's job needs a grant to use the host's credentials.
"""

import asyncio
from collections.abc import Collection, Mapping

import aiohttp
import msgspec

from cube.api import forwarding, query
from cube.api.call import Call, Kind, Reply
from cube.api.errors import Problem
from cube.api.lookup import find_job
from cube.data.deploys.image_choice import last_uses, tags_to_look_up
from cube.model.cluster import ClusterState, Job, Node
from cube.model.errors import DriverFailed
from cube.model.job import GroupSpec, JobSpec
from cube.model.lifecycle import NodeStatus
from cube.model.security.apps import NODE_IMAGES, NameKind, owner_of
from cube.model.spelling import Spelling
from cube.model.views.images import TagsView

LOOKUP_TIMEOUT_S = 12.0  # total time for looking up all images; a driver's own timeout is 10 s


class TagAnswers(msgspec.Struct, frozen=True):
    """The result of a tag lookup. `digests` is keyed by image, and each failed lookup has a note."""

    digests: dict[str, str] = {}
    notes: tuple[str, ...] = ()


async def show_tags(call: Call) -> Reply[TagsView]:
    """Look up the images that a job's tags currently point to in their registries."""
    job = find_job(call.state, call.path("job"))
    named = call.query.get("images", "").split(",")
    return call.json(await _resolve_locally(call, job.name, _existing(call.state, job, named)))


async def ask(
    call: Call, spec: JobSpec, spelling: Spelling, same: Collection[str] = ()
) -> TagAnswers:
    """Resolve the image tags that a deploy of `spec` follows.

    Images in `same` are skipped. If a registry, engine or node does not respond, the affected
    images are treated as unchanged and no error is raised.
    """
    state = call.state
    followed = tags_to_look_up(state, spec, _pulled(call, spec))
    wanted = {image: name for image, name in followed.items() if image not in same}
    if not wanted:
        return TagAnswers()
    job = state.job_named(spec.name)
    existing = {} if job is None else _existing(state, job, wanted)
    added = wanted.keys() - existing if call.route.kind is Kind.WRITE else ()
    new = {image: spec.groups[wanted[image]] for image in added}
    views = await asyncio.gather(
        _resolve_existing(call, job, existing.keys() & wanted), _resolve_new(call, spec.name, new)
    )
    digests = views[0].digests | views[1].digests
    failures = views[0].failures | views[1].failures
    return TagAnswers(
        {image: digests[image] for image in wanted if image in digests},
        tuple(
            f"{spelling.group(name, 'image')}: cannot check {image} for a newer image, so it is unchanged: "
            f"{failures[image]}"
            for image, name in wanted.items()
            if image in failures
        ),
    )


def _pulled(call: Call, spec: JobSpec) -> Collection[str]:
    """Return the images whose newest digest the request asks for, whatever their pull policy."""
    if query.flag(call.query, "pull"):
        return {group.image for group in spec.groups.values()}
    if named := call.query.get("image"):  # by `cube update --image`
        return last_uses(call.state, spec).keys() & {named}
    return ()


def _existing(state: ClusterState, job: Job, pulled: Collection[str]) -> dict[str, GroupSpec]:
    """Return the job's images that are followed or in `pulled`, each with a group that uses it."""
    followed = tags_to_look_up(state, job.spec, pulled)
    return {image: job.spec.groups[name] for image, name in followed.items()}


async def _resolve_existing(call: Call, job: Job | None, images: Collection[str]) -> TagsView:
    if job is None or not images:
        return TagsView("")
    try:
        async with asyncio.timeout(LOOKUP_TIMEOUT_S):
            return await _resolve_on_best_node(call, job, images)
    except (Problem, aiohttp.ClientError, msgspec.MsgspecError, TimeoutError) as error:
        why = error.detail if isinstance(error, Problem) else "its node is not responding"
        return TagsView(job.name, failures=dict.fromkeys(images, why))


async def _resolve_new(call: Call, name: str, groups: Mapping[str, GroupSpec]) -> TagsView:
    """Resolve images that the job does not use yet, unless it may not use their secrets."""
    app = call.state.apps.get(call.identity.app)

    def is_allowed(secret: str) -> bool:
        return not secret or app is None or app.may_use(NameKind.SECRET.of(secret))

    allowed = {
        image: one for image, one in groups.items() if is_allowed(one.docker.registry_secret)
    }
    return await _resolve_locally(call, name, allowed)


async def _resolve_on_best_node(call: Call, job: Job, images: Collection[str]) -> TagsView:
    """Resolve the job's tags on a node that runs the job. May raise Problem or ClientError."""
    node = _node_of(call, job)
    if node is None:
        return await _resolve_locally(call, job.name, _existing(call.state, job, images))
    extra = sorted(set(images).difference(_existing(call.state, job, ())))
    parameters = {"images": ",".join(extra)} if extra else None  # Cube 0.7 does not know it
    path = f"/v1/jobs/{job.name}/tags"
    async with forwarding.opened(call, node, path, parameters=parameters) as answer:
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


async def _resolve_locally(call: Call, name: str, groups: Mapping[str, GroupSpec]) -> TagsView:
    digests: dict[str, str] = {}
    failures: dict[str, str] = {}
    apps = call.state.apps
    app = call.identity.app or owner_of(apps, NameKind.JOB.of(name))
    may_use_host_login = not app or apps[app].may_use(NODE_IMAGES)

    async def resolve(image: str, group: GroupSpec) -> None:
        try:
            secret = group.docker.registry_secret
            digests[image] = await call.api.cluster.local_tasks.image_digest(
                image, secret, is_anonymous=not (secret or may_use_host_login)
            )
        except DriverFailed as failure:
            failures[image] = failure.message

    await asyncio.gather(*(resolve(image, group) for image, group in groups.items()))
    return TagsView(name, digests, failures)
