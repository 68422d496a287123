"""Enforce the ownership rules of applications.

An application's token may modify only resources whose names the application owns. An application's
job may refer only to names that the application owns or was granted, regardless of who submits the
job. If an unused name starts with the application's name, the application becomes its owner on
first use.

`admit` runs before a command, and `check_job` runs after it. Both may record new owners in the
draft, which is discarded if the command is rejected. Cron runs, automatic rollbacks and new secret
values take effect without a command from the application, so their handlers call `revoked` or
`is_withheld` instead.
"""

from collections.abc import Container, Iterable

import msgspec

from cube.data.volumes.claims import records_named, unassigned_copies
from cube.data.volumes.sets import set_of
from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.deployment import DeploymentAction
from cube.model.images.references import digest_in
from cube.model.job import JobSpec
from cube.model.outcome import Done, Outcome, Rejected, RejectReason
from cube.model.security.app_names import image_aliases, names_in
from cube.model.security.apps import (
    APP_ACCEPTED,
    APPS_MAX,
    NAMES_PER_APP_MAX,
    OWNABLE,
    App,
    AppAction,
    ChangeApp,
    NameKind,
    has_prefix,
    is_app,
    name_error,
    owner_of,
    split_name,
)
from cube.model.security.trust import TokenRole
from cube.model.storage.requests import StartBackup, StartProjectOperation, written_names
from cube.model.storage.verifications import StartVerification
from cube.model.units import listed
from cube.statemachine.actors import announce
from cube.statemachine.draft import Draft

NAMED_MAX = 5  # maximum number of names listed in a message
# These commands start a job's tasks, so the job's spec must pass the ownership checks. Stopping or
# deleting a job is always allowed.
_Starting = c.ScaleJob | c.RestartJob | c.RollBackJob | c.StartJob | c.TriggerJob | c.StartOneOff
_ADVANCING = (DeploymentAction.PROMOTE, DeploymentAction.RESUME)


def admit(draft: Draft, body: c.Body) -> Rejected | None:
    """Reject a command that the actor's token is not allowed to issue."""
    kind, _, token_id = draft.actor.partition(":")
    # Commands that only record past actions must be accepted even if the caller's token has since
    # been removed.
    if kind != "token" or isinstance(body, c.NoteExec | c.Noop):
        return None
    token = draft.trust.tokens.get(token_id)
    if token is None:
        return _forbidden("the token was removed before the change was applied")
    if not token.app:
        return None
    names = _changed_names(draft, body, token.app) if token.role is TokenRole.DEPLOYER else None
    if names is None:
        return _forbidden(
            f"this token is limited to application {token.app} and cannot make this change"
        )
    record = draft.apps.get(token.app, App())
    wanted = [name for name in names if name not in record.owned]
    is_creating = isinstance(body, c.SubmitJob | c.StoreVersion | c.PushImage)
    # A preview that was refused has pushed its images, but has not claimed its job's name.
    is_creating |= isinstance(body, c.PurgeJob) and bool(record.previews)
    free = free_names(draft.base, token.app, wanted) if is_creating else []
    if foreign := [name for name in wanted if name not in free]:
        return _forbidden(not_owned(token.app, record, foreign[0]))
    if isinstance(body, c.SteerDeployment) and body.action in _ADVANCING:
        job = draft.job_named(body.job)
        if why := revoked(draft, None if job is None else job.spec):
            return _forbidden(why)
    rejection = _own(draft, token.app, free)
    if rejection is None and isinstance(body, c.SubmitJob):
        # Check permissions before the handler validates the spec. Otherwise, its error messages
        # could reveal which secrets and sites other applications have.
        return check_spec(draft, body.spec)
    return rejection


def actor_app(draft: Draft) -> str:
    """Return the application that the actor's token is limited to, or an empty string."""
    kind, _, token_id = draft.actor.partition(":")
    token = draft.trust.tokens.get(token_id) if kind == "token" else None
    return "" if token is None else token.app


def shown_job(draft: Draft, name: str) -> str:
    """Return the job's name for an error message, or a placeholder if the actor may not see it."""
    app = actor_app(draft)
    if not app or NameKind.JOB.of(name) in draft.apps.get(app, App()).owned:
        return name
    return "(outside this application)"


def is_granted(draft: Draft, job: str, name: str) -> bool:
    """Return True if the job belongs to an application that is allowed to use the name."""
    app = owner_of(draft.apps, NameKind.JOB.of(job))
    return bool(app) and draft.apps[app].may_use(name)


def is_withheld(draft: Draft, job: str, name: str) -> bool:
    """Return True if the job belongs to an application that is not allowed to use the name."""
    app = owner_of(draft.apps, NameKind.JOB.of(job))
    return bool(app) and not draft.apps[app].may_use(name)


def revoked(draft: Draft, spec: JobSpec | None) -> str:
    """Return why a previously accepted spec is no longer allowed to start, or "" if it is allowed.

    Images are ignored, because a version keeps its pinned digests, and pushing an image must not
    stop other applications' jobs.
    """
    app = "" if spec is None else owner_of(draft.apps, NameKind.JOB.of(spec.name))
    if spec is None or not app:
        return ""
    record = draft.apps[app]
    others = sorted(set(names_in(spec)).difference(record.owned, record.granted))
    names = [name for name in others if split_name(name)[0] is not NameKind.IMAGE]
    missing = [name for name in names if not record.may_use(name)]
    return not_granted(app, record, missing) if missing else ""


def not_granted(app: str, record: App, names: list[str]) -> str:
    """Return the error for names that the application is not allowed to use.

    The message includes the command that grants access, unless that could open production to every
    pull request.
    """
    for name in names if record.previews else ():
        if remedy := _remedy_for_preview(app, record, name):
            return f"a preview may not use {name}; {remedy}"
    return (
        f"application {app} may not use {listed(names, NAMED_MAX)}; an operator can allow it "
        f"with `cube app grant {app} {' '.join(names[:NAMED_MAX])}`"
    )


def _remedy_for_preview(app: str, record: App, name: str) -> str:
    match kind := split_name(name)[0]:
        case NameKind.SITE:
            patterns = listed(record.previews, NAMED_MAX)
            return f"set ingress from a variable, to a name that matches {patterns}"
        case NameKind.PORT:
            return "use expose instead of ports"
        case NameKind.VOLUME | NameKind.NETWORK:
            return "begin its name with ${COMPOSE_PROJECT_NAME}"
        case NameKind.SECRET | NameKind.CONFIG:
            return (
                f"run `cube {kind} set {app}.NAME` with the previews' token, and take the name "
                "from a variable"
            )
        case _:
            return ""


def not_owned(app: str, record: App, name: str) -> str:
    """Return the error for a name that the application does not own. The owner is not revealed."""
    if record.previews:
        return f"a preview may not change {name}; use a free name that begins with {app}-"
    other = "a different name" if has_prefix(app, name) else f"a free name that begins with {app}-"
    return (
        f"{name} does not belong to application {app}; use {other}, "
        f"or ask an operator to run `cube app assign {app} {name}`"
    )


def _changed_names(draft: Draft, body: c.Body, app: str) -> list[str] | None:
    """Return the names that a command modifies, or None if applications may not issue the command."""
    if isinstance(body, _Starting | c.SteerDeployment | c.StopJob | c.DeleteJob | c.PurgeJob):
        return [NameKind.JOB.of(body.job)]
    match body:
        case c.SubmitJob():
            return [NameKind.JOB.of(body.spec.name)]
        case c.RestartTask() | c.StopTask():
            task = draft.base.tasks.get(body.task_id)
            job = None if task is None else draft.job(task.job_id)
            # An error that names the job would reveal which job the task belongs to.
            is_own = job is not None and owner_of(draft.apps, NameKind.JOB.of(job.name)) == app
            return [] if is_own else None
        case c.StoreVersion():
            excepted = [NameKind.JOB.of(body.except_job)] if body.except_job else []
            return [NameKind(body.kind.value).of(body.name), *excepted]
        case c.RemoveStored():
            return [NameKind(body.kind.value).of(body.name)]
        case c.PushImage() | c.RemoveImage():
            return [NameKind.IMAGE.of(body.repository)]
        case StartVerification(choice=None):
            return [NameKind.JOB.of(body.project)]
        case StartProjectOperation():
            parts = [_changed_names(draft, part, app) for part in body.parts]
            return None if None in parts else [name for names in parts for name in names or ()]
        case StartBackup():
            # A backup freezes every task that mounts one of the volumes.
            sets = filter(None, (set_of(draft.base, body.source, name) for name in body.names))
            jobs = {NameKind.JOB.of(record.job) for one in sets for record in one.records}
            is_own = jobs <= set(draft.apps.get(app, App()).owned)
            return [NameKind.VOLUME.of(name) for name in body.names] if is_own else None
        case _:
            return None


def check_job(draft: Draft, body: c.Body) -> Rejected | None:
    """Reject a command if the resulting job spec uses names that its application may not use."""
    if isinstance(body, c.StoreVersion) and body.except_job:
        # Check secrets and configs from a job's files too, because they are stored before the job
        # is submitted.
        name = NameKind(body.kind.value).of(body.name)
        return _check_lookalike(draft, body.except_job, name)
    if not draft.apps or not isinstance(body, _Starting | c.SubmitJob):
        return None
    job = draft.job_named(body.spec.name if isinstance(body, c.SubmitJob) else body.job)
    if job is None:
        return None
    if job.deployment is not None and job.deployment.is_open:
        # While canaries run, the other slots still start tasks of the deployment's base version.
        base = job.deployment.from_version
        if why := revoked(draft, job.spec_of(base)):
            return _forbidden(f"the unfinished deployment still needs version {base}, and {why}")
    return check_spec(draft, job.spec)


def check_spec(draft: Draft, job: JobSpec, *, is_assigned: bool = False) -> Rejected | None:
    """Reject the spec if it contains names that the job is not allowed to use.

    `is_assigned` is True if the job and its volumes are being assigned to the application.
    """
    app = owner_of(draft.apps, NameKind.JOB.of(job.name))
    names = [name for name in names_in(job) if not _is_public_image(draft, name)]
    if not app:
        return _check_unowned(draft, job, names)
    names = sorted({*names, *_images_by_other_names(draft, draft.apps[app], job)})
    wanted = [name for name in names if not draft.apps[app].may_use(name)]
    free = free_names(draft.base, app, wanted, job.name)
    if missing := [name for name in wanted if name not in free]:
        return _forbidden(not_granted(app, draft.apps[app], missing))
    return _own(draft, app, free, is_assigned=is_assigned)


def _images_by_other_names(draft: Draft, app: App, job: JobSpec) -> list[str]:
    """Return the cluster repositories that the job's images could resolve to on a node."""
    names = [name for name in image_aliases(job) if not _is_public_image(draft, name)]
    # A node finds an image by its digest alone, ignoring the repository name that precedes the
    # digest.
    for digest in sorted({digest_in(group.image) for group in job.groups.values()} - {""}):
        holders = [
            NameKind.IMAGE.of(item.name)
            for item in draft.repositories.values()
            if item.image(digest)
        ]
        if holders and not any(map(app.may_use, holders)):
            names.append(min(holders))
    return names


def _is_public_image(draft: Draft, name: str) -> bool:
    kind, value = split_name(name)
    return kind is NameKind.IMAGE and draft.repositories.get(value) is None


def _check_unowned(draft: Draft, job: JobSpec, names: list[str]) -> Rejected | None:
    """Prevent a job outside any application from accidentally using an application's names."""
    for name in names:
        if split_name(name)[0] is NameKind.IMAGE and (app := owner_of(draft.apps, name)):
            return _forbidden(
                f"{name} belongs to application {app}, and job {job.name} does not; use another "
                f"name (docker.io/… for a public image), or run `cube app assign {app} job={job.name}`"
            )
        if rejection := _check_lookalike(draft, job.name, name):
            return rejection
    return None


def _check_lookalike(draft: Draft, job: str, name: str) -> Rejected | None:
    """Reject a name that appears to belong to the job but is owned by a different application.

    For example, volume `eu_data` of the project `shop` has the same full name as volume `data` of
    the project `shop_eu`.
    """
    if split_name(name)[0] is NameKind.JOB or not has_prefix(job, name.replace("_", "-")):
        return None
    app = owner_of(draft.apps, name)
    if not app or app == owner_of(draft.apps, NameKind.JOB.of(job)):
        return None
    return _forbidden(
        f"{name} belongs to application {app}, and job {job} does not; use another name, "
        f"or run `cube app assign {app} job={job}`"
    )


def free_names(
    state: ClusterState, app: str, names: Iterable[str], job: str = "", *, is_derived: bool = False
) -> list[str]:
    """Return the subset of `names` that the application may claim, however they arose.

    A name is still available if it is used only by `job` or by the application's own jobs. If
    `is_derived` is true, Cube has derived the names from `job`, so they begin with its name instead
    of the application's. `app` is then empty for a job outside any application.
    """
    own = {*state.apps.get(app, App()).owned, NameKind.JOB.of(job)}
    is_own = {item.name: False for item in state.jobs.values()}
    is_own |= {value: True for kind, value in map(split_name, own) if kind is NameKind.JOB}
    is_own |= {other: other == app for other in state.apps}  # an application wins a tie
    prefix = job if is_derived else app
    is_own[prefix] = True
    candidates = [name for name in names if _is_reserved_for(prefix, is_own, name)]
    if not candidates:
        return []
    taken = _names_in_use(state, ignored_jobs=own)
    for other, record in state.apps.items():
        taken.update(record.owned, record.granted if other != app else ())
    return [name for name in candidates if name not in taken]


def _names_in_use(state: ClusterState, ignored_jobs: Container[str]) -> set[str]:
    """Return the names of stored objects, and the names used by jobs not in `ignored_jobs`."""
    taken = {NameKind.IMAGE.of(name) for name in state.repositories}
    taken.update(NameKind(item.kind.value).of(item.name) for item in state.stored.values())
    for item in state.jobs.values():
        if NameKind.JOB.of(item.name) not in ignored_jobs:
            taken.update(name for entry in item.versions for name in names_in(entry.spec))
    for volumes in state.volumes.values():
        for volume in volumes.values():
            if NameKind.JOB.of(volume.job) not in ignored_jobs:
                taken.update((NameKind.VOLUME.of(volume.name), NameKind.JOB.of(volume.job)))
    # An operator has imported or restored this data, and decides who gets it.
    waiting = [data.name for data in unassigned_copies(state)]
    waiting += (
        name
        for operation in state.storage.active()
        for name in written_names(operation.request)
        if not records_named(state, name)
    )
    taken.update(map(NameKind.VOLUME.of, waiting))
    return taken


def _is_reserved_for(app: str, is_own: dict[str, bool], name: str) -> bool:
    """Return True if the name is reserved for `app`.

    The name is reserved if the longest application or job name that prefixes it belongs to `app`.
    `is_own` maps the name of every application and job to whether it belongs to `app`.
    """
    kind, value = split_name(name)
    if kind not in OWNABLE or not has_prefix(app, name) or name_error(name, AppAction.ASSIGN):
        return False
    if kind is NameKind.IMAGE and "/" in value and "." in value.partition("/")[0]:
        return False  # shop.example.com/web is an image in the registry shop.example.com
    # Look up the name's prefixes, because a scan of all jobs per name would block the Raft thread.
    prefixes = (value[:end] for end in range(len(value), 0, -1))
    return next(is_own[one] for one in prefixes if one in is_own and has_prefix(one, name))


def may_name_volume(draft: Draft, job: str, volume: str) -> bool:
    """Return True if an anonymous volume of the job may get this name, which its image chose."""
    name = NameKind.VOLUME.of(volume)
    app = owner_of(draft.apps, NameKind.JOB.of(job))
    if owner := owner_of(draft.apps, name):
        return owner == app
    return bool(free_names(draft.base, app, [name], job, is_derived=True))


def own_volume(draft: Draft, job: str, volume: str, *, is_assigned: bool) -> None:
    """Give a job's volume to the job's application, if it has one with room for it."""
    if app := owner_of(draft.apps, NameKind.JOB.of(job)):
        _ = _own(draft, app, [NameKind.VOLUME.of(volume)], is_assigned=is_assigned)


def own_copy(draft: Draft, project: str, copy: str) -> Rejected | None:
    """Give a project's test copy to the project's application, whose limits then apply to it."""
    app = owner_of(draft.apps, NameKind.JOB.of(project))
    return _own(draft, app, [NameKind.JOB.of(copy)]) if app else None


def release_copy(draft: Draft, copy: str) -> None:
    """Release the names of a test copy and of its volumes."""
    if app := owner_of(draft.apps, NameKind.JOB.of(copy)):
        names = {name for name in draft.apps[app].owned if has_prefix(copy, name)}
        _ = _put(draft, app, _released(draft.apps[app], names))


def _own(draft: Draft, app: str, names: list[str], *, is_assigned: bool = False) -> Rejected | None:
    if not names:
        return None
    record = draft.apps.get(app, App())
    volumes = [name for name in names if split_name(name)[0] is NameKind.VOLUME]
    claimed = {*record.claimed, *(() if is_assigned else volumes)}
    owned = {*record.owned, *names}
    since = record.since | ({} if is_assigned else dict.fromkeys(sorted(names), draft.index))
    record = msgspec.structs.replace(
        record, owned=tuple(sorted(owned)), claimed=tuple(sorted(claimed)), since=since
    )
    return _put(draft, app, record)


def release_purged_previews(draft: Draft, job: str) -> None:
    """Release the names that earlier previews have left, if `job` is a preview too.

    Every pull request claims new names, so the application would otherwise reach its limit.
    """
    app = owner_of(draft.apps, NameKind.JOB.of(job))
    if not app or not draft.apps[app].previews:
        return
    record = draft.apps[app]
    state = draft.base
    used = {NameKind.JOB.of(job), *_names_in_use(state, ignored_jobs=())}
    used.update(NameKind.VOLUME.of(copy.name) for copy in state.storage.set_aside)
    _ = _put(draft, app, _released(record, record.since.keys() - used))


def _released(record: App, names: Container[str]) -> App:
    return App(
        owned=tuple(name for name in record.owned if name not in names),
        granted=record.granted,
        claimed=tuple(name for name in record.claimed if name not in names),
        since={name: index for name, index in record.since.items() if name not in names},
        inherited=tuple(name for name in record.inherited if name not in names),
    )


def _put(draft: Draft, app: str, record: App) -> Rejected | None:
    if not is_app(app):
        return Rejected(RejectReason.INVALID, f"invalid application name; use {APP_ACCEPTED}")
    if app not in draft.apps and len(draft.apps) >= APPS_MAX:
        return Rejected(
            RejectReason.LIMIT, f"the cluster has reached the limit of {APPS_MAX} applications"
        )
    if max(len(record.owned), len(record.granted)) > NAMES_PER_APP_MAX:
        return Rejected(
            RejectReason.LIMIT,
            f"application {app} would have more than {NAMES_PER_APP_MAX} names; an operator can "
            "drop unused names with `cube app release` and `cube app revoke`",
        )
    draft.apps = dict(sorted({**draft.apps, app: record}.items()))
    return None


def register(draft: Draft, app: str, role: TokenRole) -> Rejected | None:
    """Register the application of a new token.

    All names that start with the name of the application are reserved for it.
    """
    if role in (TokenRole.OPERATOR, TokenRole.METRICS):
        token = "an operator's token" if role is TokenRole.OPERATOR else "a metrics token"
        return Rejected(
            RejectReason.INVALID,
            f"{token} cannot be limited to an application; use the role deployer or viewer",
        )
    return _put(draft, app, draft.apps.get(app, App()))


def change(draft: Draft, body: ChangeApp) -> Outcome:
    """Apply an operator's change to an application. Running tasks are not affected."""
    for name in body.names:
        if error := name_error(name, body.action):
            return Rejected(RejectReason.INVALID, f"{name[:80]!r}: {error}")
        owner = owner_of(draft.apps, name)
        if body.action is AppAction.ASSIGN and owner not in ("", body.app):
            return Rejected(
                RejectReason.REFUSED,
                f"{name} belongs to application {owner}; run `cube app release {owner} {name}` first",
            )
    if rejection := previews_refusal(draft.base, body):
        return rejection
    before = draft.apps.get(body.app, App())
    field = "owned" if body.action in (AppAction.ASSIGN, AppAction.RELEASE) else "granted"
    present, given = set(getattr(before, field)), set(body.names)
    is_adding = body.action in (AppAction.ASSIGN, AppAction.GRANT)
    if not is_adding and (absent := sorted(given - present)):
        relation = "owned by" if field == "owned" else "granted to"
        return Rejected(
            RejectReason.NOT_FOUND, f"{absent[0]} is not {relation} application {body.app}"
        )
    names = tuple(sorted(present | given if is_adding else present - given))
    after = _released(before, given) if field == "owned" else before
    after = msgspec.structs.replace(after, **{field: names})
    if body.action is AppAction.ASSIGN:
        inherited = {*before.inherited, *_inherited(draft.base, given - present)}
        after = msgspec.structs.replace(after, inherited=tuple(sorted(inherited)))
    if after == before:
        return Done(changed=False)
    rejection = _put(draft, body.app, after)
    for kind, value in map(split_name, sorted(given)):
        if body.action is AppAction.ASSIGN and kind is NameKind.JOB:
            job = draft.job_named(value)
            if rejection is None and job is not None:
                rejection = check_spec(draft, job.spec, is_assigned=True)
    announce(draft, "app", body.app)
    return rejection or Done()


def previews_refusal(state: ClusterState, body: ChangeApp) -> Rejected | None:
    """Reject a change that would hand anything of production to previews, or the reverse."""
    app = body.app
    record = state.apps.get(app, App())
    is_granted = body.action is AppAction.GRANT and App(granted=body.names).previews
    if is_granted and record.owned and not record.previews:
        names = " ".join(record.owned[:NAMED_MAX])
        return Rejected(
            RejectReason.REFUSED,
            f"application {app} is already in use, and would lose its backups and notifications; "
            f"if it has only previews, release its names first: `cube app release {app} {names}`",
        )
    if body.action is AppAction.REVOKE and record.previews:
        is_last = set(record.previews).issubset(App(granted=body.names).previews)
        return _refusal_to_end_previews(state, app) if is_last else None
    if body.action is not AppAction.ASSIGN or not record.previews:
        return None
    used = _names_in_use(state, ignored_jobs=record.owned)
    for name in sorted(used.intersection(body.names).difference(record.owned)):
        if split_name(name)[0] in (NameKind.JOB, NameKind.VOLUME):
            return Rejected(
                RejectReason.REFUSED,
                f"{name} is in use outside application {app}, which is only for previews; "
                "assign it to another application",
            )
    return None


def _refusal_to_end_previews(state: ClusterState, app: str) -> Rejected | None:
    """Reject the end of an application's previews while it has any, or a token to deploy more."""
    tokens = (token for token in state.trust.tokens.values() if token.app == app)
    jobs = (job for job in sorted(state.job_names) if NameKind.JOB.of(job) in state.apps[app].owned)
    steps = [f"`cube token rm {token.id}`" for token in tokens if token.role is TokenRole.DEPLOYER]
    steps += (f"`cube rm {job} --purge`" for job in jobs)
    if not steps:
        return None
    return Rejected(
        RejectReason.REFUSED,
        f"the previews of application {app} would become production; to change their domain, grant "
        f"the new one first; to end them, first run {listed(steps, NAMED_MAX)}",
    )


def _inherited(state: ClusterState, assigned: set[str]) -> set[str]:
    """Return the newly assigned volumes that have a backup, or are assigned with their job."""
    names = {data.name for data in state.storage.data.values() if data.backup}
    for volumes in state.volumes.values():
        names.update(
            volume.name for volume in volumes.values() if NameKind.JOB.of(volume.job) in assigned
        )
    return assigned.intersection(map(NameKind.VOLUME.of, names))


def _forbidden(message: str) -> Rejected:
    return Rejected(RejectReason.FORBIDDEN, message)
