"""Handlers for /v1/jobs, which turn request bodies into commands and render jobs from the state."""

import asyncio
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Annotated, NamedTuple

import msgspec

from cube.api import query, render
from cube.api.bodies import (
    check_media_type,
    decode_json,
    media_type,
    read_body,
    read_empty_body,
    read_json,
    tree_of,
    within,
)
from cube.api.call import JSON, Call, Reply
from cube.api.errors import Problem, job_problem
from cube.api.explanations import with_hidden_obstacles
from cube.api.going_back import rollback_advice, wait_for_readings
from cube.api.handlers import images
from cube.api.handlers.jobs import logins, platforms, tags
from cube.api.handlers.jobs.deployments import RollBackBody
from cube.api.handlers.storage.adoption import find_compose_data, take_over
from cube.api.lookup import find_job, shown
from cube.api.refusals import refusals, refusals_here
from cube.api.security.viewer_scope import has_masks
from cube.api.slots import JobStatus, JobSummary
from cube.data.deploys import replica_volumes
from cube.data.deploys.database_accounts import account_changes
from cube.data.deploys.image_choice import ignored_builds
from cube.data.deploys.previews import as_preview
from cube.data.volumes import owners as volume_owners
from cube.jobfile.read import parse_tree
from cube.jobfile.render import render as render_spec
from cube.jobfile.update import edits_of, reverted_edits
from cube.jobfile.warnings import warnings
from cube.model import commands, exposure, site_guards
from cube.model.checkouts import BUILDS_KEY, CHECKOUT_KEY, Checkout, within_limit
from cube.model.cluster import ClusterState, Job, JobVersion
from cube.model.deployment import deployment_id
from cube.model.errors import BadConfig
from cube.model.ids import JobId
from cube.model.job import COUNT_MAX, NAME_CHARS_MAX, JobSpec, JobType
from cube.model.levels import LEVEL_0_7
from cube.model.origin import API, COMMIT, NOTE_IDS, NOTES_MAX, is_origin, note_id
from cube.model.outcome import Done, JobAccepted
from cube.model.parsing.tree_text import JSON_BYTES_MAX, TEXT_BYTES_MAX, json_tree, toml_tree
from cube.model.previews import is_preview
from cube.model.proxy_trust import is_operator
from cube.model.security.apps import App, NameKind, owner_of
from cube.model.spelling import COMPOSE, JOB_FILE, Spelling
from cube.model.units import listed
from cube.model.views.answers import Page
from cube.model.views.jobs import JobChanged, JobTree, JobValid, JobVersionView, JobView
from cube.model.views.why import WhyView
from cube.network.core import service_address
from cube.ports.cluster import Proposed
from cube.scheduler import dependencies, gathering, ports, project_plans
from cube.sites.core import proxy_job, record_status
from cube.sites.core.proxy_config import owners as site_owners

if TYPE_CHECKING:
    from cube.compose.project import Composed

# number of tasks to process before yielding to the event loop (takes a few milliseconds)
TASKS_PER_YIELD = 10_000
TOML = "application/toml"
PROJECT = "application/vnd.cube.compose+json"
_YAML = ("application/yaml", "application/x-yaml", "text/yaml", "text/x-yaml", PROJECT)
NAMED_MAX = 10  # maximum number of variables named in a message
_Digest = Annotated[str, msgspec.Meta(pattern=r"\A(sha256:[0-9a-f]{64})?\Z")]


class ProjectBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A compose file with its variables. `dotenv` is the text of `.env`, which `variables` override."""

    compose: str
    variables: dict[str, str] = {}
    dotenv: str = ""


BODY: dict[str, object] = {JSON: JobTree, TOML: str, "application/yaml": str, PROJECT: ProjectBody}


class ScaleBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    group: str
    count: Annotated[int, within(0, COUNT_MAX)]


async def list_jobs(call: Call) -> Reply[Page[JobView]]:
    """List jobs."""
    state = call.state
    types = query.words(call.query, "type", [member.value for member in JobType])
    statuses = query.words(call.query, "status", [member.value for member in JobStatus])
    prefix = call.query.get("prefix", "")
    jobs = [
        job
        for job in call.api.slots.ordered(state)
        if job.listed
        and job.name.startswith(prefix)
        and (types is None or job.spec.type.value in types)
    ]
    if statuses is not None:
        jobs = [
            job for job, summary in await summaries(call, jobs) if summary.status.value in statuses
        ]
    page, following = query.page_by_name(jobs, lambda job: job.name, call.query)
    views = tuple(
        render.job_view(state, job, summary, runs_max=1)
        for job, summary in await summaries(call, page)
    )
    return call.json(Page(views, following, state.index))


async def summaries(call: Call, jobs: Sequence[Job]) -> list[tuple[Job, JobSummary]]:
    """Summarise the jobs from one consistent state.

    Yield to the event loop periodically, because summarising a hundred large jobs is slow.
    """
    state = call.state
    slots = call.api.slots
    results: list[tuple[Job, JobSummary]] = []
    yield_at = slots.tasks_scanned + TASKS_PER_YIELD
    for job in jobs:
        results.append((job, slots.summary(state, job)))
        if slots.tasks_scanned >= yield_at:
            await asyncio.sleep(0)
            yield_at = slots.tasks_scanned + TASKS_PER_YIELD
    return results


async def show_job(call: Call) -> Reply[JobView]:
    """Show a job."""
    job = find_job(call.state, call.path("job"))
    view = render.job_view(call.state, job, call.api.slots.summary(call.state, job))
    view = msgspec.structs.replace(view, checkout=job.versions[-1].checkout or msgspec.UNSET)
    return call.json(view, headers={"ETag": f'"{job.version}"'})


async def submit_job(call: Call) -> Reply[JobChanged]:
    """Create a job, or roll out a new version of it.

    Submitting an unchanged job has no effect and creates no new version.
    """
    expected = call.expected_version()
    format_ = _format(call)
    origin = origin_of(call)
    commit = _commit(call)
    read = await read_job(call)
    spec, data, notes, edited, project, unset, spelling, checkout, *_ = read
    if unset and not query.flag(call.query, "accept_defaults"):
        raise Problem(
            "refused",
            f"the file uses variables that have no value: {listed(list(unset), NAMED_MAX)}",
            hint=f"send them with the file as {PROJECT}, or retry with accept_defaults=true",
        )
    notes = (*unset.values(), *notes)
    previous = call.state.job_named(spec.name)
    known_notes = previous.versions[-1].notes if previous else ()
    note_ids = (*_client_notes(call), *map(note_id, notes))[:NOTES_MAX]
    if has_masks(spec):
        raise Problem(
            "invalid",
            "the job contains (hidden) placeholders because it was read with a viewer's token",
            hint="read it again with a deployer's token",
        )
    edits: tuple[str, ...] = ()
    # An edit is based on the job's newest version, so keep that version's format and origin.
    if edited is not None:
        newest, edits, _ = edited
        format_ = newest.format
        origin = newest.origin
        commit = "" if "image" in call.query else newest.commit
        checkout = newest.checkout
        expected = newest.version if expected is None else expected
    await call.find(images.check_bundles, spec)
    resolved, offered = await asyncio.gather(
        tags.ask(call, spec, spelling, read.same_images), platforms.look_up(call, spec)
    )
    notes = (*notes, *platforms.warnings(call.state, spec, offered, spelling))
    body = commands.SubmitJob(
        spec=spec,
        new_id=JobId(call.api.new_id()),
        expected_version=expected,
        format=format_,
        origin=origin,
        commit=commit,
        notes=note_ids,
        edits=edits,
        same_images=read.same_images,
        builds=read.builds,
        tags=resolved.digests,
        platforms=offered,
        checkout=checkout,
        new_major=_new_major(call),
        trusted_roles=tuple(call.query.get("trust_roles", "").replace(",", " ").split()),
    )
    notes = (*notes, *ignored_builds(call.state, body, spelling))
    images.check_own_names(call, body, spelling)
    logins.check_job(call, spec, spelling)
    taken = await take_over(call, await find_compose_data(call, spec, project), body)
    proposed = await call.propose(body, data)
    return _changed(call, spec.name, proposed, (*notes, *resolved.notes, *taken), known_notes)


def _new_major(call: Call) -> commands.NewMajor:
    may_upgrade = query.flag(call.query, "upgrade")
    return commands.NewMajor.UPGRADE if may_upgrade else commands.NewMajor.REFUSE


def _commit(call: Call) -> str:
    text = call.query.get("commit")
    if text is not None and not COMMIT.fullmatch(text):
        raise Problem("bad_parameter", "commit: must be a Git commit's id, such as 4f1c2ab")
    return text or ""


def _client_notes(call: Call) -> list[str]:
    text = call.query.get("notes")
    if text is not None and not NOTE_IDS.fullmatch(text):
        raise Problem("bad_parameter", "notes: must be checksums, such as 3610a686,0d4a1185")
    return text.split(",") if text else []


def origin_of(call: Call) -> str:
    """Return the submission method that the client reports: `command`, `api` or `files PROJECT`."""
    text = call.query.get("origin", API)
    if not is_origin(text):
        raise Problem("bad_parameter", "origin: must be command, api or files PROJECT")
    return text


def _format(call: Call) -> str:
    """Return the format of the file that the job was written in (see JobVersion.format)."""
    if media_type(call) in _YAML:
        return COMPOSE
    return "".join(query.words(call.query, "format", (COMPOSE,)) or ())


async def validate_job(call: Call) -> Reply[JobValid]:
    """Check a job without submitting it, and return it with every default filled in."""
    read = await read_job(call)
    return call.json(
        JobValid(
            valid=True,
            name=read.spec.name,
            spec=render_spec(read.spec),
            warnings=(*read.unset.values(), *read.notes),
        )
    )


class ReadJob(NamedTuple):
    """The job in a request, with what the client has said about its files."""

    spec: JobSpec
    data: bytes  # the raw request body
    notes: tuple[str, ...]
    edited: _Edited | None = None
    project: str = ""  # Docker Compose's name for the project, if the job comes from a compose file
    unset: Mapping[str, str] = {}  # see JobPlanView.unset_variables
    spelling: Spelling = JOB_FILE
    checkout: Checkout | None = None
    builds: dict[str, str] = {}  # noqa: RUF012 - never changed; see SubmitJob
    open_routes: tuple[str, ...] = ()  # see Composed

    @property
    def same_images(self) -> tuple[str, ...]:
        return () if self.edited is None else self.edited.same_images


class _Edited(NamedTuple):
    """The details of a `cube update` edit.

    `version` is the version being edited, and `edits` becomes the next version's JobVersion.edits.
    `same_images` lists the images that the edit does not mention, which stay unchanged.
    """

    version: JobVersion
    edits: tuple[str, ...]
    same_images: tuple[str, ...]


async def read_job(call: Call) -> ReadJob:
    """Parse the job in the request, and warn about settings that will have no effect.

    The `edit` parameter marks the request as an edit of the job's newest version rather than a new
    job file. `image` is the image named in that edit. Raise Problem with status 400 for invalid
    TOML, JSON or YAML. For an invalid job, raise Problem with status 422 and list all errors.
    """
    if media_type(call) not in _YAML:
        check_media_type(call, JSON, TOML, _YAML[0])
    data = await _read_text(call)
    kind = media_type(call)
    state = call.state
    is_edit = query.flag(call.query, "edit")

    def read() -> ReadJob:
        submitted = _job_of(call, kind, data, state)
        spec = submitted.spec
        spelling = submitted.spelling
        known = state.job_named(spec.name)
        notices = [] if known is None else exposure.notices(known.spec, spec, spelling)
        if not call.is_viewer:  # the answer would confirm a guess at a password
            notices += account_changes(state, spec, {})
        if is_edit:
            newest = find_job(state, spec.name).versions[-1]
            edits = edits_of(newest.edits, newest.spec, spec)
            named = {group.image for group in newest.spec.groups.values()}
            same = tuple(sorted(named - {"", call.query.get("image", "")}))
            edited = _Edited(newest, edits, same)
            return submitted._replace(notes=(*notices, *submitted.notes), edited=edited, project="")
        if known is not None:
            notices += reverted_edits(known.versions[-1].edits, known.spec, spec, spelling)
        return submitted._replace(notes=(*notices, *submitted.notes))

    return await call.in_thread(read, len(data))


def refused_sites(call: Call, spec: JobSpec) -> dict[str, str]:
    """Map each of the job's sites that the caller may not give it to the reason."""
    if not any(group.ingress for group in spec.groups.values()):
        return {}
    from cube.compose.routes.withdraw import SiteRights

    state = call.api.cluster.state()  # includes the sites that an application's token cannot see
    owners = {str(site): owner.name for site, (owner, _) in site_owners(state.jobs).items()}
    app = call.identity.app or owner_of(state.apps, NameKind.JOB.of(spec.name))
    may_share = is_operator(state.trust, call.actor)
    grants = state.apps.get(app, App())
    dashboard = state.settings.ingress.dashboard_site
    rights = SiteRights(owners, may_share, app, grants, dashboard, call.state.stored)
    return rights.refusals(spec)


def _composed(kind: str, data: bytes, project: str) -> Composed:
    # Most agents never read a compose file, so they should not spend memory on the code for it.
    from cube.compose.assemble import DOTENV
    from cube.compose.project import Composed, parse_compose
    from cube.compose.surroundings import ProjectInputs

    inputs = ProjectInputs(project=project)
    if kind == PROJECT:
        body = decode_json(data, ProjectBody)
        files = {DOTENV: body.dotenv.encode()} if body.dotenv else {}
        inputs = ProjectInputs(project=project, variables=body.variables, files=files)
        data = body.compose.encode()
    composed = parse_compose(data, inputs)
    assert isinstance(composed, Composed), "without a directory no files are wanted"
    return composed


def _job_of(call: Call, kind: str, data: bytes, state: ClusterState) -> ReadJob:
    project = call.query.get("project", "")
    assumed = {}
    routes: tuple[str, ...] = ()
    if kind in _YAML:
        from cube.compose.project import yield_taken_sites

        composed = _composed(kind, data, project)
        composed, left_out = yield_taken_sites(composed, refused_sites(call, composed.spec))
        spec = composed.spec
        notes = (*composed.warnings, *left_out, *composed.remarks)
        project = composed.project
        assumed = composed.assumed
        routes = composed.open_routes
        checkout = composed.checkout
        builds = {image: "" for build in composed.builds for image in build.images}
        format_ = COMPOSE
    else:
        tree = tree_of(data, toml_tree if kind == TOML else json_tree)
        checkout = _take(tree, CHECKOUT_KEY, Checkout) if kind == JSON else Checkout()
        builds = _take(tree, BUILDS_KEY, dict[str, _Digest]) if kind == JSON else {}
        edited = _edited_job(call, state, tree)
        spec = _parse(tree, edited.spelling if edited else JOB_FILE)
        notes = ()
        project = project or (spec.name if _format(call) == COMPOSE else "")
        format_ = COMPOSE if project else ""
        if edited is not None:
            format_ = edited.versions[-1].format
            checkout = edited.versions[-1].checkout or checkout
    # A preview's name is not claimed until its first version is accepted.
    if state.apps.get(call.identity.app, App()).previews or is_preview(state.apps, spec.name):
        spec = as_preview(spec)
    spec = replica_volumes.with_sharing(state, spec, format_, checkout)
    spelling = spec.spelling(format_, checkout.paths)
    for check in (volume_owners.refusal, volume_owners.overlap_refusal, project_plans.obstacle):
        if obstacle := check(state, spec, spelling):
            raise Problem("refused", obstacle[0], hint=obstacle[1])
    notes += (
        *exposure.bypasses(spec, spelling),
        *site_guards.stale_proxies(state, spec, spelling),
        *warnings(spec, spelling),
        *replica_volumes.warnings(state, spec, spelling, checkout),
        *volume_owners.overlap_warnings(spec, spelling),
        *dependencies.warnings(state, spec, spelling),
        *ports.warnings(state, spec, spelling),
        *project_plans.warnings(state, spec, spelling),
        *proxy_job.warnings(state, spec, spelling),
        *record_status.warnings(state, spec, spelling),
        *service_address.warnings(state, spec, spelling),
        *service_address.scaling_warnings(state, spec),
    )
    unset = {name: f"{name} has no value, so {effect}" for name, effect in assumed.items()}
    used = {group.image for group in spec.groups.values()} if state.level >= LEVEL_0_7 else set()
    builds = {image: digest for image, digest in builds.items() if image in used}
    return ReadJob(
        spec, data, notes, None, project, unset, spelling, within_limit(checkout), builds, routes
    )


def _edited_job(call: Call, state: ClusterState, tree: object) -> Job | None:
    """Return the job that the request edits, if any. The tree has not been validated yet."""
    name = tree.get("name") if isinstance(tree, dict) else None
    is_edit = query.flag(call.query, "edit")
    return state.job_named(name) if is_edit and isinstance(name, str) else None


def _parse(tree: object, spelling: Spelling) -> JobSpec:
    try:
        return parse_tree(tree, spelling)
    except BadConfig as error:
        raise job_problem(error, spelling=spelling) from None


def _take[T](tree: object, key: str, kind: type[T]) -> T:
    """Remove a record that `cube run` adds to a converted compose file, and return it."""
    try:
        return msgspec.convert(tree.pop(key, {}) if isinstance(tree, dict) else {}, kind)
    except msgspec.ValidationError:
        hint = "remove it; only `cube run` needs it"
        raise Problem("invalid", f"{key}: is malformed", hint=hint) from None


async def _read_text(call: Call) -> bytes:
    if media_type(call) == JSON:
        return await read_body(call, JSON_BYTES_MAX)
    data = await read_body(call)
    if len(data) > TEXT_BYTES_MAX:
        raise Problem("too_large", f"the job is {len(data)} bytes; the limit is {TEXT_BYTES_MAX}")
    return data


async def delete_job(call: Call) -> Reply[JobChanged]:
    """Remove a job and stop its tasks."""
    name = call.path("job")
    data = await read_empty_body(call)
    if call.state.job_named(name) is None:
        await call.catch_up()  # the response must include the job's version
    version = find_job_version(call, name)
    proposed = await call.propose(commands.DeleteJob(name), data)
    return _done(call, name, version, proposed, status=202)


async def scale_job(call: Call) -> Reply[JobChanged]:
    """Set the number of tasks in a group."""
    name = call.path("job")
    expected = call.expected_version()
    body, data = await read_json(call, ScaleBody)
    if not 0 <= body.count <= COUNT_MAX:
        raise Problem("invalid", f"count: must be between 0 and {COUNT_MAX}")
    if len(body.group) > NAME_CHARS_MAX:
        raise Problem("not_found", f"job {shown(name)} has no group {shown(body.group)}")
    found = await call.find(lambda state: _check_scale(state, name, body))
    command = commands.ScaleJob(name, {body.group: body.count}, expected)
    return _changed(call, name, await call.propose(command, data), found)


def _check_scale(state: ClusterState, name: str, body: ScaleBody) -> tuple[str, ...]:
    """Return warnings. Raise Problem if the group is unknown or the job would have too many tasks.

    The error message lists all of the job's groups. The check is made here rather than in `apply`,
    which would store that long message.
    """
    if (job := state.job_named(name)) is None:
        return ()
    groups = job.spec.groups
    if body.group not in groups:
        known = ", ".join(sorted(groups))
        raise Problem(
            "not_found", f"job {job.name} has no group {shown(body.group)}; available: {known}"
        )
    more = body.count - groups[body.group].count
    count = sum(group.count for group in groups.values()) + more
    if more > 0 and count > COUNT_MAX:
        raise Problem(
            "invalid", f"count: {count} tasks in total; a job can have at most {COUNT_MAX}"
        )
    scaled = {body.group: msgspec.structs.replace(groups[body.group], count=body.count)}
    spec = msgspec.structs.replace(job.spec, groups=groups | scaled)
    newest = job.versions[-1]
    spec = replica_volumes.with_sharing(state, spec, newest.format, newest.checkout)
    return (
        *service_address.scaling_warnings(state, spec),
        *project_plans.warnings(state, spec, job.spelling),
        *replica_volumes.warnings(state, spec, job.spelling, newest.checkout),
    )


async def restart_job(call: Call) -> Reply[JobChanged]:
    """Restart the tasks of a job, or of one group, according to their update policies."""
    name = call.path("job")
    expected = call.expected_version()
    data = await read_empty_body(call)
    group = query.group_name(call.query)
    command = commands.RestartJob(name, expected, group=group)
    return _changed(call, name, await call.propose(command, data + group.encode()))


async def roll_back_job(call: Call) -> Reply[JobChanged]:
    """Roll a job back by deploying an older version as a new version.

    The job's versions show beforehand what a rollback `exposes` and what it `reverts`.
    """
    name = call.path("job")
    expected = call.expected_version()
    body, data = await read_json(call, RollBackBody)
    if body.version is not None and body.version < 1:
        raise Problem("invalid", "version: must be 1 or more")
    await call.catch_up()
    await wait_for_readings(call, name)
    warnings: tuple[str, ...] = ()
    advice = ""
    if job := call.state.job_named(name):
        target = job.entry_of(body.version) if body.version else job.rollback_target
        if target and gathering.mounts_across_hosts(call.state, target.spec):
            detail = f"a service of v{target.version} would mount data that is on different hosts"
            hint = gathering.gathering_fix(call.state, target.spec)
            raise Problem("refused", detail, hint=hint)
        warnings = render.rollback_losses(call.state, job, target) if target else ()
        advice = rollback_advice(call.state, job, target.version) if target else ""
    proposed = await call.propose(commands.RollBackJob(name, body.version, expected), data)
    warnings = _newly_public(call.state, name, proposed) + warnings
    return _changed(call, name, proposed, warnings, data_advice=advice)


def _newly_public(state: ClusterState, name: str, proposed: Proposed) -> tuple[str, ...]:
    """Describe what the version that a command has added exposes beyond the previous one."""
    job = state.job_named(name)
    outcome = proposed.outcome
    if job is None or not isinstance(outcome, JobAccepted) or not outcome.changed:
        return ()
    old, new = job.spec_of(outcome.version - 1), job.spec_of(outcome.version)
    return tuple(exposure.notices(old, new, job.spelling)) if old and new else ()


async def stop_job(call: Call) -> Reply[JobChanged]:
    """Stop all of a job's tasks without removing the job."""
    name = call.path("job")
    data = await read_empty_body(call)
    proposed = await call.propose(commands.StopJob(name), data)
    return _done(call, name, find_job_version(call, name), proposed)


async def start_job(call: Call) -> Reply[JobChanged]:
    """Start a job that was stopped."""
    name = call.path("job")
    data = await read_empty_body(call)
    proposed = await call.propose(commands.StartJob(name), data)
    return _done(call, name, find_job_version(call, name), proposed)


async def list_versions(call: Call) -> Reply[Page[JobVersionView]]:
    """List the job versions that are available for rollback."""
    state = call.state
    job = find_job(state, call.path("job"))
    views = tuple(
        render.version_view(state, job, entry, rollback_advice(state, job, entry.version))
        for entry in job.versions
    )
    return call.json(Page(views, None, call.state.index))


async def explain_job(call: Call) -> Reply[WhyView]:
    """Explain why a job's tasks are not running as specified, and suggest fixes."""
    job = find_job(call.state, call.path("job"))
    status = (await call.slots_of(job)).status.value
    if query.flag(call.query, "only_refusals"):  # another node is collecting them
        own = tuple(await refusals_here(call, job))
        return call.json(WhyView(job.name, status, own, call.state.index))
    async with call.api.plan_queue.turn(call.actor):
        found = await call.api.cluster.why(call.state, job.name)
        found = await asyncio.to_thread(with_hidden_obstacles, call, job.name, found)
    found = [*found, *logins.explain_logins(call, job.spec)]
    if not call.api.cluster.log_status().quorum:
        found = [explanation for explanation in found if not explanation.needs_quorum]
    explanations = tuple(render.explanation_view(explanation) for explanation in found)
    explanations += tuple(await refusals(call, job))
    return call.json(
        WhyView(job.name, status, explanations, call.state.index, render.scaling_views(job))
    )


def find_job_version(call: Call, name: str) -> int:
    """Return the job's version for display, or 0 if this node does not know the job."""
    job = call.state.job_named(name)
    return 0 if job is None else job.version


def _changed(
    call: Call,
    name: str,
    proposed: Proposed,
    found_warnings: tuple[str, ...] = (),
    known_notes: tuple[str, ...] = (),
    *,
    data_advice: str = "",
) -> Reply[JobChanged]:
    outcome = proposed.outcome
    assert isinstance(outcome, JobAccepted), outcome
    view = JobChanged(
        name=name,
        version=outcome.version,
        changed=outcome.changed,
        deployment_id=_deployment_id(call, name, outcome.version),
        index=proposed.index,
        warnings=found_warnings,
        known_notes=known_notes,
        data_advice=data_advice,
        operation_id=outcome.operation_id or None,
    )
    return call.json(view, status=201 if outcome.created else 200)


def _deployment_id(call: Call, name: str, version: int) -> str | None:
    """Return the id of the version's deployment if it is the job's current deployment, or else None."""
    job = call.state.job_named(name)
    deployment = None if job is None else job.deployment
    if deployment is None or deployment.version != version:
        return None
    return deployment_id(name, version)


def _done(
    call: Call, name: str, version: int, proposed: Proposed, status: int = 200
) -> Reply[JobChanged]:
    outcome = proposed.outcome
    assert isinstance(outcome, Done), outcome
    view = JobChanged(
        name=name,
        version=version,
        changed=outcome.changed,
        deployment_id=_deployment_id(call, name, version),
        index=proposed.index,
    )
    return call.json(view, status=status)
