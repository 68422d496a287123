"""The `cube volume ls` command, which shows each volume's node, size, standby and last backup."""

import collections
import contextlib
import threading
import time
from collections.abc import Iterator, Mapping, Sequence

import msgspec

from cube.cli.backup_time import utc_time
from cube.cli.commands.volumes.salvage import abandoned_notes
from cube.cli.context import Settings, command
from cube.cli.forecasts import project_lines, read_projects
from cube.cli.output import Style, age, note, out, raw, table
from cube.client.client import Client
from cube.client.errors import ApiProblem, ClientError
from cube.data.specs.project_files import FILE_VOLUME_SUFFIX, main_volume
from cube.model.storage.operations import STAGING_PREFIX
from cube.model.units import format_size, listed, plural
from cube.model.views.nodes import NodeView
from cube.model.views.volumes import NodeVolumeView, SetAsideView, StandbyView, VolumeView

SHOWN_MAX = 3  # maximum number of task names in one row
NODES_TIMEOUT_S = 9.0  # slower nodes are left out; this exceeds a node's own limit for measuring
THREADS_MAX = 16
_HEADER = (
    "VOLUME",
    "NODE",
    "BELONGS TO",
    "USED BY",
    "SIZE",
    "STANDBY",
    "BACKUP",
    "IF THE NODE IS LOST",
    "AGE",
)


class Disk(msgspec.Struct):
    """A node's volumes and their sizes. If they could not be listed, `problem` explains why."""

    items: tuple[NodeVolumeView, ...] = ()
    sizes: dict[str, int] = {}
    unmeasured: tuple[str, ...] | None = None  # None unless the node was measured
    problem: str = ""


def read_disks(settings: Settings, nodes: Sequence[NodeView], *, measure: bool) -> dict[str, Disk]:
    """List the nodes' volumes in parallel, and return the results by node name.

    A node that does not respond in time gets a Disk with `problem` set.
    """
    disks = {
        node.name: Disk(problem=f"{node.name} did not list its volumes in time") for node in nodes
    }
    waiting = collections.deque(nodes)
    threads = [
        threading.Thread(target=_read_some, args=(settings, waiting, disks, measure), daemon=True)
        for _ in nodes[:THREADS_MAX]
    ]
    deadline = time.monotonic() + min(NODES_TIMEOUT_S, settings.timeout_s or NODES_TIMEOUT_S)
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(0.0, deadline - time.monotonic()))
    return dict(disks)


def _read_some(
    settings: Settings, waiting: collections.deque[NodeView], disks: dict[str, Disk], measure: bool
) -> None:
    with settings.another_client() as client, contextlib.suppress(IndexError):
        while waiting:
            node = waiting.popleft()  # raises IndexError if another thread took the last one
            name = node.name
            if node.status in ("down", "left"):
                disks[name] = Disk(problem=f"{name} is {node.status}; its disk was not read")
                continue
            try:
                disks[name] = disk = Disk(items=client.node_volumes(name).items)
            except ClientError as error:
                # An application's token sees only the volumes of its own jobs.
                is_app = isinstance(error, ApiProblem) and error.code == "forbidden"
                disks[name] = Disk(
                    problem="" if is_app else f"{name} did not list its volumes: {error}"
                )
                continue
            if measure:
                _measure(client, name, disk)


def _measure(client: Client, node: str, disk: Disk) -> None:
    disk.problem = f"{node} did not measure all of its volumes in time, so some sizes are missing"
    try:
        space = client.volume_space(node)
    except ClientError as error:
        is_refused = isinstance(error, ApiProblem) and error.code in ("forbidden", "refused")
        disk.problem = "" if is_refused else f"{node} did not measure its volumes: {error}"
        return
    disk.sizes = space.sizes
    disk.unmeasured = space.unmeasured
    if not space.unmeasured:
        disk.problem = ""


@command("ls")
def volume_ls(settings: Settings) -> None:
    """List volumes with their size, standby and last backup, and what would be lost with their node.

    The list includes volumes that no longer belong to a job, and data that was set aside.
    """
    client = settings.client
    volumes = client.volumes()
    nodes = client.nodes()
    disks = read_disks(settings, nodes, measure=settings.output != "name")
    set_aside: list[SetAsideView] = []
    with contextlib.suppress(ApiProblem):  # application tokens cannot list these
        set_aside = client.set_aside_volumes()
    others = _other_volumes(nodes, disks, set_aside)
    for disk in disks.values():
        if disk.problem:
            note(f"note: {disk.problem}")
    if settings.output == "json":
        raw(msgspec.json.encode(_document(volumes, others, set_aside, disks)))
        return
    if settings.output == "name":
        for name in dict.fromkeys(
            [*(one.name for one in volumes), *(one.reference or one.name for _, one in others)]
        ):
            out(name)
        return
    style = Style(settings)
    by_place: dict[tuple[str, str], list[VolumeView]] = {}
    for volume in volumes:  # the API lists a volume once for each slot that mounts it
        by_place.setdefault((volume.name, volume.node_id), []).append(volume)
    rows = [_row(style, slots, disks) for slots in by_place.values()]
    rows += [_other_row(node, item, disks) for node, item in others]
    rows += [_set_aside_row(copy, disks) for copy in set_aside]
    if not rows:
        note("no volumes")
        return
    table(_HEADER, rows, spare=("AGE", "USED BY", "BELONGS TO"))
    _print_advice(settings, volumes, [item for _, item in others])
    if any(copy.lossless for copy in set_aside):
        note("a database's old copy is reused for its standby, unless it may be damaged or newer")
    for line in abandoned_notes(set_aside):
        note(line)
    if any(copy.expires_at is None and not copy.abandoned_by for copy in set_aside):
        note("data that was set aside is kept until you run: cube volume rm NAME --node NODE")


def _other_volumes(
    nodes: Sequence[NodeView], disks: Mapping[str, Disk], set_aside: Sequence[SetAsideView]
) -> list[tuple[str, NodeVolumeView]]:
    """Return (node name, volume) pairs for the volumes that belong to no single task slot.

    Data that a move or restore set aside is excluded. If several nodes share a host, each volume is
    listed only once.
    """
    hosts = {node.name: node.http_address.rpartition(":")[0] for node in nodes}
    skipped = {(copy.name, hosts.get(copy.node_name)) for copy in set_aside}
    found: dict[tuple[str, str], tuple[str, NodeVolumeView]] = {}
    for node, host in hosts.items():
        for item in disks[node].items:
            is_for_groups = all(claim.count(".") == 1 for claim in item.claims)
            # Of the nodes that share an engine, only one knows a restored volume's own name.
            is_better = (item.name, host) not in found or item.reference not in ("", item.name)
            if item.name.startswith(STAGING_PREFIX):
                continue  # Cube removes its temporary volumes automatically
            if is_for_groups and is_better and (item.name, host) not in skipped:
                found[item.name, host] = node, item
    return [found[key] for key in sorted(found)]


def _document(
    volumes: Sequence[VolumeView],
    others: Sequence[tuple[str, NodeVolumeView]],
    set_aside: Sequence[SetAsideView],
    disks: Mapping[str, Disk],
) -> dict[str, object]:
    """Build the `-o json` output, adding each volume's size (null if unknown) to its API view."""

    def sized(view: msgspec.Struct, node: str, engine_name: str) -> dict[str, object]:
        size_bytes = disks.get(node, Disk()).sizes.get(engine_name)
        return {**msgspec.structs.asdict(view), "node_name": node, "size_bytes": size_bytes}

    return {
        "items": [
            sized(one, one.node_name, "" if one.lost else one.engine_name)
            | {"loss": _loss_code(one)}
            for one in volumes
        ],
        "others": [sized(one, node, one.name) for node, one in others],
        "set_aside": [sized(one, one.node_name, one.name) for one in set_aside],
    }


def _loss_code(volume: VolumeView) -> str:
    if volume.unchanged or (volume.standby is not None and volume.standby.in_sync):
        return "nothing"
    if volume.is_standby_newest:
        return "since_standby"
    return "everything" if volume.backup is None else "since_backup"


def _size(disks: Mapping[str, Disk], node: str, engine_name: str) -> str:
    size_bytes = disks.get(node, Disk()).sizes.get(engine_name)
    return "–" if size_bytes is None else format_size(size_bytes)


def _file_label(volume: str, label: str) -> str:
    """Return `label` if the volume holds a single file, or "" otherwise.

    Such a volume's name is not needed, because commands handle it with the rest of its project.
    """
    return label if volume.endswith(FILE_VOLUME_SUFFIX) else ""


def _row(style: Style, slots: Sequence[VolumeView], disks: Mapping[str, Disk]) -> list[str]:
    volume = slots[0]
    owner = f"{volume.job}.{volume.group}.{volume.slot}"
    if len(slots) > 1:
        owner = listed(sorted({one.job for one in slots}), SHOWN_MAX)
    where = volume.node_name
    if volume.lost:
        where += f" ({style.state('lost')})"
    elif volume.missing:
        where += " (data missing)"
    elif volume.node_status != "ready":
        where += f" ({style.state(volume.node_status)})"
    backup = "–"
    loss = "lose everything"
    if volume.name.startswith("/"):
        backup = "not covered"
    elif volume.backup is not None and volume.lost:
        # A restored cluster does not know of backups that are newer than its state.
        backup = f"at most {age(volume.backup.at)} old"
        loss = f"lose at most the last {age(volume.backup.at)}"
    elif volume.backup is not None:
        backup = f"{age(volume.backup.at)} old"
        loss = f"lose the last {age(volume.backup.at)}"
    elif volume.backup_interval:
        backup = "none yet"
    if volume.wal_archived:
        loss = "lose about the last minute"
    if volume.backup is not None and volume.backups_on_host:
        loss = "may lose everything, with its backups"
    if volume.backup_failure is not None:
        backup += f" (last attempt {style.state('failed')})"
    if (standby := volume.standby) is not None and volume.is_standby_newest:
        loss = _standby_loss(standby, volume.save_period)
    if standby is not None and standby.unprotected_since and not standby.outlook:
        loss = f"unprotected since {utc_time(standby.unprotected_since)}"
    return [
        _file_label(volume.name, volume.label) or volume.name,
        where,
        owner,
        listed([task for one in slots for task in one.tasks], SHOWN_MAX) or "–",
        "–" if volume.lost else _size(disks, volume.node_name, volume.engine_name),
        _standby_cell(style, volume.standby),
        backup,
        "lose nothing" if volume.unchanged else loss,
        age(volume.created_at),
    ]


def _standby_cell(style: Style, standby: StandbyView | None) -> str:
    if standby is None:
        return "–"
    if not standby.node:
        return "no node"
    text = f"{standby.copy_node}, {age(standby.good_until)} old"
    if standby.in_sync:
        lag = f", {format_size(standby.lag_bytes)} to replay" if standby.lag_bytes else ""
        text = f"{standby.copy_node}, in sync{lag}"
    elif standby.reason and standby.status == "starting":
        text = standby.reason
    elif standby.reason and not standby.outlook:
        text = f"{standby.node}, not in sync"
    elif standby.good_until is None:
        text = f"{standby.node}, no copy yet"
    is_behind = standby.status in ("failing", "late") and not standby.outlook
    return f"{text} ({style.state(standby.status)})" if is_behind else text


def _standby_loss(standby: StandbyView, save_period_s: float) -> str:
    """Say what a failover would give up, and who starts it."""
    unsaved = f", and up to {save_period_s:g}s unsaved" if save_period_s else ""
    if standby.outlook and not standby.in_sync:  # the loss no longer grows with the age
        return f"lose writes after {utc_time(standby.good_until)}{unsaved}"
    who = "fails over automatically" if standby.automatic else "Cube asks first"
    if not standby.keeps_quorum:
        who = "quorum would be lost, so no failover"
    if standby.in_sync:
        return "in sync: lose nothing" + ("" if standby.automatic else f"; {who}")
    return f"lose the last {age(standby.good_until)}{unsaved}; {who}"


def _other_row(node: str, item: NodeVolumeView, disks: Mapping[str, Disk]) -> list[str]:
    owners = ", ".join(item.claims[:SHOWN_MAX])
    backup = "not covered" if item.claims else "–"
    loss = "lose everything" if item.claims else "–"
    size = _size(disks, node, item.name)
    return [item.reference or item.name, node, owners or "–", "–", size, "–", backup, loss, "–"]


def _set_aside_row(copy: SetAsideView, disks: Mapping[str, Disk]) -> list[str]:
    size = _size(disks, copy.node_name, copy.name)
    disk = disks.get(copy.node_name, Disk())
    is_gone = disk.unmeasured is not None and copy.name not in (*disk.sizes, *disk.unmeasured)
    needs_name = not (copy.abandoned_by or copy.expires_at)  # for cube volume rm
    label = "" if needs_name else _file_label(copy.volume, copy.label)
    name = f"{label or copy.reference} (set aside{', but deleted in Docker' * is_gone})"
    return [name, copy.node_name, "–", "–", size, "–", "–", "–", age(copy.at)]


def _print_advice(
    settings: Settings, volumes: Sequence[VolumeView], others: Sequence[NodeVolumeView]
) -> None:
    named = [volume for volume in volumes if not volume.name.startswith("/")]
    if len(named) < len(volumes):
        note("not covered: host directories are not moved or backed up; see cube volume import")
    if any(item.claims for item in others):
        note("not covered: volumes of groups that run on every node are not moved or backed up")
    failures = {volume.name: volume.backup_failure for volume in named if volume.backup_failure}
    for failure in list(failures.values())[:SHOWN_MAX]:
        note(f"{failure.what}: {failure.why}")
    for line in standby_notes(named)[:SHOWN_MAX]:
        note(line)
    for line in project_lines(read_projects(settings.client, {one.job for one in volumes})):
        note(line)
    if named and not settings.client.settings().volume_repository:
        note("backups are off. next: cube cluster settings volume_repository=ADDRESS")
    if unowned := sum(not item.claims for item in others):
        verb = "belongs" if unowned == 1 else "belong"
        note(f"{plural(unowned, 'volume')} {verb} to no job. to delete one: cube volume rm NAME")


def standby_notes(volumes: Sequence[VolumeView]) -> list[str]:
    """Return distinct notes about the volumes' failovers and standbys, most urgent first."""
    return list(dict.fromkeys(_standby_advice(volumes)))


def _standby_advice(volumes: Sequence[VolumeView]) -> Iterator[str]:
    # All volumes in a set have the same standby, so the last volume represents the set.
    files_first = sorted(volumes, key=lambda one: not one.name.endswith(FILE_VOLUME_SUFFIX))
    by_set = {(one.job, one.node_id, one.standby): one for one in files_first}
    standbys = [(one, one.standby) for one in by_set.values() if one.standby is not None]
    for volume, standby in standbys:
        if standby.outlook:
            action = "history" if volume.operation else "failover"
            next_command = f"cube volume {action} {volume.name}@{volume.node_name}"
            yield f"{volume.name}: {standby.outlook}. next: {next_command}"
    for volume in volumes:
        if (failover := volume.failover) is not None:
            reference = f"{main_volume(failover.volumes)}@{volume.node_name}"
            yield f"{failover.summary}. next: cube volume ack {failover.project or reference}"
    for volume, standby in standbys:
        if standby.problem and not standby.outlook:
            yield f"the standby of volume {volume.name} has a problem: {standby.problem}"
