"""Restore a saved state into an empty data directory, as a cluster with a single voter."""

import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import BinaryIO

import msgspec

from cube.agent.drivers import TASKS_DIRECTORY
from cube.agent.offline.recovery import RAFT, free_path, make_order, now_text
from cube.cluster.adapters.backup_files import (
    list_backups,
    open_backup,
    open_regular,
    read_head,
    read_state,
)
from cube.host import entropy
from cube.host.file_disk import FileDisk, sync_path, write_atomically
from cube.host.system_clock import SystemClock
from cube.model.cluster import ClusterState
from cube.model.commands import Body, CreateToken
from cube.model.commands.cluster import ChangeSettings, RaiseLevel
from cube.model.encoding.saved_state import SavedHeader, check_signature
from cube.model.errors import BadPacket, TooOld
from cube.model.ids import ClusterId, NodeId
from cube.model.levels import LEVEL_0_7
from cube.model.paths import OPERATOR_TOKEN_FILE
from cube.model.security.rotation import RotationPhase
from cube.model.security.trust import (
    TOKENS_MAX,
    CertificateIdentity,
    NodeKeys,
    NodeRole,
    NodeToken,
    TokenRole,
    format_api_token,
    secret_hash,
)
from cube.raft.offline import TERM_LEAP, make_member
from cube.statemachine import snapshot
from cube.trust.adapters.authority import X509Certificates
from cube.trust.adapters.envelope import open_envelope
from cube.trust.joining.bootstrap import make_api_token
from cube.trust.joining.certificates import CA, CA_KEY_PURPOSE, CERTIFICATE, KEY
from cube.trust.joining.keyring import KEYS, cluster_gossip_keys, open_sealed
from cube.trust.joining.record import DATA_FORMAT, RECORD, NodeRecord, write_record

# prefix of the timestamped directory that keeps the previous contents
OLD_DATA_PREFIX = "before-restore-"
UNFINISHED = b'{"unfinished": "cube raft snapshot restore ended before its time: run it again"}\n'
KEYS_BYTES_MAX = 64 << 10  # keys.json is normally a few hundred bytes
# A directory counts as empty if it holds only Cube's lock file and the file system's own entries.
_IGNORED_ENTRIES = frozenset({"lock", "lost+found"})


class Saved(msgspec.Struct, frozen=True):
    """A backup of the cluster state that has been read and verified."""

    header: SavedHeader
    state: ClusterState


class NotEmpty(Exception):
    """Raised when the data directory already contains data."""


class ManyClusters(Exception):
    """Raised when a directory holds backups of several clusters. The operator must choose a backup."""


class NoKeys(Exception):
    """Raised when no keys were given and the data directory contains none."""


def read_saved(path: Path, keys: NodeKeys) -> Saved:
    """Read a saved state that is signed with one of the keys. May raise BadPacket or OSError."""
    with open_regular(path) as file:
        header = read_head(file)
        check_signature(header, *keys.cluster_keys)
        return _load(file, header)


def _load(file: BinaryIO, header: SavedHeader) -> Saved:
    state = snapshot.load(b"".join(read_state(file, header)))
    if (state.cluster_id, state.index) != (header.cluster_id, header.index):
        raise BadPacket("its header belongs to a different state")
    return Saved(header, state)


def newest_saved(
    path: Path, keys: NodeKeys, on_skipped: Callable[[str, BadPacket], None]
) -> Saved | None:
    """Return the directory's newest complete backup that is signed with the current cluster key.

    During a key rotation, the other cluster key is not accepted, because a removed node may have a
    copy of it. `on_skipped` is called for each file that fails verification. May raise
    ManyClusters, TooOld or OSError.
    """
    directory = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        found = list_backups(directory, keys.cluster_key, on_skipped)
        if len({backup.header.cluster_id for backup in found}) > 1:
            raise ManyClusters
        for backup in reversed(found):
            try:
                with open_backup(directory, backup.name) as file:
                    # the file may have been replaced since it was listed, so verify it against the
                    # signed header
                    read_head(file)
                    return _load(file, backup.header)
            except TooOld:
                raise
            except BadPacket as error:
                on_skipped(backup.name, error)
        return None
    finally:
        os.close(directory)


def read_keys(path: Path) -> NodeKeys:
    """Read a node's keys from `path`. May raise BadPacket or OSError.

    The error message omits the file's contents, because they could include a key.
    """
    with path.open("rb") as file:
        data = file.read(KEYS_BYTES_MAX)
    try:
        return msgspec.json.decode(data, type=NodeKeys)
    except msgspec.MsgspecError, ValueError, RecursionError:
        raise BadPacket(f"{path} is not a node's key file") from None


def restore(
    saved: Saved,
    data_dir: Path,
    raft_address: str,
    names: tuple[str, ...],
    keys: NodeKeys,
    *,
    is_insecure: bool,
    is_forced: bool,
    is_drill: bool = False,
) -> Path | None:
    """Set up `data_dir` as a new node that is the only voter of the restored cluster.

    All previous nodes are removed. Return the directory to which any existing contents were moved,
    or None. `names` are the host names that HTTPS clients will use for the node. If the process is
    killed partway through, agents refuse to use the directory and the restore can be repeated.

    Raise NotEmpty if the directory has data, BadPacket for bad data or another cluster's keys,
    Unavailable if an agent has locked the directory, and OSError on I/O errors.
    """
    disk = FileDisk(data_dir)
    try:
        entries = sorted(path for path in data_dir.iterdir() if path.name not in _IGNORED_ENTRIES)
        is_begun = disk.read(RECORD) == UNFINISHED
        if entries and not (is_forced or is_begun or _is_only_keys(entries)):
            raise NotEmpty(str(data_dir))
        _check_keys(saved.state, keys)
        aside = _move_aside(disk, data_dir, entries)
        disk.replace(KEYS, msgspec.json.encode(keys))
        node_id = NodeId(entropy.new_id())
        _issue_certificate(disk, saved.state, keys, node_id, names)
        more = () if is_insecure else _create_operator_token(disk, saved.state)
        more += (*_stop_backups(saved.state), *_stop_attracting_visitors(saved.state))
        more += _close_network(saved.state) if is_drill else _open_network(saved.state)
        _make_raft(data_dir, saved.state, raft_address, more)
        record = NodeRecord(
            node_id=node_id,
            raft_address=raft_address,
            cluster_id=saved.state.cluster_id,
            cluster_name=saved.state.cluster_name,
            created=True,
            insecure=is_insecure,
            data_format=DATA_FORMAT,
        )
        write_record(disk, record)
        return aside
    finally:
        disk.close()


def _is_only_keys(entries: list[Path]) -> bool:
    return [path.name for path in entries] == [KEYS]


def own_keys(data_dir: Path) -> Path:
    """Return the path of the keys in a data directory. Raise NoKeys if there are none."""
    if not (data_dir / KEYS).is_file():
        raise NoKeys
    return data_dir / KEYS


def _check_keys(state: ClusterState, keys: NodeKeys) -> None:
    try:
        cluster_gossip_keys(state.trust, keys, open_envelope)
        needed = [state.trust.signing_ca[1]]
        rotation = state.trust.rotation
        if rotation is not None and rotation.phase is not RotationPhase.SPREAD:
            # without the new CA's key, the CA rotation in progress could never finish
            needed.append(rotation.ca_key_sealed)
        for sealed in filter(None, needed):
            open_sealed(keys, open_envelope, CA_KEY_PURPOSE, sealed)
    except BadPacket:
        raise BadPacket(
            "the keys cannot decrypt this state: they are from another cluster or another point in time"
        ) from None


def _move_aside(disk: FileDisk, data_dir: Path, entries: list[Path]) -> Path | None:
    """Block agents from starting in the directory, and move its old contents to a subdirectory.

    Task files stay in place, so that the next node on this host can stop those tasks.
    """
    record = disk.read(RECORD)
    is_a_node = record not in (None, UNFINISHED)
    disk.replace(RECORD, UNFINISHED)
    # If there is no node record, a directory called `tasks` belongs to the user. Move it aside so
    # that the agent does not delete its files.
    staying = (RECORD,) if record is None else (RECORD, TASKS_DIRECTORY)
    old = [
        path
        for path in entries
        if path.name not in staying and not path.name.startswith(OLD_DATA_PREFIX)
    ]
    if not is_a_node and (not old or _is_only_keys(old)):
        return None
    aside = free_path(data_dir / f"{OLD_DATA_PREFIX}{now_text()}")
    aside.mkdir(mode=0o700)
    if record is not None and is_a_node:
        write_atomically(aside / RECORD, record)
    for path in old:
        os.rename(path, aside / path.name)
    sync_path(aside)
    sync_path(data_dir)
    return aside


def _issue_certificate(
    disk: FileDisk, state: ClusterState, keys: NodeKeys, node_id: NodeId, names: tuple[str, ...]
) -> None:
    """Issue the node a certificate from the cluster's CA, if the cluster has one."""
    ca_pem, ca_key_sealed = state.trust.signing_ca
    if not ca_pem:
        return
    certificates = X509Certificates()
    ca_key = open_sealed(keys, open_envelope, CA_KEY_PURPOSE, ca_key_sealed).decode()
    key = certificates.make_key()
    certificate = certificates.issue(
        ca_pem,
        ca_key,
        certificates.make_request(key),
        CertificateIdentity(ClusterId(state.cluster_id), NodeRole.NODE, node_id),
        names,
        SystemClock().now_ms(),
    )
    for name, pem in ((KEY, key), (CA, ca_pem), (CERTIFICATE, certificate)):
        disk.replace(name, pem.encode())


def _create_operator_token(disk: FileDisk, state: ClusterState) -> tuple[Body, ...]:
    """Create an operator token and save it in the data directory, where the CLI looks for it.

    This lets the operator use the restored cluster even if all other tokens are lost.
    """
    if not state.trust.ca_certificate_pem or len(state.trust.tokens) >= TOKENS_MAX:
        return ()
    token = make_api_token(entropy.secret)
    disk.replace(OPERATOR_TOKEN_FILE, format_api_token(token).encode() + b"\n")
    return (
        CreateToken(
            token.id,
            secret_hash(token.secret),
            TokenRole.OPERATOR,
            description=NodeToken.RESTORED_OPERATOR,
            key=X509Certificates().token_key(token.secret),
        ),
    )


def _stop_backups(state: ClusterState) -> tuple[Body, ...]:
    """Pause the backups and the notifications, since this may be only a drill."""
    if not state.settings.volumes.repository:
        return ()
    volumes = msgspec.structs.replace(state.settings.volumes, is_read_only=True, is_copy=True)
    return (ChangeSettings(volumes=volumes),)


def _stop_attracting_visitors(state: ClusterState) -> tuple[Body, ...]:
    """Turn off the DNS provider and the floating address, since this may be only a drill."""
    before = state.settings.ingress
    dns = msgspec.structs.replace(before.dns, provider="")
    after = msgspec.structs.replace(before, address="", dns=dns)
    return () if after == before else (ChangeSettings(ingress=after),)


def _close_network(state: ClusterState) -> tuple[Body, ...]:
    """Keep the tasks from reaching the outside, and raise the feature level if that needs it."""
    close = ChangeSettings(network=msgspec.structs.replace(state.settings.network, is_closed=True))
    if state.level >= LEVEL_0_7:
        return (close,)
    return ChangeSettings(hold_level=False), RaiseLevel(LEVEL_0_7), close


def _open_network(state: ClusterState) -> tuple[Body, ...]:
    """Give the tasks their way out, in case a drill saved the state."""
    network = msgspec.structs.replace(state.settings.network, is_closed=False)
    return () if network == state.settings.network else (ChangeSettings(network=network),)


def _make_raft(
    data_dir: Path, state: ClusterState, raft_address: str, more: tuple[Body, ...]
) -> None:
    fresh = data_dir / f"{RAFT}.restoring"
    shutil.rmtree(fresh, ignore_errors=True)
    order = make_order(state, None, state.term + TERM_LEAP, more)
    slices = list(snapshot.dump_slices(state))
    make_member(fresh, raft_address, state.index, state.term, slices, order)
    os.rename(fresh, data_dir / RAFT)
    sync_path(data_dir)
