"""Handlers for /v1/apps, which manage the resource names that each application owns or may use."""

import asyncio

import msgspec

from cube.api import query
from cube.api.bodies import read_json
from cube.api.call import Call, Reply
from cube.api.errors import Problem, invalid, refused
from cube.api.lookup import find_job
from cube.data.deploys.handover import plan_handover, unsupported_mount
from cube.model.cluster import ClusterState, Job
from cube.model.diagnostics.forecast import is_pulled_from_cluster
from cube.model.errors import DriverFailed
from cube.model.job import GroupSpec
from cube.model.lifecycle import NodeStatus
from cube.model.parsing.addresses import with_host
from cube.model.security.apps import (
    APP_ACCEPTED,
    NAMES_PER_APP_MAX,
    NODE_IMAGES,
    App,
    AppAction,
    ChangeApp,
    NameKind,
    is_app,
    name_error,
    owner_of,
)
from cube.model.views.answers import Page
from cube.model.views.apps import AppView, PipelineView
from cube.statemachine.handlers.apps import previews_refusal

ADDRESSES_MAX = 5  # a pipeline needs only one node that responds


class AppBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A change to the resource names that an application owns or may use.

    Each name has the form KIND=NAME, such as `secret=smtp`.
    """

    action: AppAction
    names: tuple[str, ...]


async def list_apps(call: Call) -> Reply[Page[AppView]]:
    """List applications, with the resource names that they own or were granted."""
    views = [AppView(name, app.owned, app.granted) for name, app in call.state.apps.items()]
    page, following = query.sorted_page(views, lambda view: view.name, call.query)
    return call.json(Page(tuple(page), following, call.state.index))


async def change_app(call: Call) -> Reply[AppView]:
    """Change which resource names (such as `secret=smtp`) an application owns or was granted.

    A job is assigned together with its own images, secrets, configs, volumes and networks.
    """
    body, data = await read_json(call, AppBody)
    if len(body.names) > NAMES_PER_APP_MAX:
        raise invalid("names", f"must have at most {NAMES_PER_APP_MAX} entries")
    name = call.path("name")
    names = list(body.names)
    if body.action is AppAction.ASSIGN:
        await call.catch_up()
        for given in body.names:
            kind, _, value = given.partition("=")
            if kind == NameKind.JOB and (job := call.state.job_named(value)):
                names += plan_handover(call.state, name, job).assign
    await call.propose(ChangeApp(name, body.action, tuple(dict.fromkeys(names))), data)
    app = call.state.apps.get(name, App())
    return call.json(AppView(name, app.owned, app.granted))


async def plan_pipeline(call: Call) -> Reply[PipelineView]:
    """Show what to assign and grant so that a pipeline can deploy a job. Nothing is changed."""
    state = call.state
    job = find_job(state, call.path("job"))
    owner = owner_of(state.apps, NameKind.JOB.of(job.name))
    app = owner or job.name
    _check_app_name(app)
    if not owner and (why := unsupported_mount(job)):
        raise Problem(
            "refused",
            f"job {job.name} could not start in an application, because {why}",
            hint="change that mount, deploy the job, and repeat this command",
        )
    domain = call.query.get("previews")
    preview_app, preview_grant = _previews(state, job, domain) if domain else ("", "")
    assign, grant = plan_handover(state, app, job)
    risks = [
        f"{name}: the token could use this permission to affect other jobs or the hosts"
        for name in grant
        if name.startswith(NameKind.ALLOW.of(""))
    ]
    if not owner and (why := await _why_node_images(call, job)):
        grant = tuple(sorted({*grant, NODE_IMAGES}))
        risks.append(
            f"{NODE_IMAGES}: the token could run any image on a node; it needs this because {why}"
        )
    nodes = [node for node in state.nodes.values() if node.status is not NodeStatus.LEFT]
    nodes.sort(key=lambda node: (node.status is not NodeStatus.READY, node.name))
    addresses = [with_host(node.facts.http_address, node.facts.public_host) for node in nodes]
    view = PipelineView(
        app=app,
        assign=assign,
        grant=grant,
        risks=tuple(risks),
        addresses=tuple(addresses[:ADDRESSES_MAX]),
        preview_app=preview_app,
        preview_grant=preview_grant,
    )
    return call.json(view)


def _check_app_name(app: str) -> None:
    if not is_app(app):
        raise Problem("refused", f"{app} cannot be an application's name; use {APP_ACCEPTED}")


def _previews(state: ClusterState, job: Job, domain: str) -> tuple[str, str]:
    """Return the application for the job's previews, and its grant. May raise Problem."""
    app = f"{job.name}-pr"
    _check_app_name(app)
    grant = NameKind.PREVIEWS.of(f"{app}-*.{domain.lower()}")
    if name_error(grant, AppAction.GRANT):
        raise Problem("bad_parameter", "previews must be a domain, such as example.com")
    if rejection := previews_refusal(state, ChangeApp(app, AppAction.GRANT, (grant,))):
        raise refused(rejection)
    return app, grant


async def _why_node_images(call: Call, job: Job) -> str:
    """Return why the job depends on the nodes' own images or registry logins, or ""."""

    async def why_not_pulled(group: GroupSpec) -> str:
        if not group.image or is_pulled_from_cluster(call.state, job, group):
            return ""
        if group.docker.pull == "never":
            return f"{group.image} is never pulled"
        secret = group.docker.registry_secret
        try:
            await call.api.cluster.local_tasks.image_digest(
                group.image, secret, is_anonymous=not secret
            )
        except DriverFailed as failure:
            return f"{group.image} cannot be pulled without it ({failure.message})"
        return ""

    reasons = await asyncio.gather(*map(why_not_pulled, job.spec.groups.values()))
    return next(filter(None, reasons), "")
