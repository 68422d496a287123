"""Parse and check the schedule of a job or a group."""

import datetime
import difflib

from cube.jobfile.keys import CRON, TIMEZONE_CHARS_MAX
from cube.model.job import CronSpec, GroupSpec, JobType, RestartCondition
from cube.model.parsing.tree_reader import Table, shown

# cronsim accepts seconds as a sixth field, but the scheduler is not that precise.
CRON_FIELDS = ("minute", "hour", "day of the month", "month", "day of the week")
# From crontab(5). They are expanded on reading.
SCHEDULE_NICKNAMES = {
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
    "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@hourly": "0 * * * *",
}
SCHEDULE_ACCEPTED = (
    "write minute, hour, day, month and weekday; for example, 0 3 * * MON is every Monday at 3:00"
)


def check_group_cron(table: Table, group: GroupSpec, job_type: JobType) -> None:
    """Record an error for each setting that a one-off cannot have, if the group has a schedule."""
    if group.cron is None:
        return
    if job_type is not JobType.SERVICE:
        table.error("cron", f"has no effect in a job of type {job_type.value}", "remove it")
    conflicts = {
        "count": table.has("count"),
        "everywhere": group.everywhere,
        "autoscale": group.autoscale,
        "at_most_one": group.at_most_one,
        "ingress": group.ingress,
        "ports": group.ports,
        "checks": group.checks,
        "restart": group.restart.policy is not RestartCondition.NEVER,
    }
    for key, is_set in conflicts.items():
        if is_set:
            problem = (
                f"conflicts with {table.spelling.key('cron')}, whose runs are one-off commands"
            )
            table.error(key, problem, "remove it")


def read_cron(table: Table) -> CronSpec:
    fields = CRON.read_all(table)
    schedule = fields["schedule"]
    fields["schedule"] = SCHEDULE_NICKNAMES.get(schedule.strip().lower(), schedule)
    cron = CronSpec(**fields)
    if table.ok("schedule") and (problem := _schedule_problem(cron.schedule)):
        table.error("schedule", problem, SCHEDULE_ACCEPTED)
    if table.ok("timezone") and not _is_timezone(cron.timezone):
        table.error(
            "timezone",
            f"{shown(cron.timezone)} is not a known time zone",
            _near_timezone(cron.timezone),
        )
    table.close({"cron": "schedule", "expression": "schedule", "time_zone": "timezone"})
    return cron


def _schedule_problem(schedule: str) -> str:
    from cronsim import CronSim, CronSimError  # imported lazily, as most jobs have no schedule

    if schedule.lstrip().startswith("@"):
        return f"{shown(schedule)} is not one of {', '.join(SCHEDULE_NICKNAMES)}"
    fields = schedule.split()
    if len(fields) != len(CRON_FIELDS):
        return f"{shown(schedule)} has {len(fields)} fields, not {len(CRON_FIELDS)}"
    start = datetime.datetime(2000, 1, 1, tzinfo=datetime.UTC)
    for position, (field, name) in enumerate(zip(fields, CRON_FIELDS, strict=True)):
        alone = ["*"] * len(CRON_FIELDS)
        alone[position] = field
        try:
            CronSim(" ".join(alone), start)
        except CronSimError, AssertionError, TypeError, ValueError:
            return f"{shown(schedule)} is not a valid schedule: invalid {name} {shown(field)}"
    try:
        next(CronSim(schedule, start))
    except CronSimError, StopIteration:
        return f"{shown(schedule)} would never run: that date does not exist"
    # cronsim 2.9 raises these errors for fields such as "1L,2" or "5L/2"
    except AssertionError, TypeError, ValueError:
        return f"{shown(schedule)} is not a valid schedule"
    return ""


def _near_timezone(name: str) -> str:
    import zoneinfo

    known = sorted(zoneinfo.available_timezones())
    near = difflib.get_close_matches(name[:TIMEZONE_CHARS_MAX], known, n=1, cutoff=0.6)
    if not near:
        ends = [zone for zone in known if zone.rpartition("/")[2].lower() == name.lower()]
        near = ends[:1]
    return f"did you mean `{near[0]}`?" if near else "write a name such as UTC or Europe/Berlin"


def _is_timezone(name: str) -> bool:
    import zoneinfo

    if name == "UTC":  # UTC is valid even without a time zone database
        return True
    try:
        zoneinfo.ZoneInfo(name)
    # Raised for an unknown time zone, a path traversal attempt or, on some systems, the name of a
    # directory or of a module in the tzdata package.
    except KeyError, ValueError, OSError, TypeError:
        return False
    return True
