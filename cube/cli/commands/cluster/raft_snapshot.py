"""The `cube raft snapshot` commands, which save the cluster's state to a file and restore it."""

import contextlib
import os
import secrets
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO

import click
import msgspec

from cube.cli.commands.cluster import restore_repository
from cube.cli.confirm import confirm
from cube.cli.context import Settings, command, group
from cube.cli.exits import CONFLICT, FAILED, NOT_FOUND, USAGE, CommandError, clean
from cube.cli.install.systemd import start_command
from cube.cli.output import note, out, raw
from cube.cli.platforms import require_node_support
from cube.host.file_disk import sync_path
from cube.model.encoding.saved_state import (
    PREFIX_BYTES,
    SavedHeader,
    StreamDigest,
    check,
    check_signature,
    decode_head,
    head_bytes,
)
from cube.model.errors import BadConfig, BadPacket, Unavailable
from cube.model.network.drills import CLOSED
from cube.model.parsing.addresses import is_loopback, join_address, split_address
from cube.model.units import format_size, listed, plural

if TYPE_CHECKING:
    from cube.agent.offline.restore import Saved
    from cube.config import Config
    from cube.model.security.trust import NodeKeys

VOLUMES_SHOWN_MAX = 5


@group("snapshot")
def snapshot() -> None:
    """Save, inspect or restore the cluster's state as a file."""


@command("save")
@click.argument("file", metavar="FILE")
@click.option("-y", "--yes", "--force", "yes", is_flag=True, help="Overwrite FILE without asking.")
def save(settings: Settings, file: str, yes: bool) -> None:
    """Save a snapshot of the cluster's state to FILE, through any node.

    Secrets in FILE are encrypted with the cluster key, which FILE does not include. The key is in
    keys.json in every node's data directory, so keep a copy of that file in a separate place.
    """
    path = Path(file)
    if path.is_dir():
        raise CommandError(USAGE, f"{file} is a directory; specify a file")
    if os.path.lexists(path):
        confirm(f"overwrite {file}", yes=yes, hint=f"cube raft snapshot save {file} --yes")
    partial = path.with_name(f".{path.name}.{secrets.token_hex(8)}.partial")
    try:
        with _new_file(partial) as target:
            header = _receive(settings.client.save_state(), target.write)
            target.flush()
            os.fsync(target.fileno())
        os.rename(partial, path)
        sync_path(path.parent)
    except OSError as error:
        raise CommandError(FAILED, f"cannot write {file}: {error.strerror or error}") from None
    except BadPacket as error:
        raise CommandError(
            FAILED,
            f"the downloaded snapshot is incomplete: {error}",
            hint=f"cube raft snapshot save {file}",
        ) from None
    finally:
        with contextlib.suppress(OSError):
            partial.unlink(missing_ok=True)
    _print(settings, header)
    note(
        "also copy keys.json from any node's data directory and store it separately; it "
        "decrypts the secrets"
    )
    note(f"next: cube raft snapshot inspect {file}")


def _new_file(path: Path) -> BinaryIO:
    """Create a file that only its owner can read, since a snapshot holds every task's environment
    variables.
    """
    return open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600), "wb")


def _receive(pieces: Iterator[bytes], write: Callable[[bytes], object]) -> SavedHeader:
    """Pass each chunk of a snapshot to `write`, and return the snapshot's header.

    Raise BadPacket if the chunks do not match the header.
    """
    head = b""
    header: SavedHeader | None = None
    digest = StreamDigest()
    for piece in pieces:
        write(piece)
        if header is not None:
            digest.add(piece)
            continue
        head += piece
        if len(head) < PREFIX_BYTES or len(head) < head_bytes(head):
            continue
        header = decode_head(head)
        digest.add(head[head_bytes(head) :])
    if header is None:
        header = decode_head(head)
    check(header, digest)
    return header


@command("inspect")
@click.argument("file", metavar="FILE")
@click.option("--keys", metavar="KEYS", help="Verify the signature with a node's keys.json.")
def inspect(settings: Settings, file: str, keys: str | None) -> None:
    """Show what a snapshot contains, and check that it is complete. Works without an agent."""
    from cube.cluster.adapters.backup_files import open_regular, read_head, read_state

    if Path(file).is_dir():
        raise CommandError(USAGE, f"{file} is a directory; specify a file")
    node_keys = _keys_in(Path(keys)) if keys else None
    try:
        with open_regular(file) as saved:
            header = read_head(saved)
            if node_keys is not None:
                check_signature(header, *node_keys.cluster_keys)
            for _ in read_state(saved, header):
                pass
    except FileNotFoundError:
        raise CommandError(NOT_FOUND, f"no such file: {file}") from None
    except OSError as error:
        raise CommandError(USAGE, f"cannot read {file}: {error.strerror}") from None
    except BadPacket as error:
        raise CommandError(FAILED, f"{file}: {error}") from None
    _print(settings, header)
    if node_keys is not None:
        note("the signature is valid")
    elif header.mac:
        note(
            f"the signature was not checked; to check it: cube raft snapshot inspect {file} "
            "--keys KEYS.JSON"
        )
    else:
        note("the snapshot is not signed, so it cannot be restored")


def _print(settings: Settings, header: SavedHeader) -> None:
    if settings.output == "json":
        raw(msgspec.json.encode(header))
        return
    at = _time(header.saved_at_ms)
    out(f"cluster    {clean(header.cluster_name)}  {clean(header.cluster_id)}")
    out(f"state      at index {header.index}, term {header.term}, saved {at}")
    out(
        f"           {plural(header.jobs, 'job')}, {plural(header.nodes, 'node')}, "
        f"{plural(header.tasks, 'task')}, {format_size(header.size)}"
    )
    out(f"digest     {clean(header.digest)}")


def _time(at_ms: int) -> str:
    import datetime

    at = datetime.datetime.fromtimestamp(at_ms / 1000, datetime.UTC)
    return f"{at:%Y-%m-%d %H:%M:%S} UTC"


@command("restore")
@click.argument("file", metavar="[FILE|BACKUPS]", required=False)
@click.option("--repository", metavar="ADDRESS", help="Restore from this restic repository.")
@restore_repository.password_option
@restore_repository.credentials_option
@restore_repository.snapshot_option
@click.option(
    "--data-dir",
    metavar="DIR",
    required=True,
    help="Empty directory to restore into; no agent may be using it.",
)
@click.option(
    "--keys",
    metavar="KEYS",
    help="keys.json from one of the cluster's nodes (default: the one in DIR).",
)
@click.option("--force", is_flag=True, help="Move the contents of DIR aside.")
@click.option("--drill", is_flag=True, help="Keep the tasks from reaching the outside.")
@click.option("--insecure", is_flag=True, help="Same as for the agent that will use DIR.")
@click.option("--config", metavar="FILE", help="Same as for the agent that will use DIR.")
@click.option("--bind", metavar="ADDRESS", help="Same as for the agent that will use DIR.")
@click.option("--advertise", metavar="ADDRESS", help="Same as for the agent that will use DIR.")
@click.option("--raft", type=int, metavar="PORT", help="Same as for the agent that will use DIR.")
def restore(
    settings: Settings,
    file: str | None,
    data_dir: str,
    force: bool,
    insecure: bool,
    **options: Any,
) -> None:
    """Restore a snapshot as a single-node cluster. Works offline.

    --data-dir becomes the data directory of a new node, which is the cluster's only voter. The
    cluster keeps its id, CA and jobs. All previous nodes are removed.

    --repository is the cluster's volume_repository, which holds the state, the keys and the pushed
    images. This command restores them, and prints the commands that restore the volumes. To do
    all of that from your laptop, use `cube host rebuild`.

    BACKUPS is a directory of files named cube-*.snapshot. The newest one that is signed with the
    cluster key is restored.

    Secrets in FILE are encrypted with the cluster key, which FILE does not include. You therefore
    need a copy of keys.json from one of the nodes.
    """
    require_node_support("cluster restore")
    _check_source(file, options)
    places = {name: options[name] for name in ("bind", "advertise", "raft")}
    config = _agent_config(
        options["config"], {**places, "data_dir": data_dir, "insecure": insecure}
    )
    given = " --insecure" if insecure else ""
    given += _spelled(options, *places, "config")
    again = f"cube cluster restore{f' {file}' if file else _spelled(options, 'repository')}"
    again += f" --data-dir {data_dir}{given}"
    again += _spelled(options, "keys", "password_file", "credentials_file", "snapshot")
    again += " --drill" if options["drill"] else ""
    if file:
        keys = _read_keys(options["keys"], data_dir, again)
        saved = _read(file, keys)
        aside = _restore(
            saved, data_dir, config, keys, again, is_forced=force, is_drill=options["drill"]
        )
    else:
        saved, aside = _restore_from_repository(options, data_dir, config, again, is_forced=force)
    _report(settings, saved, data_dir, _raft_address(config), aside)
    if file:
        _report_lost_volumes(saved)
    if not insecure:
        _warn_of_loopback(_raft_address(config), data_dir)
    if options["drill"]:
        note(str(CLOSED))
    else:
        note("the jobs will run with their secrets, and can reach your customers and other systems")
        note(f"if this is only a test, restore again first: {again} --drill --force")
    note(f"next: {start_command(data_dir, given)}")
    steps = [] if file else restore_repository.volume_steps(saved.state, options["repository"])
    if steps:
        note("tasks with volumes are waiting for their data; run cube host add, and then:")
        note("\n".join(f"  {clean(step)}" for step in steps))
    if provider := clean(saved.state.settings.ingress.dns.provider):
        note("the DNS provider is disabled so that a test restore does not change any records")
        note(f"if this is not a test, enable it: cube cluster settings dns_provider={provider}")
    if address := clean(saved.state.settings.ingress.address):
        note(
            "the floating address is disabled so that a test restore does not take it from "
            "the live cluster"
        )
        note(f"if this is not a test, enable it: cube cluster settings ingress_address={address}")
    if saved.state.settings.volumes.repository:
        note("backups and notifications are paused, in case the original cluster is still running")
        note("if this is not a test, resume them: cube cluster settings volume_backups=on")


def _spelled(options: dict[str, Any], *names: str) -> str:
    """Format the options in `names` as command-line arguments, skipping any that are unset."""
    return "".join(
        f" --{name.replace('_', '-')} {options[name]}"
        for name in names
        if options[name] is not None
    )


def _check_source(file: str | None, options: dict[str, Any]) -> None:
    if bool(file) == bool(options["repository"]):
        raise CommandError(
            USAGE,
            "specify either a backup or a repository",
            hint="cube cluster restore --repository ADDRESS --data-dir DIR\n"
            "cube cluster restore BACKUPS --keys KEYS.JSON --data-dir DIR",
        )
    if file and _spelled(options, "password_file", "credentials_file", "snapshot"):
        raise CommandError(
            USAGE, "--password-file, --credentials-file and --snapshot require --repository"
        )
    if not file and options["keys"]:
        raise CommandError(
            USAGE, "--keys cannot be used with --repository, which already contains the keys"
        )


def _restore_from_repository(
    options: dict[str, Any], data_dir: str, config: Config, again: str, *, is_forced: bool
) -> tuple[Saved, Path | None]:
    """Restore the cluster's state and images from the backup repository.

    Return the saved state and the directory to which any existing data was moved.
    """
    from cube.agent.offline.repository import OfflineRepository

    variables = restore_repository.read_login(
        options["repository"], options["password_file"], options["credentials_file"]
    )
    repository = OfflineRepository(variables, config.drivers.docker.host)
    with restore_repository.explained("cannot read the cluster from the repository", again):
        prefix = options["snapshot"] or ""
        chosen = restore_repository.choose_state(repository.states(prefix), prefix, again)
        saved, keys = repository.read_state(chosen)
    aside = _restore(
        saved, data_dir, config, keys, again, is_forced=is_forced, is_drill=options["drill"]
    )
    restore_repository.restore_images(repository, chosen, saved.state, data_dir, again)
    return saved, aside


def _report(
    settings: Settings, saved: Saved, data_dir: str, raft_address: str, aside: Path | None
) -> None:
    if settings.output == "json":
        original = restore_repository.original_of(saved.state, saved.header.saved_at_ms)
        raw(msgspec.json.encode(msgspec.to_builtins(saved.header) | msgspec.to_builtins(original)))
    else:
        _print(settings, saved.header)
    if aside is not None:
        note(f"moved the previous contents of {data_dir} to {aside}")
    note(
        f"restored: {data_dir} belongs to a new node at Raft address {raft_address}, the only voter"
    )
    note(
        f"API tokens and join tokens that were removed since {_time(saved.header.saved_at_ms)} are "
        "valid again;\ncheck cube token ls and cube cluster join-token ls"
    )
    note(
        "keys that were replaced since then are valid again too, even if they were stolen;\n"
        "in that case run cube cluster rotate-ca --revoke-tokens before other hosts can connect"
    )
    note(
        "Never restart nodes of the old cluster with their old data: they would form a second "
        "cluster\nwith the same jobs. Delete or reinstall those hosts."
    )


def _report_lost_volumes(saved: Saved) -> None:
    from cube.data.volumes.claims import all_volumes

    if volumes := all_volumes(saved.state):
        shown = listed(sorted({volume.name for volume in volumes}), VOLUMES_SHOWN_MAX)
        note(
            f"snapshots do not include volumes, so the tasks that use {shown} are waiting for their data"
        )
        note("once a node has the data: cube volume recover VOLUME --node NODE")


def _warn_of_loopback(raft_address: str, data_dir: str) -> None:
    if not is_loopback(split_address(raft_address)[0]):
        return
    from cube.agent.addresses import SystemHost

    note(
        f"warning: other hosts cannot reach {raft_address}, so they cannot join. To allow other hosts:\n"
        f"  cube agent --data-dir {data_dir} --advertise {SystemHost().address() or 'ADDRESS'}"
    )


def _read_keys(keys: str | None, data_dir: str, again: str) -> NodeKeys:
    from cube.agent.offline.restore import NoKeys, own_keys

    try:
        return _keys_in(Path(keys) if keys else own_keys(Path(data_dir)))
    except NoKeys:
        raise CommandError(
            USAGE,
            "the cluster's keys are required to restore its state",
            "the key that signs the state and encrypts its secrets is in keys.json in each "
            "node's data directory",
            f"{again} --keys KEYS.JSON",
        ) from None
    except OSError as error:
        raise CommandError(FAILED, f"cannot read {data_dir}: {error.strerror}") from None


def _keys_in(path: Path) -> NodeKeys:
    require_node_support("raft snapshot inspect --keys")
    from cube.agent.offline.restore import read_keys

    try:
        return read_keys(path)
    except FileNotFoundError:
        raise CommandError(NOT_FOUND, f"no such file: {path}") from None
    except OSError as error:
        raise CommandError(USAGE, f"cannot read {path}: {error.strerror}") from None
    except BadPacket as error:
        raise CommandError(FAILED, str(error)) from None


def _read(file: str, keys: NodeKeys) -> Saved:
    from cube.agent.offline.restore import ManyClusters, newest_saved, read_saved

    try:
        if not Path(file).is_dir():
            return read_saved(Path(file), keys)
        saved = newest_saved(
            Path(file), keys, lambda name, why: note(clean(f"skipped {name!a}: {why}"))
        )
        if saved is None:
            raise CommandError(
                NOT_FOUND,
                f"{file} contains no complete backup that is signed with these keys",
                hint="use the keys.json that was current when the backup was made",
            )
        return saved
    except ManyClusters:
        raise CommandError(
            USAGE,
            f"{file} contains backups of several clusters",
            hint="specify one file; to see which cluster it belongs to: cube raft snapshot inspect FILE",
        ) from None
    except FileNotFoundError:
        raise CommandError(NOT_FOUND, f"no such file: {file}") from None
    except OSError as error:
        raise CommandError(USAGE, f"cannot read {file}: {error.strerror}") from None
    except BadPacket as error:
        raise CommandError(FAILED, f"{file}: {error}") from None


def _agent_config(config_file: str | None, flags: dict[str, Any]) -> Config:
    """Return the configuration that the restored agent will have."""
    from cube.agent.addresses import SavedAddresses, SystemHost, resolve_addresses
    from cube.config import load

    try:
        return resolve_addresses(
            load(config_file, os.environ, flags), SavedAddresses(), SystemHost()
        )
    except BadConfig as bad:
        raise CommandError(
            USAGE,
            "invalid agent configuration",
            "\n".join(str(error) for error in bad.errors),
        ) from None


def _raft_address(config: Config) -> str:
    return join_address(config.bind.advertise or config.bind.address, config.bind.raft)


def _restore(
    saved: Saved,
    data_dir: str,
    config: Config,
    keys: NodeKeys,
    again: str,
    *,
    is_forced: bool,
    is_drill: bool,
) -> Path | None:
    from cube.agent.offline.restore import NotEmpty, restore
    from cube.agent.trust import host_names

    try:
        return restore(
            saved,
            Path(data_dir),
            _raft_address(config),
            host_names(config),
            keys,
            is_insecure=config.insecure,
            is_forced=is_forced,
            is_drill=is_drill,
        )
    except NotEmpty:
        raise CommandError(
            CONFLICT,
            f"{data_dir} is not empty",
            hint=f"{again} --force    (moves the existing contents aside)",
        ) from None
    except Unavailable as error:
        raise CommandError(CONFLICT, str(error)) from None
    except BadPacket as error:
        raise CommandError(FAILED, str(error)) from None
    except FileNotFoundError as error:
        raise CommandError(NOT_FOUND, f"no such file: {error.filename}") from None
    except OSError as error:
        raise CommandError(
            FAILED,
            f"cannot write to {data_dir}: {error.strerror or error}",
            "an agent cannot start from the directory in its current state",
            f"{again}    (the same command)",
        ) from None


for item in (save, inspect, restore):
    snapshot.add_command(item)
