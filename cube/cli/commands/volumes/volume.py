"""The `cube volume` commands, which list, delete and recover volumes.

A volume is deleted only when a user requests it.
"""

import contextlib

import click

from cube.cli.backup_time import diverged_warnings, restore_hints
from cube.cli.commands.volumes import archives, data, failover, salvage, verify
from cube.cli.commands.volumes.listing import read_disks, volume_ls
from cube.cli.confirm import announce_and_confirm, confirm, yes_option
from cube.cli.context import Settings, command, group
from cube.cli.exits import CONFLICT, NOT_FOUND, USAGE, CommandError
from cube.cli.output import note, print_json_result
from cube.client.client import Client
from cube.client.errors import ApiProblem
from cube.data.explain.failures import describe_set_aside
from cube.data.volumes.claims import release_hint
from cube.model.storage.operations import COPY_SEPARATOR
from cube.model.units import plural
from cube.model.views.volumes import AbandonedCopies, NodeVolumeView, VolumeView


@group("volume")
def volume() -> None:
    """Manage named volumes."""


@command("rm")
@click.argument("name", metavar="VOLUME")
@click.option(
    "--node", "node_name", metavar="NODE", help="The node, if several have a volume of this name."
)
@click.option(
    "--abandoned",
    is_flag=True,
    help="Delete only the copies left by failovers of a volume or project.",
)
@yes_option
def volume_rm(
    settings: Settings, name: str, node_name: str | None, abandoned: bool, yes: bool
) -> None:
    """Permanently delete an unused volume and its data.

    The volume's name refers only to its current data. Old copies that a move, restore or failover
    set aside have their own names, which `cube volume ls` shows.
    """
    if abandoned:
        _remove_abandoned(settings, name, node_name, yes=yes)
        return
    client = settings.client
    node_name = node_name or _node_with_volume(settings, name)
    where = f"{node_name}{settings.at_cluster}"
    with salvage.reaching(node_name, name):
        owner = "" if yes else _owner(client, node_name, name)
    if owner:
        what = f"volume {name} on {node_name} belongs to {owner}"
        raise CommandError(CONFLICT, what, hint=release_hint(owner, name, node_name))
    action = f"permanently delete volume {name} on {where} and all its contents"
    confirm(action, () if yes else _diverged_warnings(client, node_name, name), yes=yes)
    with salvage.reaching(node_name, name):
        removed = client.remove_volume(node_name, name)
    print_json_result(settings, removed)
    note(f"deleted volume {name} on {node_name}. next: cube volume ls")


def _remove_abandoned(settings: Settings, name: str, node: str | None, *, yes: bool) -> None:
    client = settings.client
    copies = [
        copy for copy in client.abandoned_copies(name).items if node in (None, copy.node_name)
    ]
    where = f" on {node}" if node else ""
    if not copies:
        what = f"no failover has left a copy of {name}{where}"
        raise CommandError(NOT_FOUND, what, hint="cube volume ls")
    losses = salvage.deletion_losses(copies)
    if unsalvaged := salvage.salvage_note(name, copies):
        losses.append(f"warning: {unsalvaged}")
    what = f"the abandoned copies of {name}{where}"
    announce_and_confirm(f"permanently delete {what}{settings.at_cluster}", losses, yes=yes)
    # Start with the ready nodes, so that their space is freed even if another host is dead.
    ready = salvage.ready_nodes(client)
    salvage.delete_copies(client, sorted(copies, key=lambda copy: copy.node_name not in ready))
    print_json_result(settings, AbandonedCopies(tuple(copies)))
    note("next: cube volume ls")


def _diverged_warnings(client: Client, node: str, name: str) -> list[str]:
    """Return warnings if the volume is data that a failover set aside."""
    with contextlib.suppress(ApiProblem):  # application tokens cannot list set-aside data
        copies = [one for one in client.set_aside_volumes() if one.node_name == node]
        return diverged_warnings([one for one in copies if name in (one.reference, one.name)])
    return []


def _owner(client: Client, node: str, name: str) -> str:
    """Return the name of a task slot that owns the volume, or "" if the volume has no owner."""
    found = [item for item in client.node_volumes(node).items if _is_called(item, name)]
    return next((claim for item in found for claim in item.claims), "")


def _is_called(item: NodeVolumeView, name: str) -> bool:
    is_by_id = item.name == name and COPY_SEPARATOR in name
    return is_by_id or (item.reference or item.name) == name


def _nodes_with_volume(
    settings: Settings, name: str, owned: list[VolumeView]
) -> tuple[list[str], bool]:
    """Return the sorted names of the nodes that have the volume, and True if all disks were read.

    A node that does not respond is included if the cluster has a record of its volume.
    Nodes on one host may share an engine, so a copy that they all list counts only once.
    """
    client = settings.client
    nodes = client.nodes()
    retired = []
    set_aside = []
    with contextlib.suppress(ApiProblem):  # application tokens cannot list set-aside data
        retired, set_aside = client.volumes(retired=True), client.set_aside_volumes()
    places = {one.node_name for one in (*owned, *retired) if one.name == name and not one.lost}
    places |= {one.node_name for one in set_aside if one.reference == name}
    disks = read_disks(settings, nodes, measure=False)
    holders: dict[tuple[str, str], str] = {}
    for node in sorted(nodes, key=lambda node: (node.name not in places, node.name)):
        if problem := disks[node.name].problem:
            note(f"note: {problem}")
        for item in disks[node.name].items:
            if _is_called(item, name):
                holders.setdefault((node.http_address.rpartition(":")[0], item.name), node.name)
    return sorted(places.union(holders.values())), not any(one.problem for one in disks.values())


def _node_with_volume(settings: Settings, name: str) -> str:
    """Return the name of the node that has the volume.

    Raise CommandError if the volume does not exist, was lost, or exists on several nodes.
    """
    owned = [item for item in settings.client.volumes() if item.name == name]
    places, is_complete = _nodes_with_volume(settings, name, owned)
    if len(places) == 1:
        return places[0]
    if len(places) > 1:
        raise CommandError(
            USAGE,
            f"{len(places)} nodes have a volume named {name}; choose one",
            hint="\n".join(f"cube volume rm {name} --node {place}" for place in places),
        )
    if owned:
        what = f"volume {name} was lost with node {owned[0].node_name}"
        raise CommandError(NOT_FOUND, what, hint=f"cube volume recover {name} --empty")
    where = "" if is_complete else " on the nodes that responded"
    raise CommandError(NOT_FOUND, f"there is no volume {name}{where}", hint="cube volume ls")


@command("recover")
@click.argument("names", nargs=-1, required=True, metavar="VOLUME...")
@click.option("--node", "node_name", metavar="NODE", help="The node that has the data now.")
@click.option("--empty", is_flag=True, help="Start with an empty volume, and abandon the data.")
@click.option(
    "--lost-with", metavar="NAME", default="", help="The removed node, if several had this volume."
)
@yes_option
def volume_recover(
    settings: Settings,
    names: tuple[str, ...],
    node_name: str | None,
    empty: bool,
    lost_with: str,
    yes: bool,
) -> None:
    """Recover a lost volume so that its tasks can start again.

    Use --node after the volume's host has rejoined, or after you have restored the data on another
    host. --empty also works for a volume that was deleted or emptied on its node.
    """
    if bool(node_name) == empty:
        each = f"cube volume recover {' '.join(names)}"
        raise CommandError(
            USAGE, "pass either --node or --empty", hint=f"{each} --node NODE\n{each} --empty"
        )
    client = settings.client
    volumes = [item for item in client.volumes() if item.lost or (empty and item.missing)]
    if unused := set(names).difference(item.name for item in volumes):
        # A deploy may be about to mount a lost volume that no service uses now.
        volumes += [
            item for item in client.volumes(retired=True) if item.lost and item.name in unused
        ]
    if unknown := set(names).difference(item.name for item in volumes):
        _refuse_set_aside(client, unknown)
    lost = [_find_lost(volumes, name, lost_with) for name in dict.fromkeys(names)]
    if node_name:
        _check_data_is_on(client, node_name, tuple(item.engine_name or item.name for item in lost))
    else:
        losses = [
            f"the data in {item.name}, which was on {item.node_name}, will be abandoned"
            for item in lost
        ]
        losses += restore_hints(lost)
        for hint in restore_hints(lost) if yes else ():
            note(hint)
        confirm(
            f"start with {plural(len(lost), 'empty volume')}{settings.at_cluster}", losses, yes=yes
        )
    for item in lost:
        print_json_result(settings, client.recover_volume(item.name, node_name or "", item.node_id))
        note(
            f"volume {item.name} is on {node_name}"
            if node_name
            else f"volume {item.name} will start empty"
        )
    job = lost[0].job
    note(
        f"next: cube restart {job}    (runs its migrations again)"
        if empty
        else f"next: cube ps {job}"
    )


def _refuse_set_aside(client: Client, names: set[str]) -> None:
    """Raise CommandError if one of the names refers to data that was set aside."""
    with contextlib.suppress(ApiProblem):  # application tokens cannot list set-aside data
        for copy in client.set_aside_volumes():
            if copy.reference in names:
                what, hint = describe_set_aside(copy)
                raise CommandError(CONFLICT, what, hint=hint)


def _find_lost(volumes: list[VolumeView], name: str, lost_with: str) -> VolumeView:
    name, _, at = name.partition("@")
    lost_with = lost_with or at
    by_node = {
        item.node_id: item
        for item in volumes
        if item.name == name and lost_with in ("", item.node_name, item.node_id)
    }
    if not by_node:
        raise CommandError(NOT_FOUND, f"there is no lost volume {name}", hint="cube volume ls")
    if len(by_node) > 1:
        hints = [f"--lost-with {item.node_id}    ({item.node_name})" for item in by_node.values()]
        what = f"volumes named {name} were lost with {len(by_node)} nodes; choose one"
        raise CommandError(USAGE, what, hint="\n".join(hints))
    return by_node.popitem()[1]


def _check_data_is_on(client: Client, node: str, names: tuple[str, ...]) -> None:
    """Raise CommandError if a volume is missing from the node, since Docker would create an empty
    volume.
    """
    # Skip host directories, because a node's volume listing does not include them.
    wanted = [name for name in names if not name.startswith("/")]
    present = {item.name for item in client.node_volumes(node).items} if wanted else set()
    if missing := [name for name in wanted if name not in present]:
        label = f"cube.cluster={client.status().cluster_id}"
        raise CommandError(
            NOT_FOUND,
            f"{node} has no volume {missing[0]} that belongs to this cluster",
            "the tasks would start without their data",
            f"docker volume create --label {label} {missing[0]}    on {node}; then restore "
            "the data into it",
        )


for item in (
    volume_ls,
    data.volume_move,
    data.volume_backup,
    data.volume_history,
    data.volume_restore,
    verify.volume_verify,
    data.volume_undo,
    archives.volume_import,
    archives.volume_export,
    failover.volume_failover,
    salvage.volume_salvage,
    failover.volume_ack,
    data.volume_cancel,
    volume_rm,
    volume_recover,
):
    volume.add_command(item)
