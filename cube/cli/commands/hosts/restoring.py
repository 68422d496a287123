"""Bring back a restored cluster's data and sites through its API, for `cube host rebuild`.

Failures are returned instead of raised, so that one project cannot keep the others down.
"""

import contextlib
from collections.abc import Collection, Iterable, Iterator
from datetime import UTC, datetime

from cube.cli.backup_time import local_time
from cube.cli.commands.cluster.backup_password import CHECK_TIMEOUT_S
from cube.cli.commands.cluster.restore_repository import Original
from cube.cli.commands.hosts import health
from cube.cli.commands.hosts.repository import Login
from cube.cli.commands.volumes.progress import once_listed, wait_for
from cube.cli.context import Settings
from cube.cli.errors import to_command_error
from cube.cli.exits import FAILED, NO_CLUSTER, CommandError, clean
from cube.cli.output import age, note
from cube.client.client import Client
from cube.client.errors import ApiProblem
from cube.data.explain.failures import volumes_named
from cube.model.network.drills import OPEN_COMMAND
from cube.model.storage.repository import CREDENTIALS_SECRET, PASSWORD_SECRET, is_credential_key
from cube.model.units import listed
from cube.model.views.dns import DnsStatus
from cube.model.views.health import shortfalls_of
from cube.model.views.jobs import JobView
from cube.model.views.volumes import OperationView, RestorePlan, VolumeView

SERVICES_TIMEOUT_S = 300.0
DNS_TIMEOUT_S = 180.0
NAMES_SHOWN_MAX = 5

DataTimes = dict[str, str | None]  # the instant of each volume's data, by its name


@contextlib.contextmanager
def _collecting(problems: list[CommandError], what: str, hint: str = "") -> Iterator[None]:
    """Add the block's failure to `problems`, unless the cluster itself is unavailable."""
    try:
        yield
    except (ApiProblem, CommandError) as caught:
        error = caught if isinstance(caught, CommandError) else to_command_error(caught)
        if error is None or error.code == NO_CLUSTER:
            raise
        hints = "\n".join(filter(None, (error.hint, hint)))
        problems.append(CommandError(FAILED, what, error.why or error.what, hints))


def restore_projects(settings: Settings, login: Login, times: DataTimes) -> list[CommandError]:
    """Restore all lost volumes, and return what went wrong.

    The instant of each restored volume is added to `times`.
    """
    _use_repository(settings, login)
    settings.client.start_rebalance()  # tasks without data started while there was only one node
    return restore_volumes(settings, times)


def wait_for_services(settings: Settings) -> list[CommandError]:
    """Wait for the services that have their data, and return what went wrong."""
    client = settings.client
    problems: list[CommandError] = []

    def shortfalls() -> list[str]:
        return [one.summary for job in _jobs_with_data(client) for one in shortfalls_of(job)]

    hint = f"{OPEN_COMMAND}    if they need the outside; they can then reach your customers"
    is_open = client.settings().network_outbound
    note("waiting for the services")
    with _collecting(problems, "some services are not healthy", "" if is_open else hint):
        timeout_s = settings.timeout_s or SERVICES_TIMEOUT_S
        health.wait_until_clear(shortfalls, timeout_s, health.STEADY_S)
    return problems


def _jobs_with_data(client: Client) -> list[JobView]:
    waiting = {volume.job for volume in client.volumes() if volume.lost}
    return [job for job in client.jobs() if job.name not in waiting]


def open_network(settings: Settings) -> list[CommandError]:
    """Let the tasks reach the outside, restart the jobs that lacked it, and wait for them."""
    client = settings.client
    problems: list[CommandError] = []
    client.change_settings({"network_outbound": True})
    note("the tasks can now reach the outside")
    for job in _jobs_with_data(client):
        if any(shortfalls_of(job)):
            with _collecting(problems, f"cannot restart {job.name}"):
                client.restart_job(job.name)
    return problems + wait_for_services(settings)


def _use_repository(settings: Settings, login: Login) -> None:
    """Point the cluster at the repository, which may have moved or have new credentials.

    The cluster's own credentials are kept if they work, because the user's may be temporary.
    """
    change = {"volume_repository": login.address}
    with settings.another_client(CHECK_TIMEOUT_S) as client:
        try:
            client.change_settings(change)
        except ApiProblem as problem:
            if problem.code != "refused":
                raise
            note(
                "the cluster's saved credentials do not open the repository; storing yours instead"
            )
            variables = login.variables
            lines = [f"{key}={variables[key]}\n" for key in filter(is_credential_key, variables)]
            client.store("secret", PASSWORD_SECRET, variables["RESTIC_PASSWORD"].encode())
            if lines:
                client.store("secret", CREDENTIALS_SECRET, "".join(lines).encode())
            client.change_settings(change)


def restore_volumes(settings: Settings, times: DataTimes) -> list[CommandError]:
    """Restore each lost volume set to its newest instant, and return the failures.

    Restoring a whole project instead would take its database back to the time of its files.
    """
    client = settings.client
    problems: list[CommandError] = []
    handled: set[tuple[str, str]] = set()
    outdated: set[str] = set()  # the jobs whose data lacks a migration
    for earlier in client.volume_operations():
        if earlier.kind == "restore" and earlier.source_removed and earlier.step == "done":
            times |= dict.fromkeys(earlier.volumes, _time_of(client, earlier))
    # The scheduler replaces unchanged copies of a project's files by itself.
    lost = [volume for volume in client.volumes() if volume.lost and not volume.unchanged]
    # Databases come first, because the other services need them to start.
    for volume in sorted(lost, key=lambda volume: not volume.wal_archived):
        if (volume.name, volume.node_id) in handled:
            continue
        handled.add((volume.name, volume.node_id))
        what = f"{volume.job}/{volume.group} is waiting for {volume.name}"
        with _collecting(problems, what, f"cube why {volume.job}    lists the choices"):
            at = None
            if volume.disposable and not volume.backup:
                note(f"{clean(volume.name)} starts empty, because previews are not backed up")
                client.recover_volume(volume.name, "", volume.node_id)
            else:
                operation, at = _start_restore(settings, volume)
                handled.update((name, volume.node_id) for name in operation.volumes)
                wait_for(settings, operation)
                times |= dict.fromkeys(operation.volumes, at)
            if _has_migrated_since(client, volume.job, at):
                outdated.add(volume.job)
    for job in sorted(outdated):
        note(f"restarting {clean(job)}, because its data is older than its last migration")
        with _collecting(problems, f"cannot restart {job}"):
            client.restart_job(job)
    return problems


def _start_restore(settings: Settings, volume: VolumeView) -> tuple[OperationView, str | None]:
    """Return the operation that restores the volume, and the time of the data that it restores."""
    client = settings.client
    if volume.operation:  # an interrupted run has started it
        operation = client.volume_operation(volume.operation)
        return operation, _time_of(client, operation)
    plan = once_listed(settings, lambda: _plan_newest(client, volume))
    at = plan.until or plan.backup.at
    note(f"restoring {clean(volumes_named(plan.volumes))} as of {local_time(at)} ({age(at)} ago)")
    for warning in plan.warnings:
        note(f"  warning: {clean(warning)}")
    return client.restore_volume(volume.name, plan), at


def _time_of(client: Client, restore: OperationView) -> str | None:
    """Return the instant of the data that an earlier run's restore has read, if it is known."""
    if restore.until:
        return restore.until
    with contextlib.suppress(ApiProblem):
        backups = client.volume_history(restore.volumes[0]).backups
        return next((backup.at for backup in backups if backup.snapshot == restore.snapshot), None)
    return None


def describe_losses(volumes: Iterable[VolumeView], times: DataTimes, saved_at_ms: int) -> list[str]:
    """Return lines that say how old each project's data is, compared with the disaster.

    Nothing records the disaster itself, so the cluster's last upload stands in for it.
    """
    instants = {name: datetime.fromisoformat(at) for name, at in times.items() if at}
    last = max([datetime.fromtimestamp(saved_at_ms / 1000, UTC), *instants.values()])
    names: dict[tuple[str, str], set[str]] = {}
    for volume in volumes:
        if volume.lost and not volume.unchanged:
            fate = "not restored"
        elif at := times.get(volume.name):
            fate = f"as of {local_time(at)}, {age(at, last)} before that; later writes are lost"
        elif volume.name in times:
            fate = f"restored earlier; see cube volume history {volume.name}"
        else:
            continue
        names.setdefault((volume.job, fate), set()).add(volume.target or volume.name)
    lines = [
        f"  {job} ({listed(sorted(names[job, fate]), NAMES_SHOWN_MAX)}): {fate}"
        for job, fate in sorted(names)
    ]
    at = last.isoformat()
    heading = (
        f"the original cluster was last known to be running at {local_time(at)} ({age(at)} ago)"
    )
    return [heading, *lines] if lines else []


def _has_migrated_since(client: Client, name: str, at: str | None) -> bool:
    """Return True if a one-shot service of the job has completed after this time."""
    job = client.job(name)
    groups = {key for key, group in job.groups.items() if job.type == "service" and group.completed}
    return any(
        task.group in groups and (task.finished_at or "") > (at or "")
        for task in client.tasks(name)
    )


def _plan_newest(client: Client, volume: VolumeView) -> RestorePlan:
    reference = f"{volume.name}@{volume.node_id}"
    try:
        return client.plan_restore(reference)
    except ApiProblem as problem:
        if problem.code != "ambiguous":
            raise
        # The volume was recreated recently. Choose the data that the original cluster was using.
        history = client.volume_history(reference)
        if history.restorable:
            return client.plan_restore(
                reference, at=max(span.last or "" for span in history.restorable)
            )
        if own := [backup.snapshot for backup in history.backups if not backup.foreign]:
            return client.plan_restore(reference, snapshot=own[-1])
        raise


def take_over(settings: Settings, original: Original) -> list[CommandError]:
    """Turn on what the restore turned off, wait for DNS, and return what went wrong."""
    client = settings.client
    problems: list[CommandError] = []
    wanted = {"dns_provider": original.dns_provider, "ingress_address": original.ingress_address}
    for key, value in wanted.items():
        if value:
            with _collecting(problems, f"cannot set {key}", f"cube cluster settings {key}={value}"):
                client.change_settings({key: value})
    # Backups come last, so that the next saved state has the settings above.
    client.change_settings({"volume_backups": True})
    note("backups and notifications are on")
    nodes = client.nodes()
    own = {address for node in nodes for address in node.hosts}
    with _collecting(problems, "DNS does not lead to the new hosts", "cube dns ls"):
        health.wait_until_clear(
            lambda: redirect_names(client, original.addresses, own),
            settings.timeout_s or DNS_TIMEOUT_S,
        )
    public = ", ".join(sorted(node.public or min(node.hosts) for node in nodes))
    for site in client.dns_names():
        if site.status is DnsStatus.KEPT:
            note(clean(f"{site.name} leads to {', '.join(item.value for item in site.records)}"))
        elif site.status in (DnsStatus.OUTSIDE, DnsStatus.FOREIGN):
            target = original.ingress_address or public
            note(clean(f"warning: make sure that {site.name} leads to {target}; {site.message}"))
    return problems


def redirect_names(client: Client, old: Collection[str], new: Collection[str]) -> list[str]:
    """Take over the records of the old hosts, and return a line for each name that is not ready.

    Such records look foreign if they are newer than the saved state. Others, such as a CDN's, stay.
    """
    waiting = []
    for site in client.dns_names():
        foreign = {record.value for record in site.foreign}
        kept = {record.value for record in site.records}
        if site.status in (DnsStatus.OUTSIDE, DnsStatus.REMOVED) or not foreign.issubset(old):
            continue
        if foreign:
            client.take_over_records([site])
        is_ready = kept and kept.issubset(new) and not foreign
        if not (is_ready or site.preview):
            waiting.append(f"{site.name}: {site.message or 'its records have not changed yet'}")
    return waiting
