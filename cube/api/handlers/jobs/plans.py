"""Handlers for /v1/jobs/plan and /v1/nodes/{node}/plan, which preview a change without making it.

The node's scheduler does a dry run of the same command that a write would propose. Plans are
therefore read-only POSTs. They accept `min_index` and the other read parameters, and any viewer may
request them.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence

import msgspec

from cube.api import query, render
from cube.api.bodies import Duration, read_json
from cube.api.call import Call, Reply
from cube.api.errors import Problem, invalid, refused
from cube.api.handlers import images
from cube.api.handlers.forecast import risks_of, surroundings
from cube.api.handlers.jobs import platforms, tags
from cube.api.handlers.jobs.jobs import ReadJob, origin_of, read_job, refused_sites
from cube.api.handlers.storage import adoption
from cube.api.handlers.storage.plans import drain_warnings, drained_volumes
from cube.api.lookup import find_node
from cube.api.security.viewer_scope import hidden_spec
from cube.data.deploys.checkout_changes import emptied_variables
from cube.data.deploys.database_accounts import account_changes
from cube.data.deploys.image_choice import failed_pins, moved_tags, pins_of_deploy, revived_builds
from cube.data.deploys.major_upgrades import image_changes
from cube.data.recovery.project_backups import risks_of_copy
from cube.data.volumes.claims import all_volumes, records_named
from cube.jobfile.diff import spec_changes
from cube.jobfile.losses import prepare
from cube.model import commands
from cube.model.cluster import ClusterState, Job, JobVersion, Node
from cube.model.diagnostics.dry_run import DryRun, GroupEffect, JobEffect, Move
from cube.model.exposure import new_routes
from cube.model.ids import JobId
from cube.model.images.references import pinned
from cube.model.job import GROUPS_MAX, MOUNTS_MAX, JobSpec
from cube.model.outcome import JobAccepted, Rejected
from cube.model.proxy_trust import is_operator
from cube.model.security.apps import App, NameKind
from cube.model.spelling import Spelling
from cube.model.storage.stored_values import Stored, StoredVersion, parse_key, refs_of
from cube.model.storage.volumes import volumes_of
from cube.model.units import parse_duration_ms
from cube.model.views.dry_runs import (
    ChangeView,
    GroupEffectView,
    JobEffectView,
    JobPlanView,
    MoveView,
    NodePlanView,
    PlacementView,
    PreparedJob,
)
from cube.model.views.volumes import TakeoverView
from cube.scheduler import weakenings
from cube.scheduler.gathering import as_if_gathered, mounts_across_hosts, must_gather, needed_moves
from cube.scheduler.project_plans import cut_off_terms
from cube.statemachine.handlers.apps import free_names, not_granted, not_owned

ACTIONS = ("drain", "lose", "cordon", "label", "remove")
# more than the number of secrets and configs that a job can mount
STORED_MAX = GROUPS_MAX * MOUNTS_MAX
NOT_COMPARED = (
    "a viewer's plan does not compare the values of variables, commands, checks, labels and headers; "
    "use a deployer's token to see whether they have changed"
)
DRAIN_DEADLINE = "5m"  # matches the default deadline of `cube node drain`


class NodePlanBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    action: str
    deadline: Duration = DRAIN_DEADLINE
    labels: dict[str, str] = {}


async def plan_job(call: Call) -> Reply[JobPlanView]:
    """Show what submitting a job would change and where its tasks would run. Nothing is changed."""
    read = await read_job(call)
    spec, _, notes, edited, project, unset, spelling, checkout, *_ = read
    # The job in the state is hidden in the same way, so the plan cannot confirm a guess.
    if call.is_viewer and (hidden := hidden_spec(spec)) != spec:
        spec = hidden
        notes = (*notes, NOT_COMPARED) if call.state.job_named(spec.name) else notes
    resolved, offered = await asyncio.gather(
        tags.ask(call, spec, spelling, read.same_images), platforms.look_up(call, spec)
    )
    notes = (*notes, *platforms.warnings(call.state, spec, offered, spelling))
    data = await adoption.find_compose_data(call, spec, project)
    notes = (*notes, *resolved.notes, *data.sentences, *data.warnings)
    notes = (*notes, *data.unused_data.values())
    if (obstacle := data.obstacle()) is not None:
        notes = (*notes, f"the job cannot start yet, because {obstacle.detail}")
    command = commands.SubmitJob(
        spec,
        JobId(call.api.new_id()),
        format=spelling.format,
        same_images=read.same_images,
        builds=read.builds,
        tags=resolved.digests,
        platforms=offered,
        checkout=checkout,
    )
    images.check_own_names(call, command, spelling, to_build=read.builds)
    state = _with_stored(call.state, call.query.get("stored", ""))
    if call.identity.app:
        state = _with_new_names(call, state, spec)
    state = adoption.as_if_adopted(state, data)
    is_run = edited is None and is_operator(call.whole_state.trust, call.actor)
    if is_run and mounts_across_hosts(state, spec):
        notes = (*notes, *(move.describe() for move in needed_moves(state, spec)))
        state = as_if_gathered(state, spec)
    replaced = _replacement(call, spec, read) if edited is None else PreparedJob()
    revived = _revived_builds(call.state, command)
    lost = (*unset.values(), *replaced.signs_of_other_job, *replaced.losses, *revived)
    risks = await risks_of(call, state, spec, command)

    def view(found: DryRun) -> JobPlanView:
        plan = _job_plan(state, spec, notes, lost, found, spelling)
        return msgspec.structs.replace(
            plan,
            adopts=data.names,
            risks=risks.hosts,
            projects=risks.projects,
            unset_variables=dict(unset),
            cut_off_terms=cut_off_terms(state, spec),
        )

    return await _dry_run_reply(call, state, command, view)


async def prepare_job(call: Call) -> Reply[PreparedJob]:
    """Show what a job would discard, its site conflicts, and its Docker Compose data.

    Nothing is changed. Unlike a plan, this does not run the scheduler, and it works before the
    job's secrets and images are stored. Set `inputs_changed` if any of those will change.
    """
    read = await read_job(call)
    # Without `project`, `format` only chooses how messages spell the keys.
    project = call.query.get("project", "") if "format" in call.query else read.project
    data = await adoption.find_compose_data(call, read.spec, project)
    adoption.check_takeover(call, data)
    takeover = TakeoverView(
        volumes=data.names,
        sentences=data.sentences,
        warnings=data.warnings,
        unchecked=data.unchecked,
        unused_data=data.unused_data,
    )
    sites = await asyncio.to_thread(refused_sites, call, read.spec)
    spec = hidden_spec(read.spec) if call.is_viewer else read.spec
    found = _replacement(call, spec, read)
    if must_gather(call.state, spec) and is_operator(call.whole_state.trust, call.actor):
        found = msgspec.structs.replace(found, moves=needed_moves(call.state, spec))
    found = msgspec.structs.replace(found, rolled_back=await _rolled_back(call, read))
    return call.json(msgspec.structs.replace(found, refused_sites=sites, takeover=takeover))


async def _rolled_back(call: Call, read: ReadJob) -> tuple[str, ...]:
    job = call.state.job_named(read.spec.name)
    if job is None or not job.rolled_back:
        return ()  # there is no need to wait for external registries
    resolved = await tags.ask(call, read.spec, read.spelling, read.same_images)
    command = commands.SubmitJob(
        read.spec, job.id, same_images=read.same_images, tags=resolved.digests, builds=read.builds
    )
    return _revived_builds(call.state, command)


def _revived_builds(state: ClusterState, command: commands.SubmitJob) -> tuple[str, ...]:
    if (job := state.job_named(command.spec.name)) is None:
        return ()
    retried = failed_pins(state, command.spec)
    untried = pins_of_deploy(state, command).items() - retried.items()
    return tuple(revived_builds(job, dict(untried)))


def _replacement(call: Call, spec: JobSpec, read: ReadJob) -> PreparedJob:
    """Return what deploying would lose. `spec` is the job as the caller may see it."""
    spelling, checkout = read.spelling, read.checkout
    origin = origin_of(call)
    job = call.state.job_named(spec.name)
    routes = tuple(new_routes(job.spec if job else None, spec, read.open_routes))
    inputs_changed = query.flag(call.query, "inputs_changed")
    state = _with_stored(call.state, call.query.get("stored", ""))
    accounts = () if call.is_viewer else tuple(account_changes(state, spec, {}))
    borrowed = _of_borrowed_volumes(call, spec)
    if job is None:
        weakened = tuple(weakenings.of_deploy(state, spec, spelling)) or borrowed
        losses = (*risks_of_copy(state, spec), *accounts, *weakened, *routes)
        return PreparedJob(losses=losses, weakenings=weakened)
    view = render.job_view(call.state, job, call.api.slots.summary(call.state, job))
    records = [one for one in all_volumes(call.state) if one.job == job.name]
    copies = [call.state.storage.data_of(one.node_id, one.name) for one in records]
    unchanged = {one.name for one in copies} - {one.name for one in copies if not one.is_unchanged}
    anonymous = [(one.group, one.target, one.name) for one in records if one.is_anonymous]
    # A pipeline's token already identifies the project, whatever its checkout is called.
    origin = origin if "origin" in call.query and call.identity.app != job.name else ""
    if not spelling.is_compose:  # `cube plan` does not say that it has converted a compose file
        spelling = job.spelling
    prepared = prepare(
        view,
        job.spec,
        spec,
        spelling,
        origin,
        anonymous,
        inputs_changed=inputs_changed,
        unchanged=unchanged,
    )
    weakened = tuple(weakenings.of_deploy(state, spec, spelling)) or borrowed
    losses = (*prepared.losses, *accounts, *weakened, *routes)
    # A viewer's specs look alike even if their values differ.
    if checkout and (spec != job.spec or inputs_changed or call.is_viewer):
        losses += tuple(emptied_variables(job.spec, job.versions[-1].checkout, spec, checkout))
    return msgspec.structs.replace(prepared, losses=losses, weakenings=weakened)


def _of_borrowed_volumes(call: Call, spec: JobSpec) -> tuple[str, ...]:
    """Return what granted volumes would lose. An application's own view hides their owners."""
    state = call.whole_state
    if (app := state.apps.get(call.identity.app)) is None:
        return ()
    mounted = (name for group in spec.groups.values() for name in volumes_of(group))
    existing = (NameKind.VOLUME.of(name) for name in mounted if records_named(state, name))
    return tuple(weakenings.of_guest(state, spec)) if all(map(app.may_use, existing)) else ()


def _with_new_names(call: Call, state: ClusterState, spec: JobSpec) -> ClusterState:
    """Return a state in which the caller's application owns the resource names that it needs.

    These are the job, secret and config names that `cube run` would claim. A dry run has no actor,
    so it cannot claim the names itself. Raise Problem if the application cannot own the job's name,
    or is not allowed to use one of the job's secrets or configs.
    """
    app = call.identity.app
    job = NameKind.JOB.of(spec.name)
    known = state.apps[app]
    stored = (NameKind(value.kind.value).of(value.name) for value in state.stored.values())
    used = sorted({NameKind(ref.kind.value).of(ref.name) for ref in refs_of(spec)})
    owned = {*known.owned, *free_names(call.api.cluster.state(), app, (job, *stored, *used))}
    if job not in owned:
        raise Problem("forbidden", not_owned(app, known, job))
    # Reject secrets and configs that the application may not use. They are hidden from the dry run,
    # which would otherwise suggest creating them even though that is not allowed.
    if missing := [name for name in used if name not in owned and not known.may_use(name)]:
        raise Problem("forbidden", not_granted(app, known, missing))
    return msgspec.structs.replace(state, apps={app: App(tuple(sorted(owned)), known.granted)})


def _with_stored(state: ClusterState, text: str) -> ClusterState:
    """Return the state as if each listed secret and config had a new version.

    `text` is a comma-separated list of KIND/NAME. Raise Problem if it is malformed.
    """
    keys = text.split(",") if text else []
    stored = state.stored
    for key in keys[:STORED_MAX]:
        try:
            ref = parse_key(key)
        except ValueError:
            raise Problem("invalid", "stored: must be config/NAME or secret/NAME") from None
        known = stored.get(key)
        version = 1 if known is None else known.newest.version + 1
        newest = StoredVersion(version=version, data=b"", fingerprint=b"", size_bytes=0)
        older = () if known is None else known.versions
        stored = stored.set(key, Stored(kind=ref.kind, name=ref.name, versions=(*older, newest)))
    return msgspec.structs.replace(state, stored=stored)


def _job_plan(
    state: ClusterState,
    spec: JobSpec,
    notes: tuple[str, ...],
    lost: tuple[str, ...],
    found: DryRun,
    spelling: Spelling,
) -> JobPlanView:
    assert isinstance(found.outcome, JobAccepted), found.outcome
    assert found.submitted is not None
    old = state.job_named(spec.name)
    own = next((effect for effect in found.jobs if effect.job == spec.name), _NO_EFFECT)
    notes += tuple(
        f"volume {change.volume.name} would go from PostgreSQL {change.old_major} to "
        f"{change.new_major}; `cube run` checks its data first, and asks before it upgrades it"
        for change in (image_changes(state, old, found.submitted) if old else ())
        if change.is_certain
    )
    fields = spec_changes(None if old is None else old.spec, spec)
    changes = (
        *(ChangeView(change.path, change.old, change.new) for change in fields),
        *_newer_values(state, old, spec),
        *_newer_images(old, found.submitted),
    )
    return JobPlanView(
        name=spec.name,
        version=0 if old is None else old.version,
        changed=found.outcome.changed,
        changes=tuple(_with_compose_key(change, spelling) for change in changes),
        groups=_groups(own, tuple(sorted(spec.groups))),
        placements=tuple(
            PlacementView(move.group, move.slot, move.node) for move in own.moves if move.node
        ),
        moves=_moves(own.moves),
        explanations=tuple(
            render.explanation_view(explanation) for explanation in own.explanations
        ),
        others=tuple(_effect(state, effect) for effect in found.jobs if effect is not own),
        warnings=notes,
        losses=lost,
        fails=own.fails,
        cut=found.cut,
        index=found.index,
        cluster_images=render.cluster_images(state, found.submitted),
    )


def _with_compose_key(change: ChangeView, spelling: Spelling) -> ChangeView:
    key = spelling.path(change.path)
    return change if key == change.path else msgspec.structs.replace(change, compose_key=key)


def _newer_images(old: Job | None, new: JobVersion) -> Iterator[ChangeView]:
    """Yield the changes of the images whose names stay the same."""
    if old is None:
        return
    for image, (was, now) in moved_tags(old.versions[-1], new).items():
        paths = [
            f"groups.{name}.image"
            for name, group in sorted(new.spec.groups.items())
            if name in old.spec.groups and old.spec.groups[name].image == group.image == image
        ]
        for path in paths or [f"images.{image}"]:
            yield ChangeView(path, pinned(image, was), pinned(image, now))


def _newer_values(state: ClusterState, old: Job | None, spec: JobSpec) -> tuple[ChangeView, ...]:
    """Return a change for each of the job's secrets and configs that would be updated."""
    uses = {} if old is None else old.versions[-1].uses
    newer = []
    for ref in refs_of(spec):
        stored = state.stored.get(ref.key)
        version = uses.get(ref.key, 0)
        if version and stored is not None and stored.newest.version != version:
            path = f"{ref.kind.value}s.{ref.name}"
            newer.append(ChangeView(path, version, stored.newest.version))
    return tuple(newer)


async def plan_node(call: Call) -> Reply[NodePlanView]:
    """Show which tasks would move if a node were drained or lost. Nothing is changed.

    The actions `cordon`, `label` and `remove` show only the protection that data would lose.
    """
    node = find_node(call.state, call.path("node"))
    body, _ = await read_json(call, NodePlanBody)
    if body.action not in ACTIONS:
        raise invalid("action", f"must be one of {', '.join(ACTIONS)}")
    state = call.state
    if body.action == "lose":
        return await _plan_loss(call, call.api.local_view.of(state, call.api.now_ms()), node)
    if body.action != "drain":
        empty = _node_plan(state, node, body.action, (), "")
        return call.json(msgspec.structs.replace(empty, losses=tuple(_losses(state, node, body))))
    try:
        deadline_ms = parse_duration_ms(body.deadline)
    except ValueError as error:
        raise invalid("deadline", str(error)) from None

    def view(found: DryRun) -> NodePlanView:
        plan = _node_plan(state, node, body.action, found.jobs, found.cut)
        volumes = drained_volumes(state, node)
        warnings = drain_warnings(state, node, found.jobs)
        losses = tuple(weakenings.of_drain(state, node))
        return msgspec.structs.replace(plan, volumes=volumes, warnings=warnings, losses=losses)

    return await _dry_run_reply(call, state, commands.SetDrain(node.id, deadline_ms), view)


def _losses(state: ClusterState, node: Node, body: NodePlanBody) -> Iterator[str]:
    if body.action == "remove":
        return weakenings.of_removal(state, node)
    if body.action == "cordon":
        return weakenings.of_node_change(state, msgspec.structs.replace(node, eligible=False))
    return weakenings.of_node_change(state, msgspec.structs.replace(node, labels=body.labels))


async def _plan_loss(call: Call, state: ClusterState, node: Node) -> Reply[NodePlanView]:
    facts = await surroundings(call, state, is_fresh=True)
    async with call.api.plan_queue.turn(call.actor):
        found = await call.api.cluster.forecast(state, facts, node.id)
        cut = "stopped: predicting the rest would take too long" if found.unchecked else ""
        host = next(iter(found.hosts), None)
        plan = await asyncio.to_thread(_node_plan, state, node, "lose", found.effects, cut)
    if host is not None and not host.keeps_quorum:
        is_idle = not any(task.live for task in state.tasks_of_node(node.id))
        plan = msgspec.structs.replace(plan, fits=is_idle)
    return call.json(msgspec.structs.replace(plan, forecast=host))


def _node_plan(
    state: ClusterState, node: Node, action: str, jobs: Sequence[JobEffect], cut: str
) -> NodePlanView:
    return NodePlanView(
        node=node.name,
        action=action,
        fits=not any(effect.displaced for effect in jobs),
        jobs=tuple(_effect(state, effect) for effect in jobs if effect.groups),
        cut=cut,
        index=state.index,
    )


async def _dry_run_reply[View](
    call: Call,
    state: ClusterState,
    body: commands.SubmitJob | commands.SetDrain,
    render_result: Callable[[DryRun], View],
) -> Reply[View]:
    """Dry-run the command and render the result with `render_result`.

    Rendering runs on a thread, because it is slow with 100,000 tasks. Raise Problem if the command
    would be rejected.
    """
    async with call.api.plan_queue.turn(call.actor):
        found = await call.api.cluster.dry_run(state, body)
        if isinstance(found.outcome, Rejected):
            raise refused(found.outcome)
        return await asyncio.to_thread(lambda: call.json(render_result(found)))


_NO_EFFECT = JobEffect("", {})


def _groups(effect: JobEffect, names: tuple[str, ...] = ()) -> dict[str, GroupEffectView]:
    """Return the effect on each group. Groups in `names` are included even if they do not change."""
    effects: dict[str, GroupEffectView] = {}
    for name in sorted({*effect.groups, *names}):
        group_effect = effect.groups.get(name, GroupEffect())
        effects[name] = GroupEffectView(
            group_effect.create,
            group_effect.stop,
            group_effect.update_in_place,
            group_effect.replace,
            group_effect.unplaced,
        )
    return effects


def _moves(moves: tuple[Move, ...]) -> tuple[MoveView, ...]:
    return tuple(
        MoveView(move.group, move.slot, move.came_from or None, move.node or None) for move in moves
    )


def _effect(state: ClusterState, effect: JobEffect) -> JobEffectView:
    return JobEffectView(
        job=effect.job,
        groups=_groups(effect),
        moves=_moves(effect.moves),
        explanations=tuple(
            render.explanation_view(explanation) for explanation in effect.explanations
        ),
        displaced=effect.displaced,
        fails=effect.fails,
    )
