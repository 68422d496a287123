"""`cube volume`: where data is, who has a right to it, and its end, which only a person can ask for."""

from __future__ import annotations

import click

from cube.cli.confirm import confirm, yes_option
from cube.cli.context import Settings, command, group
from cube.cli.exits import CONFLICT, NOT_FOUND, USAGE, CommandError
from cube.cli.output import Style, age, answer, note, out, raw, table
from cube.client.client import Client
from cube.client.errors import ApiProblem
from cube.model.units import plural
from cube.model.views.nodes import NodeView
from cube.model.views.volumes import VolumeView

SHOWN_MAX = 3  # names of tasks in one row


@group("volume")
def volume() -> None:
    """Manage named volumes."""


@command("ls")
def volume_ls(settings: Settings) -> None:
    """List volumes with their nodes and users, including those that no longer belong to a job."""
    client = settings.client
    if settings.output == "json":
        raw(client.read_raw("/v1/volumes", limit="1000"))
        return
    volumes = client.volumes()
    left = left_over(client, client.nodes())
    if settings.output == "name":
        for name in dict.fromkeys([*(one.name for one in volumes), *(name for _, name in left)]):
            out(name)
        return
    style = Style(settings)
    rows = []
    for one in volumes:
        used = ", ".join(one.tasks[:SHOWN_MAX]) or "–"
        where = one.node_name
        if one.lost:
            where += f" ({style.state('lost')})"
        elif one.node_status != "ready":
            where += f" ({style.state(one.node_status)})"
        rows.append(
            [one.name, where, f"{one.job}.{one.group}.{one.slot}", used, age(one.created_at)]
        )
    rows += [[name, node.name, "–", "–", "–"] for node, name in left]
    if rows:
        table(["VOLUME", "NODE", "BELONGS TO", "USED BY", "AGE"], rows)
    else:
        note("no volumes")
    if left:
        several = "belongs to no job" if len(left) == 1 else "belong to no job"
        note(f"{plural(len(left), 'volume')} {several}. next: cube volume rm NAME")


def left_over(client: Client, nodes: list[NodeView]) -> list[tuple[NodeView, str]]:
    """What is on the disks and no slot's; once for each host. Nodes that cannot say are told of."""
    found: dict[tuple[str, str], NodeView] = {}
    for node in nodes:
        if node.status in ("down", "left"):
            note(f"note: {node.name} is {node.status}; its volumes are not listed")
            continue
        try:
            there = client.node_volumes(node.name)
        except ApiProblem as problem:
            if problem.code == "forbidden":  # an application's token sees only its jobs' volumes
                return []
            note(f"note: {node.name} did not list its volumes: {problem.detail}")
            continue
        host = node.http_address.rpartition(":")[0]
        for item in there.items:
            if not item.claims:
                found.setdefault((item.name, host), node)
    return [(node, name) for (name, _), node in sorted(found.items())]


@command("rm")
@click.argument("name", metavar="VOLUME")
@click.option(
    "--node", "node_name", metavar="NODE", help="The node, if several have a volume of this name."
)
@yes_option
def volume_rm(settings: Settings, name: str, node_name: str | None, yes: bool) -> None:
    """Permanently delete a volume that belongs to no job, with its data."""
    client = settings.client
    node_name = node_name or _where(client, name)
    where = f"{node_name}{settings.at_cluster}"
    if not yes and (owner := _owner(client, node_name, name)):
        what = f"volume {name} on {node_name} belongs to {owner}"
        hint = f"remove the job first: cube rm {owner.partition('.')[0]} (this keeps the volume's data)"
        raise CommandError(CONFLICT, what, hint=hint)
    confirm(f"permanently delete volume {name} on {where} with all its contents", yes=yes)
    answer(settings, client.remove_volume(node_name, name))
    note(f"deleted volume {name} on {node_name}. next: cube volume ls")


def _owner(client: Client, node: str, name: str) -> str:
    """Return a slot that has the volume, or ""."""
    claims = (
        claim for one in client.node_volumes(node).items if one.name == name for claim in one.claims
    )
    return next(claims, "")


def _where(client: Client, name: str) -> str:
    """The one node whose disk has it. Raises CommandError: none, several, or slots have it."""
    owned = [one for one in client.volumes() if one.name == name]
    places = [node.name for node, found in left_over(client, client.nodes()) if found == name]
    if len(places) == 1:
        return places[0]
    if len(places) > 1:
        raise CommandError(
            USAGE, f"{len(places)} nodes have a volume {name}; choose one",
            hint="\n".join(f"cube volume rm {name} --node {place}" for place in places),
        )  # fmt: skip
    if owned and owned[0].lost:
        what = f"volume {name} was lost with node {owned[0].node_name}"
        raise CommandError(NOT_FOUND, what, hint=f"cube volume recover {name} --empty")
    if owned:
        return owned[0].node_name  # the node says why not
    raise CommandError(NOT_FOUND, f"there is no volume {name}", hint="cube volume ls")


@command("recover")
@click.argument("names", nargs=-1, required=True, metavar="VOLUME...")
@click.option("--node", "node_name", metavar="NODE", help="The node that has the data now.")
@click.option("--empty", is_flag=True, help="Start with an empty volume, and give up the data.")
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
    """Let tasks start again whose volume was lost with its node.

    Use --node after the host has joined again, or after you have restored the data on another host.
    """
    if bool(node_name) == empty:
        each = f"cube volume recover {' '.join(names)}"
        raise CommandError(
            USAGE, "pass either --node or --empty", hint=f"{each} --node NODE\n{each} --empty"
        )
    client = settings.client
    volumes = [one for one in client.volumes() if one.lost]
    lost = [_find_lost(volumes, name, lost_with) for name in dict.fromkeys(names)]
    if node_name:
        _check_data_is_on(client, node_name, names)
    else:
        losses = [
            f"the data of {one.name}, which was on {one.node_name}, is abandoned" for one in lost
        ]
        confirm(
            f"start with {plural(len(lost), 'empty volume')}{settings.at_cluster}", losses, yes=yes
        )
    for one in lost:
        answer(settings, client.recover_volume(one.name, node_name or "", one.node_id))
        note(
            f"volume {one.name} is on {node_name}"
            if node_name
            else f"volume {one.name} starts empty"
        )
    job = lost[0].job
    note(
        f"next: cube restart {job}    (runs its migrations again)"
        if empty
        else f"next: cube ps {job}"
    )


def _find_lost(volumes: list[VolumeView], name: str, lost_with: str) -> VolumeView:
    found = {
        one.node_id: one
        for one in volumes
        if one.name == name and lost_with in ("", one.node_name, one.node_id)
    }
    if not found:
        raise CommandError(NOT_FOUND, f"there is no lost volume {name}", hint="cube volume ls")
    if len(found) > 1:
        hints = [f"--lost-with {one.node_id}    ({one.node_name})" for one in found.values()]
        what = f"volumes called {name} were lost with {len(found)} nodes; choose one"
        raise CommandError(USAGE, what, hint="\n".join(hints))
    return found.popitem()[1]


def _check_data_is_on(client: Client, node: str, names: tuple[str, ...]) -> None:
    """Raise CommandError if the node lacks a volume, because its engine would create an empty one."""
    wanted = [name for name in names if not name.startswith("/")]  # directories cannot be listed
    present = {item.name for item in client.node_volumes(node).items} if wanted else set()
    if missing := [name for name in wanted if name not in present]:
        label = f"cube.cluster={client.status().cluster_id}"
        raise CommandError(
            NOT_FOUND,
            f"{node} has no volume {missing[0]} of this cluster",
            "the tasks would start without their data",
            f"docker volume create --label {label} {missing[0]}    on {node}; then restore the data in it",
        )


for item in (volume_ls, volume_rm, volume_recover):
    volume.add_command(item)
