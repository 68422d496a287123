"""The `cube node` commands, which list, inspect, label and remove nodes."""

import contextlib

import click
import msgspec

from cube.cli.backup_time import diverged_warnings, restore_hints
from cube.cli.commands.nodes.drain import node_drain, node_undrain
from cube.cli.commands.nodes.gc import node_gc
from cube.cli.confirm import announce_and_confirm, confirm, yes_option
from cube.cli.context import Settings, command, group
from cube.cli.exits import USAGE, CommandError, clean
from cube.cli.output import Style, age, listing, note, out, print_json_result, raw, table
from cube.client.client import Client
from cube.model.parsing.addresses import with_host
from cube.model.resources import DISK_FACT, DISK_SHORT
from cube.model.units import format_size, listed, plural
from cube.model.views.nodes import NodeView

VOLUMES_NAMED_MAX = 5
STILL_RUNNING = (
    "its tasks will be replaced immediately, even with at_most_one; turn the host off if you can"
)


@group("node", invoke_without_command=True)
@click.pass_context
def node(ctx: click.Context) -> None:
    """Manage the cluster's nodes."""
    # `cube node` without a subcommand lists the nodes, as in the book "Build an Orchestrator in
    # Go".
    if ctx.invoked_subcommand is None:
        settings = ctx.find_object(Settings)
        assert settings is not None
        _list(settings)


@command("ls")
def node_ls(settings: Settings) -> None:
    """List nodes."""
    _list(settings)


def _list(settings: Settings) -> None:
    client = settings.client
    nodes = listing(settings, client, "/v1/nodes", client.nodes)
    if nodes is not None:
        print_nodes(settings, nodes)


def print_nodes(settings: Settings, nodes: list[NodeView]) -> None:
    """Print a table with one row per node."""
    style = Style(settings)
    wide = settings.output == "wide"
    header = [
        "NODE",
        "ADDRESS",
        "STATUS",
        "ROLE",
        "CPU",
        "MEMORY",
        "TASKS",
        "DRIVERS",
        "AGE",
        "LABELS",
    ]
    header += ["ARCH", "ID", "VERSION", "LEVEL"] if wide else []
    rows = []
    for found in nodes:
        status = style.state(found.status)
        if found.status == "ready" and found.engine_down_at:
            status = style.paint("engine down", "red")
        if found.back_within is not None:
            status = clean(found.status_reason)
        if found.draining:
            status += ",draining"
        elif not found.eligible:
            status += ",cordoned"
        if _is_low_on_disk(found):
            status += ",low disk"
        drivers = ",".join(name for name, info in sorted(found.drivers.items()) if info.healthy)
        memory = f"{format_size(found.reserved.memory)} / {format_size(found.capacity.memory)}"
        row = [
            found.name,
            found.http_address,
            status,
            style.paint(found.role, "cyan") if found.role == "leader" else found.role,
            f"{found.reserved.cpu:g}/{found.capacity.cpu:g}",
            memory,
            str(found.tasks),
            drivers or "–",
            age(found.joined_at),
            " ".join(f"{k}={v}" for k, v in sorted(found.labels.items())) or "–",
        ]
        architecture = clean(found.attributes.get("node.arch", "–"))
        rows.append(
            row + ([architecture, found.id, found.version, str(found.level)] if wide else [])
        )
    table(header, rows, spare=("DRIVERS", "AGE"), below="LABELS")


@command("show")
@click.argument("name", metavar="NODE")
def node_show(settings: Settings, name: str) -> None:
    """Show a node: its resources, drivers and tasks."""
    from cube.cli.commands.tasks.ps import present, print_tasks

    client = settings.client
    view = client.node(name)
    if settings.output == "json":
        raw(client.read_raw(f"/v1/nodes/{view.id}"))
        return
    print_nodes(settings, [view])
    if with_host(view.http_address, view.public) != view.http_address:
        out(f"  public address: {clean(view.public)}")
    for driver, info in sorted(view.drivers.items()):
        facts = " ".join(f"{k}={clean(v)}" for k, v in sorted(info.attributes.items()))
        out(f"  {driver}: {'healthy' if info.healthy else clean(info.reason)}  {facts}".rstrip())
    if view.mesh is not None:
        network = " ".join(filter(None, (view.mesh.kind, view.mesh.network)))
        out(f"  network: {network}" + (f" ({clean(view.mesh.reason)})" if view.mesh.reason else ""))
    if view.images_full:
        out(f"  images: no space for more ({clean(view.images_full)})")
    tasks = present(client.tasks(node=view.id))
    if tasks:
        out()
        print_tasks(settings, tasks)
    if _is_low_on_disk(view):
        note(f"its disk is nearly full. next: cube node gc {view.name} --plan")


def _is_low_on_disk(node: NodeView) -> bool:
    return any(info.attributes.get(DISK_FACT) == DISK_SHORT for info in node.drivers.values())


@command("cordon")
@click.argument("name", metavar="NODE")
@yes_option
def node_cordon(settings: Settings, name: str, yes: bool) -> None:
    """Stop placing tasks on a node.

    Existing tasks keep running.
    """
    if losses := settings.client.losses_of(name, "cordon"):
        announce_and_confirm(f"cordon {name}", losses, yes=yes)
    changed = settings.client.set_eligible(name, False)
    print_json_result(settings, changed)
    for volume in settings.client.volumes():
        if volume.standby is not None and volume.standby.node == changed.name:
            note(
                f"warning: volume {volume.name} can no longer fail over to {changed.name}, "
                "so it needs a new standby on another host"
            )
    note(f"cordoned {changed.name}. next: cube node uncordon {changed.name}")


@command("uncordon")
@click.argument("name", metavar="NODE")
def node_uncordon(settings: Settings, name: str) -> None:
    """Let a node accept new tasks again."""
    changed = settings.client.set_eligible(name, True)
    print_json_result(settings, changed)
    note(f"{changed.name} is accepting tasks again")


@command("label")
@click.argument("name", metavar="NODE")
@click.argument("labels", nargs=-1, required=True, metavar="K=V... K-")
@yes_option
def node_label(settings: Settings, name: str, labels: tuple[str, ...], yes: bool) -> None:
    """Set labels (K=V) or remove them (K-)."""
    client = settings.client
    wanted = dict(client.node(name).labels)
    for text in labels:
        key, equals, value = text.partition("=")
        if equals and key:
            wanted[key] = value
        elif text.endswith("-") and len(text) > 1:
            wanted.pop(text[:-1], None)
        else:
            raise CommandError(
                USAGE,
                f"{text!r} is not a valid label; expected K=V or K-",
                hint=f"cube node label {name} zone=a",
            )
    if losses := client.losses_of(name, "label", labels=wanted):
        announce_and_confirm(f"change the labels of {name}", losses, yes=yes)
    changed = client.set_labels(name, wanted)
    print_json_result(settings, changed)
    note(
        f"{changed.name}: "
        + (" ".join(f"{k}={v}" for k, v in sorted(wanted.items())) or "no labels")
    )


@command("rm")
@click.argument("name", metavar="NODE")
@click.option(
    "--compromised",
    is_flag=True,
    help="Treat the node as compromised, and also replace the CA, keys, API tokens and certificates.",
)
@click.option(
    "--keep-tokens",
    is_flag=True,
    help="With --compromised: remove only the tokens that Cube stored on nodes.",
)
@yes_option
@click.option("--detach", is_flag=True, help="Return immediately.")
def node_rm(
    settings: Settings, name: str, compromised: bool, keep_tokens: bool, yes: bool, detach: bool
) -> None:
    """Remove a node that is permanently down.

    With --compromised, remove the node even if it is running. Tasks that had volumes on the node
    wait until you run `cube volume recover`.
    """
    from cube.cli.commands import theft_advice
    from cube.cli.commands.cluster.rotate_ca import follow_theft

    if keep_tokens and not compromised:
        raise CommandError(
            USAGE, "--keep-tokens requires --compromised", hint=f"cube node rm {name}"
        )
    if compromised:
        settings.avoid_node(settings.client.node(name))
    client = settings.client
    view = client.node(name)
    losses = [*_volume_loss_warnings(client, view), *_unused_data_warnings(client, view)]
    last_copies, spare_copies = _standby_warnings(client, view)
    losses += [*last_copies, *map(clean, client.losses_of(view.id, "remove"))]
    consequences = [
        *losses,
        *(["the cluster's CA and keys will be replaced"] if compromised else []),
    ]
    if compromised and not keep_tokens:
        consequences.append("all API tokens will be removed, and you will get a new one")
    if compromised:
        consequences += [theft_advice.CERTIFICATES_REPLACED, STILL_RUNNING]
    # The API refuses to remove a ready node, so do not ask then. It may remove a suspect one, which
    # is how a dead node is shown when too many have failed at once.
    if consequences and (compromised or view.status != "ready"):
        confirm(f"remove node {view.name}{settings.at_cluster}", consequences, yes=yes)
    shared = {host for node in client.nodes() if node.id != view.id for host in node.hosts}
    with theft_advice.explaining_failure() if compromised else contextlib.nullcontext():
        removed = client.remove_node(name, compromised=compromised, keep_tokens=keep_tokens)
    shown = removed.theft and theft_advice.hand_over_token(settings, removed.theft, view.id)
    print_json_result(settings, msgspec.structs.replace(removed, theft=shown))
    note(f"removed {removed.name}{settings.at_cluster}")
    settings.forget_host(view.hosts - shared)
    for line in [*(losses if yes else ()), *spare_copies]:
        note(line)
    if removed.theft is not None:
        if yes:
            note(STILL_RUNNING)
        follow_theft(settings, removed.theft, removed.ca, keep_tokens=keep_tokens, detach=detach)
    elif client.scheme == "https":
        note(
            "its disk still has the cluster's keys; if it was lost or stolen: "
            "cube cluster rotate-ca --revoke-tokens"
        )


def _volume_loss_warnings(client: Client, node: NodeView) -> list[str]:
    """Return warnings about the volumes that would be lost with a node."""
    volumes = [volume for volume in client.volumes() if volume.node_id == node.id]
    owners = [f"{volume.name} of {volume.job}.{volume.group}.{volume.slot}" for volume in volumes]
    if not owners:
        return []
    effect = "tasks that use them will wait until you run cube volume recover"
    count = plural(len(owners), "volume")
    loss = f"this abandons {count} on {node.name}: {listed(owners, VOLUMES_NAMED_MAX)}"
    changed = [volume for volume in volumes if not volume.unchanged]
    return [loss, effect, *restore_hints(changed)] if changed else [loss]


def _standby_warnings(client: Client, node: NodeView) -> tuple[list[str], list[str]]:
    """Return warnings about the standby copies on a node: the irreplaceable ones, and the others."""
    last = set[str]()
    spare = set[str]()
    for volume in client.volumes():
        if volume.standby is not None and volume.standby.copy_node == node.name:
            names = spare if volume.node_status == "ready" else last
            names.add(f"{volume.name}@{volume.node_name}")

    def lines(names: set[str], effect: str) -> list[str]:
        which = listed(sorted(names), VOLUMES_NAMED_MAX)
        return [f"this abandons the standby's copy of {which}; {effect}"] if names else []

    return (
        lines(last, "the volume's own node is not ready, so this may be the only copy"),
        lines(spare, "Cube will create a new copy if another host is available"),
    )


def _unused_data_warnings(client: Client, node: NodeView) -> list[str]:
    """Return warnings about the data on a node that is kept although no job uses it."""
    retired = client.volumes(retired=True)
    set_aside = client.set_aside_volumes()
    used = {one.name for one in client.volumes() if one.node_id == node.id}
    names = sorted({one.name for one in retired if one.node_id == node.id} - used)
    copies = [one for one in set_aside if one.node_name == node.name and not one.expires_at]
    kept = [one.reference for one in copies]
    lines = []
    if names:
        lines.append(f"this abandons data that no job uses: {listed(names, VOLUMES_NAMED_MAX)}")
    if movable := [name for name in names if not name.startswith("/")]:
        move = f"cube volume move {movable[0]}@{node.name} NODE"
        lines.append(f"to keep it, start {node.name} instead of removing it, and run: {move}")
    if kept:
        lines.append(f"this abandons data that was set aside: {listed(kept, VOLUMES_NAMED_MAX)}")
    return lines + diverged_warnings(copies)


for item in (
    node_ls,
    node_show,
    node_drain,
    node_undrain,
    node_cordon,
    node_uncordon,
    node_label,
    node_gc,
    node_rm,
):
    node.add_command(item)
