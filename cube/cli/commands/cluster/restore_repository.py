"""The parts of `cube cluster restore --repository` that differ from restoring a file."""

import contextlib
import os
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import click
import msgspec

from cube.cli.exits import FAILED, NOT_FOUND, USAGE, CommandError, clean
from cube.cli.output import note
from cube.model.errors import BadPacket, TooOld, VolumeFailed
from cube.model.storage.repository import address_error, is_credential_key, restic_environment
from cube.model.units import plural

if TYPE_CHECKING:
    from cube.agent.offline.repository import OfflineRepository
    from cube.model.cluster import ClusterState
    from cube.volumes.core.cluster_backups import ClusterSnapshot

LOGIN_BYTES_MAX = 64 << 10
SHORT_ID_CHARS = 8  # as restic shows them

password_option = click.option(
    "--password-file",
    metavar="FILE",
    help="File with the repository's password (default: RESTIC_PASSWORD_FILE, RESTIC_PASSWORD "
    "or a prompt).",
)
credentials_option = click.option(
    "--credentials-file",
    metavar="FILE",
    help="File with the repository's credentials as KEY=VALUE lines (default: variables such as "
    "AWS_ACCESS_KEY_ID).",
)
snapshot_option = click.option(
    "--snapshot",
    metavar="ID",
    help="Snapshot to restore from the repository (default: the newest).",
)


class Original(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster that was saved, with its nodes' addresses and the settings that a restore clears."""

    cluster_id: str
    cluster_name: str
    saved_at_ms: int
    dns_provider: str = ""
    ingress_address: str = ""
    addresses: tuple[str, ...] = ()


def original_of(state: ClusterState, saved_at_ms: int) -> Original:
    from cube.model.published_records import node_records

    return Original(
        cluster_id=state.cluster_id,
        cluster_name=state.cluster_name,
        saved_at_ms=saved_at_ms,
        dns_provider=state.settings.ingress.dns.provider,
        ingress_address=state.settings.ingress.address,
        addresses=tuple(sorted(record.value for record in node_records(state.nodes).values())),
    )


def read_login(
    address: str, password_file: str | None, credentials_file: str | None
) -> dict[str, str]:
    """Return the environment variables that restic needs to open the repository.

    The password and credentials come from the given files, or else from the environment. On a
    terminal, a missing password is asked for.
    """
    if "@" in address and not address.startswith("sftp:"):
        raise CommandError(
            USAGE,
            "--repository must not contain credentials",
            hint="put RESTIC_REST_USERNAME and RESTIC_REST_PASSWORD in a --credentials-file",
        )
    if problem := address_error(address):
        raise CommandError(USAGE, f"--repository {problem}")
    password_file = password_file or os.environ.get("RESTIC_PASSWORD_FILE")
    password = _read(password_file) if password_file else os.environb.get(b"RESTIC_PASSWORD", b"")
    if not (password or password_file) and sys.stdin.isatty():
        password = click.prompt("The repository's password", hide_input=True, err=True).encode()
    if not password.strip():
        raise CommandError(
            USAGE,
            "the repository's password is required",
            "the cluster stored it as the secret backup/password",
            "add --password-file FILE, or set RESTIC_PASSWORD",
        )
    credentials = os.fsencode(
        "".join(f"{key}={value}\n" for key, value in os.environ.items() if is_credential_key(key))
    )
    credentials += _read(credentials_file) if credentials_file else b""
    try:
        return restic_environment(address, password, credentials)
    except ValueError as error:
        raise CommandError(USAGE, "invalid password or credentials", str(error)) from None


def _read(file: str) -> bytes:
    try:
        with open(file, "rb") as opened:
            return opened.read(LOGIN_BYTES_MAX)
    except OSError as error:
        raise CommandError(USAGE, f"cannot read {file}: {error.strerror}") from None


@contextlib.contextmanager
def explained(what: str, again: str) -> Iterator[None]:
    """Convert a failure to read the repository to a CommandError. `again` is the command to retry."""
    from cube.data.explain.failures import describe_failure
    from cube.model.storage.operations import FailureCode
    from cube.model.storage.requests import OperationKind

    try:
        yield
    except VolumeFailed as error:
        why = describe_failure(error.failure, OperationKind.RESTORE, "", "this host").why
        check = "check the address and the credentials"
        if error.failure.code is FailureCode.WRONG_PASSWORD:
            why = "wrong password for the repository"
            check = "check the password"
        elif error.failure.code in (FailureCode.NO_TOOLS, FailureCode.ENGINE):
            check = "install what is missing, and check that Docker is running"
        raise CommandError(FAILED, what, clean(why), f"{check}, then run: {again}") from None
    except TooOld as error:
        raise CommandError(FAILED, what, str(error)) from None
    except BadPacket as error:
        raise CommandError(
            FAILED,
            what,
            str(error),
            "choose another snapshot with --snapshot; to list them, run restic snapshots",
        ) from None
    except OSError as error:
        raise CommandError(FAILED, what, str(error), again) from None


def choose_state(found: Sequence[ClusterSnapshot], prefix: str, again: str) -> ClusterSnapshot:
    """Return the single saved state in `found`, the list of matches for `prefix`.

    Raise CommandError if nothing matches, or if states of several clusters match.
    """
    import datetime

    if not found:
        raise CommandError(
            NOT_FOUND,
            "the repository contains no cluster backup"
            + (f" with the id {prefix}" if prefix else ""),
            hint="check the address; restic snapshots lists cluster backups with the tag cluster-state",
        )
    if len(found) == 1:
        return found[0]
    choices = [
        f"{again} --snapshot {clean(snapshot.id[:SHORT_ID_CHARS])}    (cluster "
        f"{clean(snapshot.cluster_id)}, saved "
        f"{datetime.datetime.fromtimestamp(snapshot.at_ms / 1000, datetime.UTC):%Y-%m-%d %H:%M} UTC)"
        for snapshot in found
    ]
    raise CommandError(
        USAGE, "the repository contains backups of several clusters", hint="\n".join(choices)
    )


def restore_images(
    repository: OfflineRepository,
    snapshot: ClusterSnapshot,
    state: ClusterState,
    data_dir: str,
    again: str,
) -> None:
    """Download the cluster's images to the restored data directory, and warn about missing ones."""
    if not state.repositories:
        return
    note("downloading the images")
    with explained("restored the cluster, but could not restore its images", f"{again} --force"):
        missing = repository.download_images(snapshot, state, Path(data_dir))
    for name, count in sorted(Counter(missing).items()):
        note(
            f"warning: the repository is missing {plural(count, 'image')} of {name}; push it again"
        )


def volume_steps(state: ClusterState, address: str) -> list[str]:
    """Return one restore command for each project, and for each remaining volume set."""
    from cube.data.recovery.project_backups import project_sets
    from cube.data.volumes.claims import all_volumes
    from cube.data.volumes.sets import jobs_of_set, sets_on

    volumes = all_volumes(state)
    homes = Counter(name for name, _ in {(volume.name, volume.node_id) for volume in volumes})
    projects = _whole_projects(state)
    covered = {found for name in projects for found in project_sets(state, name)}
    steps = [f"cube volume restore {name}" for name in projects]
    for node_id in sorted({volume.node_id for volume in volumes}):
        for volume_set in sets_on(state, node_id):
            is_used = any(not job.deleted for job in jobs_of_set(state, volume_set))
            if is_used and volume_set.named_volumes and volume_set not in covered:
                name = volume_set.named_volumes[0]
                where = f"@{node_id}" if homes[name] > 1 else ""
                steps.append(f"cube volume restore {name}{where}")
    if address != state.settings.volumes.repository:
        return [f"cube cluster settings volume_repository={address}", *sorted(steps)]
    return sorted(steps)


def _whole_projects(state: ClusterState) -> list[str]:
    from cube.data.recovery.project_backups import is_project, project_records

    return [
        name
        for name in sorted(state.job_names)
        if is_project(state, name)
        if len({record.name for record in project_records(state, name)}) > 1
    ]
