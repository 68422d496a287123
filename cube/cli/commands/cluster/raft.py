"""The `cube raft` commands for Raft membership, leadership and snapshots."""

import click

from cube.cli.commands.cluster.raft_snapshot import snapshot
from cube.cli.context import Settings, command, group
from cube.cli.exits import FAILED, NO_CLUSTER, CommandError
from cube.cli.output import Style, note, out, print_json_result, raw, table
from cube.model.units import format_duration
from cube.model.views.cluster import RaftMemberView

ID_CHARS = 8  # length of a node id prefix that is sufficient to identify a node


@group("raft")
def raft() -> None:
    """Inspect the replicated log and its members."""


@command("members")
def raft_members(settings: Settings) -> None:
    """List the leader, voters and learners, and their replication lag."""
    client = settings.client
    if settings.output == "json":
        raw(client.read_raw("/v1/raft"))
        return
    view = client.raft()
    members = [*view.voters, *view.learners]
    if settings.output == "name":
        for member in members:
            out(member.name)
        return
    style = Style(settings)
    wide = settings.output == "wide"
    rows = [
        [
            (member.id or "–") if wide else (member.id or "–")[:ID_CHARS],
            member.name,
            member.address,
            style.paint(member.role, "cyan") if member.leader else member.role,
            _caught_up(member),
            "–" if member.silent_s is None else f"{_since(member.silent_s)} ago",
        ]
        for member in members
    ]
    table(["ID", "NODE", "ADDRESS", "ROLE", "LOG", "LAST CONTACT"], rows)
    note(f"term {view.term}, commit {view.commit_index}, applied on this node {view.applied_index}")
    if view.leader is None:
        note("this node has no contact with a leader. next: cube status")


def _caught_up(member: RaftMemberView) -> str:
    if member.lag is None:
        return "unknown"
    if member.lag == 0:
        return "up to date"
    entries = "entry" if member.lag == 1 else "entries"
    return f"{member.lag} {entries} behind" + ("" if member.caught_up else ", catching up")


def _since(seconds: float) -> str:
    """Format an elapsed time in whole seconds, or in tenths of a second if it is under one second.

    The times shown for healthy voters are usually under one second.
    """
    return format_duration(int(seconds) * 1000) if seconds >= 1 else f"{seconds:.1f}s"


@command("transfer")
@click.argument("name", metavar="[NODE]", required=False, default="")
def raft_transfer(settings: Settings, name: str) -> None:
    """Hand over leadership to NODE, or to any voter that is up to date."""
    client = settings.client
    before = client.raft().leader
    wanted = client.node(name) if name else None
    view = client.transfer_leadership(wanted.id if wanted else "")
    print_json_result(settings, view)
    leader = view.leader
    if leader is None:
        raise CommandError(NO_CLUSTER, "there is no leader yet", hint="cube raft members")
    if wanted is not None and leader.id != wanted.id:
        raise CommandError(
            FAILED,
            f"{leader.name} is the leader, not {wanted.name}",
            "another election took place",
            f"cube raft transfer {wanted.name}",
        )
    if before is None or leader.id != before.id:
        note(f"{leader.name} is now the leader" + (f" (was {before.name})" if before else ""))
    elif wanted is not None:
        note(f"{leader.name} is already the leader")
    else:
        raise CommandError(
            FAILED,
            f"{leader.name} is the leader again",
            "another election took place",
            "cube raft transfer",
        )


for item in (raft_members, raft_transfer, snapshot):
    raft.add_command(item)
