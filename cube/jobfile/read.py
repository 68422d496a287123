"""Job files: bytes and trees to JobSpec. Any input is a JobSpec, or BadConfig with every error."""

from __future__ import annotations

import datetime
import difflib

import msgspec

from cube.jobfile.group import NAME, NAME_ACCEPTED, read_group
from cube.model.errors import BadConfig
from cube.model.job import (
    CONDITIONS_MAX,
    COUNT_MAX,
    GROUPS_MAX,
    JOB_BYTES_MAX,
    PARTNER_MODE,
    Affinity,
    Constraint,
    CronSpec,
    DriverName,
    GroupSpec,
    JobSpec,
    JobType,
    Operator,
    Overlap,
    Protocol,
)
from cube.model.network import service_names
from cube.model.parsing import patterns
from cube.model.parsing.tree_reader import Errors, Table, as_text, join, kind, shown, text_problem
from cube.model.parsing.tree_text import json_tree, toml_tree

META_MAX = 64
META_KEY_CHARS_MAX = 128
# Seconds, which cronsim would take as a sixth, are finer than the scheduler promises.
CRON_FIELDS = ("minute", "hour", "day of the month", "month", "day of the week")
SCHEDULE_ACCEPTED = "write minute hour day month weekday: 0 3 * * MON is every Monday at 3:00"
CRON_CHARS_MAX = 256
TIMEZONE_CHARS_MAX = 64
PRIORITY_DEFAULT = 50

_SYNONYMS = {"group": "groups", "kind": "type", "id": "name", "tasks": "groups", "labels": "meta"}


def parse_toml(data: bytes) -> JobSpec:
    """The job that a TOML file describes. Raises BadConfig with every error of the file."""
    return parse_tree(toml_tree(data))


def parse_json(data: bytes) -> JobSpec:
    """The job that a JSON document describes. Raises BadConfig with every error of it."""
    return parse_tree(json_tree(data))


def parse_tree(tree: object) -> JobSpec:
    """The job that a tree of dicts, lists and scalars describes. Raises BadConfig likewise."""
    errors = Errors()
    spec = read_job(Table(errors, "", tree))
    errors.raise_if_any()
    size = len(msgspec.json.encode(spec))
    if size > JOB_BYTES_MAX:
        errors.add(
            "", f"the job is {size} bytes long, encoded; at most {JOB_BYTES_MAX} are accepted"
        )
    errors.raise_if_any()
    return spec


def read_job(root: Table) -> JobSpec:
    """The job, with an error noted for everything that is wrong in it."""
    name = root.text("name", required=True, pattern=NAME, accepted=NAME_ACCEPTED)
    type_ = root.choice("type", JobType, JobType.SERVICE, required=True)
    priority = root.integer("priority", PRIORITY_DEFAULT, 1, 100)
    meta = _meta(root.table("meta"))
    cron = _cron(root, type_)
    groups = _groups(root, type_, name)
    for group_name, group in groups.items():
        if cron is not None and cron.overlap is Overlap.ALLOW and group.at_most_one:
            root.errors.add(
                f"groups.{group_name}.at_most_one",
                'conflicts with cron.overlap = "allow", which briefly runs two tasks',
            )
    root.close(_SYNONYMS)
    return JobSpec(name=name, type=type_, groups=groups, priority=priority, meta=meta, cron=cron)


def _meta(table: Table) -> dict[str, str]:
    meta: dict[str, str] = {}
    for key, value in table.entries(META_MAX, "entries"):
        text = as_text(value)
        if problem := text_problem(key, chars_max=META_KEY_CHARS_MAX):
            table.error(key, f"as a name {problem}")
        elif text is None:
            table.error(key, f"must be text, not {kind(value)}")
        elif problem := text_problem(text, lines=True):
            table.error(key, problem)
        else:
            meta[key] = text
    return meta


def _cron(root: Table, type_: JobType) -> CronSpec | None:
    there = root.has("cron")
    if not root.ok("type"):
        return None
    if type_ is not JobType.CRON:
        if there:
            root.error("cron", f'only jobs of type = "cron" have one, not {type_.value}')
        return None
    if not there:
        root.error(
            "cron", 'is required by type = "cron"', 'write schedule = "*/5 * * * *" in [cron]'
        )
        return None
    table = root.table("cron")
    cron = CronSpec(
        schedule=table.text("schedule", required=True, chars_max=CRON_CHARS_MAX),
        timezone=table.text("timezone", "UTC", chars_max=TIMEZONE_CHARS_MAX),
        overlap=table.choice("overlap", Overlap, Overlap.FORBID),
    )
    if table.ok("schedule") and (problem := _schedule_problem(cron.schedule)):
        table.error("schedule", problem, SCHEDULE_ACCEPTED)
    if table.ok("timezone") and not _is_timezone(cron.timezone):
        table.error(
            "timezone", f"{shown(cron.timezone)} is not known", _near_timezone(cron.timezone)
        )
    table.close({"cron": "schedule", "expression": "schedule", "time_zone": "timezone"})
    return cron


def _schedule_problem(schedule: str) -> str:
    from cronsim import CronSim, CronSimError  # only where a schedule is read

    fields = schedule.split()
    if len(fields) != len(CRON_FIELDS):
        return f"{shown(schedule)} has {len(fields)} fields, not {len(CRON_FIELDS)}"
    start = datetime.datetime(2000, 1, 1, tzinfo=datetime.UTC)
    for position, (field, name) in enumerate(zip(fields, CRON_FIELDS, strict=True)):
        alone = ["*"] * len(CRON_FIELDS)
        alone[position] = field
        try:
            CronSim(" ".join(alone), start)
        except (CronSimError, AssertionError, TypeError, ValueError):
            return f"{shown(schedule)} is not a schedule: its {name} cannot be {shown(field)}"
    try:
        next(CronSim(schedule, start))
    except (CronSimError, StopIteration):
        return f"{shown(schedule)} never comes: no month has such a day"
    except (AssertionError, TypeError, ValueError):  # cronsim 2.8 on 1L,2 or 5L/2
        return f"{shown(schedule)} is not a schedule"
    return ""


def _near_timezone(name: str) -> str:
    import zoneinfo

    known = sorted(zoneinfo.available_timezones())
    near = difflib.get_close_matches(name[:TIMEZONE_CHARS_MAX], known, n=1, cutoff=0.6)
    if not near:
        ends = [zone for zone in known if zone.rpartition("/")[2].lower() == name.lower()]
        near = ends[:1]
    return f"did you mean `{near[0]}`?" if near else "write UTC, Europe/Berlin, …"


def _is_timezone(name: str) -> bool:
    import zoneinfo

    if name == "UTC":  # also where no time zone database is installed
        return True
    try:
        zoneinfo.ZoneInfo(name)
    except (KeyError, ValueError, OSError):  # unknown; climbing; a directory, on some systems
        return False
    return True


def _groups(root: Table, type_: JobType, job: str) -> dict[str, GroupSpec]:
    table = root.table("groups")
    groups: dict[str, GroupSpec] = {}
    tables: dict[str, Table] = {}
    for name, tree in table.entries(GROUPS_MAX, "groups"):
        if not NAME.fullmatch(name):
            table.error(name, "is not a name for a group", NAME_ACCEPTED)
            continue
        tables[name] = table.inner(name, tree)
        groups[name] = read_group(tables[name], type_)
    if not root.has("groups") or (root.ok("groups") and not groups and table.is_empty):
        root.error("groups", "at least one is required", "write [groups.NAME]")
    _bounds(groups, table)
    _numbered_ports(groups, table)
    _names(groups, tables)
    _dependencies(groups, tables, job)
    _services(groups, tables, job)
    _partners(groups, tables)
    return groups


def _bounds(groups: dict[str, GroupSpec], table: Table) -> None:
    """What a leader has to look at for the job is bounded as a whole."""
    count = sum(group.count for group in groups.values())
    if count > COUNT_MAX:
        table.errors.add(table.path, f"have {count} tasks in all; at most {COUNT_MAX} are accepted")
    found: list[Constraint | Affinity] = []
    for group in groups.values():
        found += [*group.placement.constraints, *group.placement.affinities]
    if len(found) > CONDITIONS_MAX:
        table.errors.add(
            table.path,
            f"have {len(found)} constraints and affinities in all; at most {CONDITIONS_MAX} are accepted",
        )
    matched = {str(wish.value) for wish in found if wish.operator is Operator.MATCHES}
    if sum(map(patterns.steps_of, sorted(matched))) > patterns.STEPS_MAX:
        table.errors.add(
            table.path, "have patterns that are too large together", "repeat less, or use =="
        )


def _numbered_ports(groups: dict[str, GroupSpec], table: Table) -> None:
    """A port of hosts that is asked for by number is asked for once in a job."""
    owners: dict[tuple[int, Protocol], str] = {}
    for group_name, group in groups.items():
        for port_name, port in group.ports.items():
            name = f"{table.path}.{group_name}.{port_name}"
            path = f"{table.at(group_name)}.ports.{port_name}"
            for key, number, hint in (
                ("host", port.host, "leave host out, and the scheduler picks a free one"),
                ("publish", port.publish, "publish another port"),
            ):
                owner = owners.get((number, port.protocol)) if number else None
                if owner == name:
                    hint = "leave host out: a published port is there on every node"
                    table.errors.add(f"{path}.{key}", "is its host port too", hint)
                elif owner:
                    taken = f"{number}/{port.protocol.value} is taken by {owner}"
                    table.errors.add(f"{path}.{key}", taken, hint)
                elif number:
                    owners[number, port.protocol] = name


def _names(groups: dict[str, GroupSpec], tables: dict[str, Table]) -> None:
    """A name, or a site, leads to one group. Names of hosts have no case."""
    names = {name: name for name in groups}
    sites: dict[str, str] = {}
    for name, group in groups.items():
        for key, wanted, owners in (
            ("aliases", [alias.lower() for alias in group.aliases], names),
            ("ingress", group.ingress, sites),
        ):
            for one in wanted:
                owner = owners.setdefault(one, name)
                if owner != name:
                    tables[name].error(key, f"{one} leads to group {owner} already")
                elif one == name and key == "aliases":
                    tables[name].error(key, f"{one} is the group's own name", "leave it out")


def _dependencies(groups: dict[str, GroupSpec], tables: dict[str, Table], job: str) -> None:
    edges: dict[str, list[str]] = {}
    for name, group in groups.items():
        edges[name] = []
        for dependency in group.depends_on:
            other_job, _, target = dependency.rpartition("/")
            if other_job and other_job != job:
                continue  # another job: whether it exists is a question to the cluster
            if target == name:
                tables[name].error("depends_on", "names the group itself")
            elif target not in groups:
                known = f"groups of this job: {', '.join(groups)}"
                hint = tables[name].errors.near(target, groups) or known
                tables[name].error("depends_on", f"the job has no group called {target}", hint)
            else:
                edges[name].append(target)
    if cycle := _cycle(edges):
        tables[cycle[0]].error("depends_on", f"is a cycle: {' → '.join(cycle)}")


def _services(groups: dict[str, GroupSpec], tables: dict[str, Table], job: str) -> None:
    """Services of this job that `env` names are in it. Whether others are is a question to the cluster."""
    spec = JobSpec(name=job, type=JobType.SERVICE, groups=groups)
    for name, group in groups.items():
        for variable, text in group.env_services.items():
            job_name, group_name, port = service_names.split(text, job) if text else ("", "", "")
            if not text or job_name != job:
                continue
            found = service_names.service_in(spec, group_name, port)
            if isinstance(found, service_names.NoAddress):
                near = tables[name].errors.near(group_name, groups)
                hint = "" if group_name in groups else near
                path = join(tables[name].at("env"), variable)
                tables[name].errors.add(join(path, "service"), found.text, hint)


def _partners(groups: dict[str, GroupSpec], tables: dict[str, Table]) -> None:
    """A group that has another one's network: that one has one of its own, and a task for each."""
    for name, group in groups.items():
        if not group.partner:
            continue
        partner, problem, hint = groups.get(group.partner), "", ""
        if partner is None:
            problem = f"the job has no group called {group.partner}"
            hint = tables[name].errors.near(group.partner, groups, f"{PARTNER_MODE}:")
        elif group.partner == name:
            problem = "names the group itself"
        elif partner.driver is DriverName.PROCESS or partner.docker.network_mode == "host":
            problem = f"{group.partner} has the network of its host"
            hint = 'write "host" here too'
        elif partner.partner:
            problem = f"{group.partner} has the network of {partner.partner}"
            hint = f'write "{PARTNER_MODE}:{partner.partner}"'
        elif group.everywhere != partner.everywhere:
            lone = name if group.everywhere else group.partner
            problem = f"of the two, only {lone} runs on every node"
            hint = "each task has the network of the one beside it: write everywhere = true in both"
        elif group.count > partner.count:
            problem = f"the group has {group.count} tasks, and {group.partner} has {partner.count}"
            hint = "each task has the network of the one in its slot: give both the same count"
        if problem:
            path = f"{tables[name].at('docker')}.network_mode"
            tables[name].errors.add(path, problem, hint)


def _cycle(edges: dict[str, list[str]]) -> list[str]:
    """Some cycle as [a, b, a], or []. Depth is bounded by GROUPS_MAX."""
    done: set[str] = set()
    path: list[str] = []

    def visit(name: str) -> list[str]:
        if name in path:
            return [*path[path.index(name) :], name]
        if name in done:
            return []
        path.append(name)
        for target in edges[name]:
            if found := visit(target):
                return found
        path.pop()
        done.add(name)
        return []

    for name in edges:
        if found := visit(name):
            return found
    return []


__all__ = ["BadConfig", "parse_json", "parse_toml", "parse_tree"]
