"""The `cube volume salvage` command."""

from __future__ import annotations

import click
import msgspec

from cube.cli.backup_time import utc_time
from cube.cli.commands.volumes.data import explaining
from cube.cli.confirm import confirm, yes_option
from cube.cli.context import Settings, command
from cube.cli.exits import CommandError
from cube.cli.output import note, out, print_json_result
from cube.model.units import format_size, plural
from cube.model.views.volumes import AbandonedCopyView, SalvageView

LEFT_OUT_SHOWN_MAX = 5
_CAUTION = (
    "nothing is overwritten; a file that was being written when its host failed may be incomplete"
)


class _Result(msgspec.Struct):
    copies: dict[str, SalvageView]


@command("salvage")
@click.argument("name", metavar="PROJECT|VOLUME")
@click.option("--dry-run", is_flag=True, help="List the files, and copy nothing.")
@yes_option
def volume_salvage(settings: Settings, name: str, dry_run: bool, yes: bool) -> None:
    """Bring back the files that a failover left on the old host.

    The files that never reached the standby are listed, and then added to the running volume with
    their owners, modes and times. Nothing is overwritten. Databases, lock files and empty files are
    left out, and a Git repository gets only new objects, branches and tags.
    """
    results: dict[AbandonedCopyView, SalvageView] = {}
    errors: list[CommandError] = []

    def request(copy: AbandonedCopyView, *, is_dry_run: bool) -> SalvageView:
        with explaining(f"cannot salvage the files of volume {copy.volume} from {copy.node}"):
            return settings.client.salvage(copy.address, is_dry_run=is_dry_run)

    for copy in settings.client.abandoned_copies(name):
        try:
            results[copy] = request(copy, is_dry_run=True)
        except CommandError as error:  # one dead host must not keep the others' files away
            if copy.files != 0:
                errors.append(error)
            continue
        if settings.output != "json":
            _show(copy, results[copy])
    count = sum(result.count for result in results.values())
    if count and dry_run:
        note(f"would copy {plural(count, 'file')}. next: cube volume salvage {name}")
    elif count:
        confirm(
            f"copy {plural(count, 'file')} into {name}{settings.at_cluster}", [_CAUTION], yes=yes
        )
        # This also closes the copies without files, which could otherwise undo a later deletion.
        for copy in results:
            results[copy] = request(copy, is_dry_run=False)
            note(
                f"copied {plural(results[copy].count, 'file')} into {copy.volume}. when you no longer "
                f"need the old copy: cube volume rm {copy.reference} --node {copy.node}"
            )
    elif not errors:
        note(f"{name} has no files to salvage")
    for other in errors[1:]:
        note(f"{other.what}: {other.why}")
    if errors:
        raise errors[0]
    print_json_result(settings, _Result({copy.address: one for copy, one in results.items()}))


def _show(copy: AbandonedCopyView, result: SalvageView) -> None:
    if not (result.count or result.left_out):
        return
    out(
        f"{copy.volume}: {plural(result.count, 'file')} ({format_size(result.size_bytes)}) to copy "
        f"from {copy.node}, abandoned at {utc_time(copy.at)}"
    )
    _show_paths(result.paths, result.count, "  ")
    for group in result.left_out:
        out(f"  left out ({group.reason}):")
        _show_paths(group.paths[:LEFT_OUT_SHOWN_MAX], group.count, "    ")
    if result.left_out:
        out(f"  to get what was left out: cube volume export {copy.address} DIRECTORY")


def _show_paths(paths: tuple[str, ...], count: int, indent: str) -> None:
    for path in paths:
        out(indent + path)
    if count > len(paths):
        out(f"{indent}and {count - len(paths)} more")
