"""Parse job files into a JobSpec. Invalid input raises a BadConfig that lists every error."""

import msgspec

from cube.jobfile.cron import read_cron
from cube.jobfile.group import read_group
from cube.jobfile.keys import JOB, NAME, NAME_ACCEPTED
from cube.jobfile.middlewares import check_proxy_load
from cube.jobfile.standbys import check_project, with_leases
from cube.jobfile.volumes import read_volumes
from cube.model.errors import BadConfig
from cube.model.job import (
    CONDITIONS_MAX,
    COUNT_MAX,
    GROUPS_MAX,
    JOB_BYTES_MAX,
    PARTNER_MODE,
    PLAIN_JOB_BYTES_MAX,
    RANGE_PORTS_MAX,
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
from cube.model.parsing.tree_reader import Errors, Table, as_text, join, kind, text_problem
from cube.model.parsing.tree_text import json_tree, toml_tree
from cube.model.spelling import JOB_FILE, Spelling

META_MAX = 64
META_KEY_CHARS_MAX = 128

_SYNONYMS = {"group": "groups", "kind": "type", "id": "name", "tasks": "groups", "labels": "meta"}


def parse_toml(data: bytes) -> JobSpec:
    """Parse a TOML job file. Raise BadConfig listing all errors."""
    return parse_tree(toml_tree(data))


def parse_json(data: bytes) -> JobSpec:
    """Parse a JSON job document. Raise BadConfig listing all errors."""
    return parse_tree(json_tree(data))


def parse_tree(tree: object, spelling: Spelling = JOB_FILE) -> JobSpec:
    """Parse a job from a tree of dicts, lists and scalars. Raise BadConfig listing all errors."""
    errors = Errors(spelling)
    spec = read_job(Table(errors, "", tree))
    errors.raise_if_any()
    size = len(msgspec.json.encode(spec))
    rest = size - sum(len(msgspec.json.encode(group.env)) for group in spec.groups.values())
    if size > JOB_BYTES_MAX:
        errors.add("", f"the encoded job is {size} bytes; the maximum is {JOB_BYTES_MAX}")
    elif rest > PLAIN_JOB_BYTES_MAX:
        problem = f"the encoded job is {rest} bytes without its environment variables"
        errors.add("", f"{problem}; the maximum is {PLAIN_JOB_BYTES_MAX}")
    errors.raise_if_any()
    return spec


def read_job(root: Table) -> JobSpec:
    """Parse a job, recording every error in `root`."""
    name = JOB.read(root, "name")
    type_ = JOB.read(root, "type")
    tables: dict[str, Table] = {}
    fields = JOB.read_all(
        root,
        name=name,
        type=type_,
        meta=lambda: _meta(root.table("meta")),
        cron=lambda: _cron(root, type_),
        groups=lambda: _groups(root, type_, name, tables),
        volumes={},
    )
    fields["volumes"] = read_volumes(root.table("volumes"), fields["groups"])
    job = with_leases(JobSpec(**fields), tables, root.errors)
    for group_name, group in job.groups.items():
        if job.cron is not None and job.cron.overlap is Overlap.ALLOW and group.at_most_one:
            overlap = root.spelling.pair(root.spelling.path("cron.overlap"), '"allow"')
            root.errors.add(
                f"groups.{group_name}.at_most_one",
                f"conflicts with {overlap}, which briefly runs two tasks",
            )
    check_project(job, root)
    check_proxy_load(root, job.groups.values())
    root.close(_SYNONYMS)
    return job


def _meta(table: Table) -> dict[str, str]:
    meta: dict[str, str] = {}
    for key, value in table.entries(META_MAX, "entries"):
        text = as_text(value)
        if problem := text_problem(key, chars_max=META_KEY_CHARS_MAX):
            table.error(key, f"the key {problem}")
        elif text is None:
            table.error(key, f"must be text, not {kind(value)}")
        elif problem := text_problem(text, lines=True):
            table.error(key, problem)
        else:
            meta[key] = text
    return meta


def _cron(root: Table, type_: JobType) -> CronSpec | None:
    has_cron = root.has("cron")
    if not root.ok("type"):
        return None
    if type_ is not JobType.CRON:
        if has_cron:
            hint = (
                f"to schedule a single service, set {root.spelling.group('NAME', 'cron')} instead"
            )
            root.error("cron", f'applies only to jobs of type "cron", not {type_.value}', hint)
        return None
    if not has_cron:
        spelling = root.spelling
        cron_type = spelling.pair(spelling.path("type"), '"cron"')
        example = spelling.pair(spelling.path("cron.schedule"), '"*/5 * * * *"')
        root.error("cron", f"is required by {cron_type}", f"write {example}")
        return None
    return read_cron(root.table("cron"))


def _groups(
    root: Table, type_: JobType, job: str, tables: dict[str, Table]
) -> dict[str, GroupSpec]:
    """Parse the job's groups, and add the table of each to `tables`."""
    table = root.table("groups")
    groups: dict[str, GroupSpec] = {}
    for name, tree in table.entries(GROUPS_MAX, "groups"):
        if not NAME.fullmatch(name):
            table.error(name, "is not a valid group name", NAME_ACCEPTED)
            continue
        tables[name] = table.inner(name, tree)
        groups[name] = read_group(tables[name], type_)
    if not root.has("groups") or (root.ok("groups") and not groups and table.is_empty):
        root.error("groups", "at least one group is required", "add a [groups.NAME] table")
    _check_limits(groups, table)
    _check_fixed_ports(groups, table)
    _check_unique_names(groups, tables)
    _check_dependencies(groups, tables, job)
    _check_service_references(groups, tables, job)
    _check_shared_networks(groups, tables)
    return groups


def _check_limits(groups: dict[str, GroupSpec], table: Table) -> None:
    """Check the job-wide limits that bound the leader's scheduling work."""
    count = sum(
        group.autoscale.max if group.autoscale else group.count for group in groups.values()
    )
    if count > COUNT_MAX:
        table.errors.add(table.path, f"have {count} tasks in total; the maximum is {COUNT_MAX}")
    rules: list[Constraint | Affinity] = []
    for group in groups.values():
        rules += [*group.placement.constraints, *group.placement.affinities]
    if len(rules) > CONDITIONS_MAX:
        table.errors.add(
            table.path,
            f"have {len(rules)} constraints and affinities in total; the maximum is {CONDITIONS_MAX}",
        )
    matched = {
        str(condition.value) for condition in rules if condition.operator is Operator.MATCHES
    }
    if sum(map(patterns.steps_of, sorted(matched))) > patterns.STEPS_MAX:
        table.errors.add(
            table.path,
            "have regular expressions whose combined size is too large",
            "use fewer repetitions, or use ==",
        )


def _check_fixed_ports(groups: dict[str, GroupSpec], table: Table) -> None:
    """Check that no fixed host port is requested twice in the job."""
    counts = [port.count for group in groups.values() for port in group.ports.values()]
    if sum(count for count in counts if count > 1) > RANGE_PORTS_MAX:
        problem = f"have more than {RANGE_PORTS_MAX} ports in port ranges"
        table.errors.add(table.path, problem, "shorten the ranges")
        return
    owners: dict[tuple[int, Protocol], str] = {}
    for group_name, group in groups.items():
        for port_name, port in group.ports.items():
            path = f"{table.at(group_name)}.ports.{port_name}"
            for key, number, hint in (
                ("host", port.host, "choose another host port"),
                ("publish", port.publish, "publish a different port"),
            ):
                numbers = port.numbers(number)
                clash = next((n for n in numbers if (n, port.protocol) in owners), 0)
                owner = owners.get((clash, port.protocol))
                if owner == path:
                    hint = "remove host: a published port is already open on every node"
                    table.errors.add(f"{path}.{key}", "is the same as the host port", hint)
                elif owner:
                    other = table.spelling.path(owner)
                    taken = f"{clash}/{port.protocol.value} is already used by {other}"
                    table.errors.add(f"{path}.{key}", taken, hint)
                else:
                    owners.update({(n, port.protocol): path for n in numbers})


def _check_unique_names(groups: dict[str, GroupSpec], tables: dict[str, Table]) -> None:
    """Check that each alias and ingress site refers to only one group.

    Host names are compared case-insensitively.
    """
    names = {name: name for name in groups}
    sites: dict[str, str] = {}
    for name, group in groups.items():
        for key, wanted, owners in (
            ("aliases", [alias.lower() for alias in group.aliases], names),
            ("ingress", group.site_names, sites),
        ):
            for value in wanted:
                owner = owners.setdefault(value, name)
                if owner != name:
                    tables[name].error(key, f"{value} is already used by group {owner}")
                elif value == name and key == "aliases":
                    tables[name].error(key, f"{value} is the group's own name", "remove it")


def _check_dependencies(groups: dict[str, GroupSpec], tables: dict[str, Table], job: str) -> None:
    edges: dict[str, list[str]] = {}
    for name, group in groups.items():
        edges[name] = []
        for dependency in group.depends_on:
            other_job, _, target = dependency.rpartition("/")
            if other_job and other_job != job:
                continue  # only the cluster can check that another job exists
            if target == name:
                tables[name].error("depends_on", "a group cannot refer to itself")
            elif target not in groups:
                known = f"the job's groups: {', '.join(groups)}"
                hint = tables[name].errors.name_hint(target, groups) or known
                tables[name].error("depends_on", f"the job has no group named {target}", hint)
            elif groups[target].cron:
                problem = f"{target} runs on a schedule, so nothing can wait for it"
                tables[name].error("depends_on", problem, f"remove {target} from depends_on")
            else:
                edges[name].append(target)
    if cycle := _find_cycle(edges):
        tables[cycle[0]].error("depends_on", f"forms a cycle: {' → '.join(cycle)}")


def _check_service_references(
    groups: dict[str, GroupSpec], tables: dict[str, Table], job: str
) -> None:
    """Check that references in `env` to this job's services are valid.

    References to other jobs can only be checked by the cluster.
    """
    spec = JobSpec(name=job, type=JobType.SERVICE, groups=groups)
    for name, group in groups.items():
        for variable, text in group.env_services.items():
            job_name, group_name, port = service_names.split(text, job) if text else ("", "", "")
            if not text or job_name != job:
                continue
            found = service_names.service_in(spec, group_name, port)
            if isinstance(found, service_names.NoAddress):
                near = tables[name].errors.name_hint(group_name, groups)
                hint = "" if group_name in groups else near
                path = join(tables[name].at("env"), variable)
                tables[name].errors.add(join(path, "service"), found.text, hint)


def _check_shared_networks(groups: dict[str, GroupSpec], tables: dict[str, Table]) -> None:
    """Validate groups that share another group's network.

    The group that provides the network must not itself share another group's network. It must also
    have a matching task for each task of the sharing group.
    """
    for name, group in groups.items():
        if not group.partner:
            continue
        partner = groups.get(group.partner)
        problem = ""
        hint = ""
        spelling = tables[name].spelling
        mode = "service" if spelling.is_compose else PARTNER_MODE
        if partner is None:
            problem = f"the job has no group named {group.partner}"
            hint = tables[name].errors.name_hint(group.partner, groups, f"{mode}:")
        elif group.partner == name:
            problem = "a group cannot refer to itself"
        elif partner.driver is DriverName.PROCESS or partner.docker.network_mode == "host":
            problem = f"{group.partner} uses the host's network"
            hint = 'write "host" here too'
        elif partner.cron:
            problem = f"{group.partner} runs on a schedule, so it usually has no network"
        elif partner.partner:
            problem = f"{group.partner} shares the network of {partner.partner}"
            hint = f'write "{mode}:{partner.partner}"'
        elif group.everywhere != partner.everywhere:
            lone = name if group.everywhere else group.partner
            problem = f"{lone} runs on every node, but the other group does not"
            hint = f"set {spelling.everywhere} in both groups, because their tasks share networks in pairs"
        elif group.autoscale or partner.autoscale:
            problem = f"{name if group.autoscale else group.partner} is autoscaled"
            hint = "give both groups a fixed count, because their tasks share networks in pairs"
        elif group.count > partner.count:
            problem = (
                f"the group has {group.count} tasks, but {group.partner} has only {partner.count}"
            )
            hint = "give both groups the same count, because their tasks share networks in pairs"
        if problem:
            path = f"{tables[name].at('docker')}.network_mode"
            tables[name].errors.add(path, problem, hint)


def _find_cycle(edges: dict[str, list[str]]) -> list[str]:
    """Return a dependency cycle, such as [a, b, a], or an empty list if there is no cycle.

    GROUPS_MAX limits the recursion depth.
    """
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
