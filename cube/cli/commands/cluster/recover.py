"""The `cube cluster recover` command, which rebuilds a cluster from one node after quorum is lost."""

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import click
import msgspec

from cube.cli.confirm import confirm, yes_option
from cube.cli.context import Settings, command
from cube.cli.exits import CONFLICT, FAILED, NOT_FOUND, USAGE, CommandError, clean
from cube.cli.install.systemd import start_command
from cube.cli.output import note, out, raw
from cube.cli.platforms import require_node_support
from cube.model.errors import BadConfig, BadPacket, Unavailable
from cube.model.units import plural

if TYPE_CHECKING:
    from cube.agent.offline.recovery import Findings, Recovery

# maximum number of possibly uncommitted log entries to list; the total count is always shown
UNPROVED_SHOWN = 10


@command("recover")
@click.option(
    "--data-dir",
    metavar="DIR",
    required=True,
    help="Data directory of the surviving node; its agent must be stopped.",
)
@click.option(
    "--advertise",
    metavar="ADDRESS",
    help="New address of the surviving node, if it has changed.",
)
@yes_option
def recover(settings: Settings, data_dir: str, advertise: str | None, yes: bool) -> None:
    """Recover the cluster from one surviving node after most voters are permanently lost.

    This command works offline, so stop the node's agent first. It shows the contents of the node's
    log, including entries that may not have been committed, and asks for confirmation. It then
    makes the node the cluster's only voter. All other nodes are removed permanently; replace them with
    `cube host add`.

    If only the nodes' addresses have changed, do not use this command. Instead, start each agent
    with --join and the address of another node.
    """
    require_node_support("cluster recover")
    _check_address(advertise)
    recovery = _open(Path(data_dir))
    next_start = start_command(data_dir, f" --advertise {advertise}" if advertise else "")
    try:
        findings = recovery.findings()
        if findings.is_finished and advertise:
            with _writing(data_dir):
                recovery.move(advertise)
            note(f"moved {findings.node} to {advertise}. next: {next_start}")
            return
        if findings.is_finished:
            raise CommandError(
                CONFLICT,
                f"{findings.node} is already the only voter of its cluster",
                hint=start_command(data_dir),
            )
        _show(findings)
        confirm(
            f"make {findings.node or findings.raft_address} the only voter of a recovered cluster",
            yes=yes,
            hint=f"cube cluster recover --data-dir {findings.data_dir} --yes",
        )
        with _writing(data_dir):
            copy = recovery.carry_out()
            if advertise:
                recovery.move(advertise)
    finally:
        recovery.close()
    if settings.output == "json":
        raw(msgspec.json.encode({**msgspec.to_builtins(findings), "copy": str(copy)}))
    note(f"recovered: {findings.node or findings.raft_address} is now the only voter")
    if not findings.is_begun:
        note(f"saved a copy of the original log: {copy}")
    note(
        f"next: {next_start}    (with its other options, if it is not a service)\n"
        "then, on your laptop:\n"
        "  cube why JOB                  shows how to get a job's data from a standby or a backup\n"
        "  cube node rm NODE             for each lost node that cube status still lists\n"
        "  cube host add USER@HOST...    replaces them with new or reinstalled hosts"
    )


def _check_address(advertise: str | None) -> None:
    if advertise is None:
        return
    from cube.config import build

    try:
        build({}, {}, {"advertise": advertise})
    except BadConfig as bad:
        what = "; ".join(error.problem for error in bad.errors)
        raise CommandError(USAGE, f"--advertise {advertise}: {what}") from None


@contextlib.contextmanager
def _writing(data_dir: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise CommandError(
            FAILED,
            f"cannot write to {data_dir}: {error.strerror or error}",
            "either the log is unchanged, or the recovery will finish when the agent next starts",
            "free up space or repair the disk, then run this command again",
        ) from None
    except (BadPacket, Unavailable) as error:
        raise CommandError(FAILED, str(error)) from None


def _open(data_dir: Path) -> Recovery:
    from cube.agent.offline.recovery import NoDataDirectory, Recovery

    try:
        return Recovery(data_dir)
    except NoDataDirectory:
        raise CommandError(
            NOT_FOUND,
            f"{data_dir} is not the data directory of a cluster node",
            hint="use the same --data-dir as for `cube agent`",
        ) from None
    except Unavailable as error:
        raise CommandError(
            CONFLICT, str(error), hint="stop that agent first; its tasks keep running"
        ) from None
    except BadPacket as error:
        raise CommandError(FAILED, str(error)) from None
    except OSError as error:
        raise CommandError(FAILED, f"cannot read {data_dir}: {error.strerror or error}") from None


def _show(findings: Findings) -> None:
    here = findings.node or findings.raft_address
    others = [name for name in findings.nodes if name != findings.node]
    left_voters = [name for name in findings.voters if name not in (here, findings.raft_address)]
    out(f"cluster    {findings.cluster_name}  {findings.cluster_id}")
    out(
        f"survivor   {here}  {findings.raft_address}"
        + ("" if findings.was_voter else "  (not a voter)")
    )
    out(f"voters     {', '.join(findings.voters)}")
    out(
        f"kept       the log up to entry {findings.last_index} of term {findings.last_term}"
        f" (snapshot at {findings.snapshot_index}):"
    )
    out(
        f"           {plural(len(findings.jobs), 'job')}: {', '.join(findings.jobs) or '–'}\n"
        f"           {plural(findings.tasks_here, 'task')} on {here}, untouched;"
        f" {findings.tasks_elsewhere} on other nodes will be rescheduled"
    )
    out(
        f"committed  up to entry {findings.commit_index}, as last recorded on this disk (up to a "
        "second before the agent stopped)"
    )
    out(
        f"uncertain  {_entries(len(findings.unproved))} after that, which will be kept and committed"
    )
    for entry in findings.unproved[:UNPROVED_SHOWN]:
        out(f"           {entry.index} (term {entry.term})  {clean(entry.what)}")
    if len(findings.unproved) > UNPROVED_SHOWN:
        out(f"           … and {len(findings.unproved) - UNPROVED_SHOWN} more")
    if findings.torn_bytes:
        out(
            f"torn       {findings.torn_bytes} bytes that were partly written and never acknowledged"
        )
    out(
        "lost       unknown: any entries that the other nodes committed but had not sent to this node"
    )
    out(f"removed    {', '.join(others) or '–'}")
    if left_voters and not findings.is_begun:
        out(
            f"\nNever start {', '.join(left_voters)} again with the old data: together they are "
            "a majority of\nthe old voters, and would form a second cluster with the same jobs. "
            "Delete or reinstall\nthose hosts.\nIf another surviving node has a later entry, "
            "recover that node instead. Never recover both."
        )


def _entries(count: int) -> str:
    return "no entries" if count == 0 else "1 entry" if count == 1 else f"{count} entries"
