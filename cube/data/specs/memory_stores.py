"""Decide whether a Redis or Valkey server's writes reach the disk in time for `max_loss`.

By default, they save a few changes only after an hour, so a copy of their volume lacks them. Cube
therefore adds a save point to the running server (see cube.volumes.redis_loop). It does not turn on
the append-only file, because a server would ignore that once it ran without Cube's setting. See
https://redis.io/docs/latest/operate/oss_and_stack/management/persistence/.
"""

from collections.abc import Iterator, Sequence

from cube.data.specs.anonymous_volumes import is_within
from cube.data.specs.database_servers import server_of
from cube.data.specs.plan import parts_of
from cube.data.specs.redis_settings import (
    RedisSettings,
    is_convertible,
    is_usual_image,
    program_of,
    redis_settings,
    unknown_settings,
)
from cube.model.cluster import ClusterState, Job
from cube.model.job import GroupSpec, JobSpec, MountType
from cube.model.levels import LEVEL_0_7
from cube.model.spelling import Spelling
from cube.model.storage.memory_stores import SERVER_DIRECTORIES
from cube.model.task import Saving, Task
from cube.model.units import whole_number

SAVES_PER_LOSS = 3  # the rest of max_loss is for writing the snapshot and copying it
_PROBLEMS = {
    Saving.UNREACHABLE: "Cube cannot sign in to it, or cannot use its CONFIG command",
    Saving.SLOW: "its snapshots take too long",
    Saving.FAILING: "it cannot write its snapshot",
}


def save_period_s(max_loss_ms: int) -> int:
    return max_loss_ms // SAVES_PER_LOSS // 1000


def is_prompt(points: Sequence[str], max_loss_ms: int) -> bool:
    """Return True if these pairs of seconds and changes save even a single write in time."""
    limit_s = max_loss_ms / 1000 / 2  # the other half is for copying the snapshot
    return any(delay_s <= limit_s for delay_s in _delays_s(points))


def _delays_s(points: Sequence[str]) -> list[int]:
    """Return the periods of the save points that a single write triggers."""
    pairs = zip(points[::2], points[1::2], strict=False)
    delays_s = (whole_number(seconds) for seconds, changes in pairs if changes in ("0", "1"))
    return [delay_s for delay_s in delays_s if delay_s is not None]


def _protected_servers(state: ClusterState, spec: JobSpec) -> Iterator[tuple[str, RedisSettings]]:
    """Yield the protected groups that run a server with writes of its own."""
    for name, part in sorted(parts_of(spec).items()):
        group = spec.groups[name]
        if not part.max_loss_ms or group.disposable or group.one_shot or not group.count:
            continue
        settings = redis_settings(state, group)
        if settings is None and _reported(state, spec, name):
            settings = unknown_settings(group)
        if settings and settings.has_own_writes:
            yield name, settings


def groups_to_examine(state: ClusterState, spec: JobSpec) -> list[str]:
    """Return the protected groups that run their image's own command, which may be a server."""
    groups = (
        (name, spec.groups[name]) for name, part in parts_of(spec).items() if part.max_loss_ms
    )
    return [
        name
        for name, group in groups
        if group.image and not (group.command or group.disposable or group.one_shot)
        if server_of(group) is None and redis_settings(state, group) is None
    ]


def _needs_save_point(spec: JobSpec, name: str, settings: RedisSettings) -> bool:
    is_timely = is_prompt(settings.save_points or (), parts_of(spec)[name].max_loss_ms)
    return not (is_timely or settings.has_log or settings.is_cache)


def groups_to_configure(state: ClusterState, spec: JobSpec) -> list[str]:
    """Return the protected groups whose servers are not known to save in time by themselves."""
    servers = _protected_servers(state, spec)
    return [name for name, settings in servers if _needs_save_point(spec, name, settings)]


def save_periods_ms(state: ClusterState, spec: JobSpec) -> dict[str, int]:
    """Map the protected groups that save only snapshots to the time between two of them.

    A copy of such a server's volume is older than the other data by up to this time.
    """
    periods_ms = {}
    for name, settings in _protected_servers(state, spec):
        if _needs_save_point(spec, name, settings):
            periods_ms[name] = save_period_s(parts_of(spec)[name].max_loss_ms) * 1000
        elif not (settings.has_log or settings.is_cache):
            periods_ms[name] = min(_delays_s(settings.save_points or ())) * 1000
    return periods_ms


def _reported(state: ClusterState, spec: JobSpec, name: str) -> Saving | None:
    """Return what a node has found in a server that runs with the spec's group."""
    job = state.job_named(spec.name)
    tasks = (task for task in state.tasks_of_job(job.id) if task.group == name) if job else ()
    alike = (task for task in tasks if task.live and state.group_of(task) == spec.groups[name])
    return max((task.saving for task in alike if task.saving), default=None)


def cache_groups(state: ClusterState, spec: JobSpec) -> list[str]:
    """Return the protected groups whose servers have been told to save nothing."""
    return [
        name
        for name, settings in _protected_servers(state, spec)
        if settings.is_cache or _reported(state, spec, name) is Saving.OFF
    ]


def describe_cache(name: str) -> str:
    return f"{name} is a cache, because its saving is turned off; max_loss does not cover it"


def unsaved_groups(state: ClusterState, spec: JobSpec) -> list[str]:
    """Return the protected groups whose newest writes may be only in memory, other than caches."""
    servers = _protected_servers(state, spec)
    return [name for name, settings in servers if _problem(state, spec, name, settings)]


def _problem(state: ClusterState, spec: JobSpec, name: str, settings: RedisSettings) -> str:
    if not (settings.is_cache or _is_in_volume(state, spec, name, settings)):
        return f"it saves them to {settings.directory}, which is not known to be in a volume"
    if not _needs_save_point(spec, name, settings):
        return ""
    if state.level < LEVEL_0_7:
        return "the cluster's upgrade is not finished"
    reported = _reported(state, spec, name)
    return _PROBLEMS.get(reported, "") if reported else ""


def _is_in_volume(state: ClusterState, spec: JobSpec, name: str, settings: RedisSettings) -> bool:
    """Return True if the server's directory is known to be in a volume.

    The driver gives the usual directories one, but a team's own image may save elsewhere.
    """
    group = spec.groups[name]
    if mount := settings.data_mount(group.mounts):
        return mount.type is not MountType.TMPFS
    job = state.job_named(spec.name)
    records = state.volumes.get(job.id, {}).values() if job else ()
    adopted = [one.target for one in records if one.group == name and one.is_anonymous]
    usual = SERVER_DIRECTORIES if is_usual_image(group) else ()
    return is_within(settings.directory, (*usual, *adopted, *group.docker.volumes))


def describe_unsaved(
    state: ClusterState, spec: JobSpec, name: str, spelling: Spelling
) -> tuple[str, str]:
    """Return the problem of one of the unsaved groups, and the edit that solves it."""
    group = spec.groups[name]
    settings = dict(_protected_servers(state, spec))[name]
    if not _is_in_volume(state, spec, name, settings):
        edit = f"mount a volume at {settings.directory}"
    elif _reported(state, spec, name) is Saving.FAILING:
        edit = f"cube logs {spec.name}/{name} shows why"
    elif not (settings.is_complete or group.command):
        edit = (
            f"put its password in REDIS_PASSWORD in {spelling.group(name, 'env')}, or else turn on "
            "appendonly in its configuration, and Cube converts its data"
        )
    else:
        edit = f"{_log_edit(group, name, spelling)}, and Cube converts its data"
    disposable = spelling.setting("disposable", "true", name)
    problem = _problem(state, spec, name, settings)
    return (
        f"{name} may keep its newest writes only in memory, because {problem}",
        f"{edit}; for a cache, set {disposable}",
    )


def _log_edit(group: GroupSpec, name: str, spelling: Spelling) -> str:
    """Return the edit that turns on the append-only file."""
    program = program_of(group).removesuffix("-bundle")
    if group.command or group.entrypoint:
        key = "command" if group.command else "entrypoint"
        return f"add --appendonly yes to the server's options in {spelling.group(name, key)}"
    if "bitnami" in group.image:
        return f"set {program.upper()}_AOF_ENABLED=yes in {spelling.group(name, 'env')}"
    if program.startswith("redis-stack"):  # a command would leave out its modules
        return f"add --appendonly yes to REDIS_ARGS in {spelling.group(name, 'env')}"
    command = f'["{program}-server", "--appendonly", "yes"]'
    return f"set {spelling.setting('command', command, name)}"


def _settings_by_version(state: ClusterState, job: Job, name: str) -> list[RedisSettings | None]:
    versions = (entry for entry in job.versions if name in entry.spec.groups)
    return [redis_settings(state, entry.spec.groups[name], entry.uses) for entry in versions]


def has_changed_format(state: ClusterState, job: Job, name: str) -> bool:
    """Return True if the job's versions disagree about the group's append-only file."""
    return len({one.has_log for one in _settings_by_version(state, job, name) if one}) > 1


def settings_of_task(state: ClusterState, task: Task) -> RedisSettings | None:
    """Return the settings of the task's server, or None if its group is not known to have run one."""
    job = state.jobs.get(task.job_id)
    if job is None or (group := state.group_of(task)) is None:
        return None
    if settings := redis_settings(state, group, state.uses_of(task)):
        return settings
    if not group.image or group.command:
        return None
    is_reported = any(one.saving for one in state.tasks_of_job(job.id) if one.group == task.group)
    has_run_one = is_reported or any(_settings_by_version(state, job, task.group))
    return unknown_settings(group) if has_run_one else None


def ignored_data(state: ClusterState, job: Job, spec: JobSpec) -> Iterator[str]:
    """Describe the servers that would ignore their data under `spec`, where no conversion helps."""
    for name in sorted(job.spec.groups.keys() & spec.groups.keys()):
        old = redis_settings(state, job.spec.groups[name], job.versions[-1].uses)
        new = redis_settings(state, spec.groups[name])
        if old is None or new is None or spec.groups[name].disposable or old.is_cache:
            continue
        if not (old.is_complete and new.is_complete):
            continue
        mount = new.data_mount(spec.groups[name].mounts)
        if new.is_cache:
            yield f"{name} would stop saving its data; to avoid that, keep its save or appendonly"
        elif old.has_log != new.has_log and mount and not is_convertible(mount):
            setting = "config set appendonly yes" if new.has_log else "save"
            yield (
                f"{name} would ignore its data, which Cube converts only in a whole volume; "
                f"to avoid that, first send `{setting}` to the running server"
            )
        elif _file_names(old) != _file_names(new):
            yield (
                f"{name} would look for its data in other files; to avoid that, keep its dir, "
                "dbfilename, appendfilename and appenddirname"
            )


def _file_names(settings: RedisSettings) -> tuple[str, ...]:
    return settings.directory, *data_files(settings)


def data_files(settings: RedisSettings) -> tuple[str, str, str]:
    """Return the names of the snapshot, of the append-only file, and of its directory in Redis 7."""
    return (
        settings.value("dbfilename", "dump.rdb"),
        settings.value("appendfilename", "appendonly.aof"),
        settings.value("appenddirname", "appendonlydir"),
    )
