"""The `cube volume salvage` command."""

import contextlib
import time
from collections.abc import Iterator, Mapping, Sequence

import click
import msgspec

from cube.cli.backup_time import utc_time
from cube.cli.commands.volumes.data import data_argument
from cube.cli.confirm import agrees, can_ask, confirm, yes_option
from cube.cli.context import Settings, command
from cube.cli.errors import to_command_error
from cube.cli.exits import CommandError, clean
from cube.cli.output import note, out, print_json_result
from cube.cli.refusals import explaining
from cube.client.client import Client
from cube.client.errors import ApiProblem
from cube.model.storage.standbys import PARTIAL_PREFIX
from cube.model.units import format_size, plural
from cube.model.views.volumes import FailoverView, SalvageView, SetAsideView

LEFT_OUT_SHOWN_MAX = 5
DELETE_ATTEMPTS_MAX = 15
DELETE_RETRY_S = 1.0
_CAUTION = (
    "nothing is deleted; a file that was being written when its host failed may be incomplete"
)


class _Result(msgspec.Struct):
    copies: dict[str, SalvageView]


@command("salvage")
@data_argument
@click.option("--dry-run", is_flag=True, help="List the files, and copy nothing.")
@yes_option
def volume_salvage(settings: Settings, name: str, dry_run: bool, yes: bool) -> None:
    """Bring back the files that a failover left on the old host.

    The files that never reached the standby are listed, and then added to the running volume with
    their owners, modes and times. A file that was copied half written is replaced, and its short
    version is kept beside it. Databases, lock files and empty files are left out, and a Git
    repository gets only new objects, branches and tags.

    The command then offers to dismiss the failover's notice, and to delete the old copies. With
    --yes, it only copies the files.
    """
    results: dict[SetAsideView, SalvageView] = {}
    errors: list[CommandError] = []

    def request(copy: SetAsideView, *, is_dry_run: bool) -> SalvageView:
        with explaining(
            f"cannot salvage the files of {copy.label or copy.volume} from {copy.node_name}"
        ):
            return settings.client.salvage(copy.address, is_dry_run=is_dry_run)

    abandoned = settings.client.abandoned_copies(name)
    for copy in abandoned.items:
        try:
            results[copy] = request(copy, is_dry_run=True)
        except CommandError as error:  # a dead host must not block salvage from the others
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
        # Also close copies with nothing to salvage, or a later salvage could revive deleted files.
        for copy, planned in results.items():
            results[copy] = request(copy, is_dry_run=False)
            for path in sorted(set(planned.replaced_paths) - set(results[copy].replaced_paths)):
                note(f"did not replace {path}, because it is not the start of the old host's file")
        count = sum(result.count for result in results.values())
        note(f"copied {plural(count, 'file')} into {name}")
    elif not errors:
        note(f"{name} has no files to salvage")
    for other in errors[1:]:
        note(f"{other.what}: {other.why}")
    if errors:
        raise errors[0]
    if not dry_run:
        # --yes agrees to neither offer. An old copy has what a salvage leaves out, and a notice
        # that is not dismissed keeps failovers from losing writes again and again.
        may_ask = can_ask() and not yes
        _offer_to_dismiss(settings, name, abandoned.notices, may_ask=may_ask)
        _offer_to_delete(settings, name, results, may_ask=may_ask)
    print_json_result(settings, _Result({copy.address: one for copy, one in results.items()}))


def _offer_to_dismiss(
    settings: Settings, name: str, notices: Sequence[FailoverView], *, may_ask: bool
) -> None:
    if not notices:
        return
    if may_ask:  # the salvage has changed what the notices say
        notices = settings.client.abandoned_copies(name).notices
    summaries = [notice.summary for notice in notices]
    if may_ask and notices and agrees("Dismiss this notice?", summaries):
        settings.client.acknowledge_failovers(name)
        note("dismissed the notice")
    elif notices:
        note(f"to dismiss the failover's notice: cube volume ack {name}")


def _offer_to_delete(
    settings: Settings, name: str, results: Mapping[SetAsideView, SalvageView], *, may_ask: bool
) -> None:
    """Offer to delete the salvaged copies whose nodes are up, and say how to delete the rest."""
    ready = ready_nodes(settings.client) if may_ask else set()
    copies = [copy for copy in results if copy.node_name in ready]
    losses = deletion_losses(copies)
    for copy in copies:
        if count := sum(group.count for group in results[copy].left_out):
            losses.append(
                f"warning: the salvage left out {plural(count, 'file')} of {copy.label or copy.volume}; "
                f"to keep a copy: cube volume export {copy.address} DIRECTORY"
            )
    question = f"Permanently delete the old copies on {_nodes(copies)}{settings.at_cluster}?"
    agreed = copies if copies and agrees(clean(question), losses) else []
    deleted = [copy for copy in agreed if _delete_when_unused(settings.client, copy)]
    if kept := [copy for copy in results if copy not in deleted]:
        note(_removal_note(name, kept))


def _delete_when_unused(client: Client, copy: SetAsideView) -> bool:
    """Delete a copy once the containers that read it have gone. Return False if they remain."""
    why = ""
    for _ in range(DELETE_ATTEMPTS_MAX):
        try:
            delete_copies(client, [copy])
        except ApiProblem as problem:
            if problem.code != "refused":
                raise
            why = problem.detail
            time.sleep(DELETE_RETRY_S)
        else:
            return True
    note(f"warning: {why}")
    return False


def ready_nodes(client: Client) -> set[str]:
    return {node.name for node in client.nodes() if node.status == "ready"}


def deletion_losses(copies: Sequence[SetAsideView]) -> list[str]:
    """Say what deleting these abandoned copies would destroy."""
    return [
        f"{holder} has the only copy of any writes that were lost in the failover at "
        f"{utc_time(at)} and not salvaged, such as changes to a database or to existing files"
        for holder, at in dict.fromkeys((copy.node_name, copy.at) for copy in copies)
    ]


def delete_copies(client: Client, copies: Sequence[SetAsideView]) -> None:
    for copy in copies:
        with reaching(copy.node_name, copy.reference):
            client.remove_volume(copy.node_name, copy.reference)
        note(f"deleted an old copy of {copy.label or copy.volume} on {copy.node_name}")


@contextlib.contextmanager
def reaching(node: str, name: str) -> Iterator[None]:
    """Explain that a volume cannot be deleted while its node is unreachable."""
    try:
        yield
    except ApiProblem as problem:
        error = to_command_error(problem)
        if error is None or problem.code != "node_unreachable":
            raise
        raise CommandError(
            error.code,
            f"cannot delete volume {name} on {node}",
            error.what,
            f"the same command when {node} is back\n"
            f"cube node rm {node}    (if it is permanently down; its disk is not erased)",
        ) from None


def abandoned_notes(set_aside: Sequence[SetAsideView]) -> Iterator[str]:
    """Yield what is left to do about each project's abandoned copies."""
    for name in sorted({copy.abandoned_by for copy in set_aside} - {""}):
        copies = [copy for copy in set_aside if copy.abandoned_by == name]
        yield salvage_note(name, copies) or _removal_note(name, copies)


def salvage_note(name: str, copies: Sequence[SetAsideView]) -> str:
    """Say where there may be files to salvage, or return ""."""
    nodes = _nodes([copy for copy in copies if copy.files != 0])
    # A copy's files are counted as soon as its host is up.
    lead = "next" if any(copy.files for copy in copies) else "once its copy can be read"
    return nodes and f"{nodes} may have files that {name} lacks. {lead}: cube volume salvage {name}"


def _removal_note(name: str, copies: Sequence[SetAsideView]) -> str:
    return (
        f"each failover has left a full copy of {name}, on {_nodes(copies)}. "
        f"to free the space: cube volume rm {name} --abandoned"
    )


def _nodes(copies: Sequence[SetAsideView]) -> str:
    return ", ".join(sorted({copy.node_name for copy in copies}))


def _show(copy: SetAsideView, result: SalvageView) -> None:
    if not (result.count or result.left_out):
        return
    files = f"{plural(result.count, 'file')} ({format_size(result.size_bytes)})"
    source = f"{copy.node_name}, abandoned at {utc_time(copy.at)}"
    out(f"{copy.label or copy.volume}: {files} to copy from {source}")
    _show_paths(result.paths, result.count - result.replaced_count, "  ")
    if result.replaced_count:
        out(f"  half written, so replaced (each short version is kept as {PARTIAL_PREFIX}*):")
        _show_paths(result.replaced_paths, result.replaced_count, "    ")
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
