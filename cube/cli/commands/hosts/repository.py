"""Read the backup repository from a new host, and restore the cluster's state there.

The password and credentials travel as the scripts' input, because hosts log the scripts themselves.
"""

import functools
import gzip
import io
import shlex
import tarfile
from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from cube.cli.commands.cluster.restore_repository import Original
from cube.cli.commands.hosts import remote, software
from cube.cli.commands.hosts.survey import Host
from cube.cli.exits import FAILED, USAGE, CommandError, clean
from cube.cli.output import note
from cube.model.paths import default_data_dir
from cube.model.storage.operations import FailureCode
from cube.onefile.staging import RESTIC
from cube.volumes.core import restic_output
from cube.volumes.core.cluster_backups import ClusterSnapshot, cluster_snapshots
from cube.volumes.core.restic_listing import ListedSnapshot
from cube.volumes.core.restic_login import READ_VARIABLES, SET_UP_SSH

OPEN_TIMEOUT_S = 30  # restic itself retries an unreachable repository for up to 15 minutes
RECORD_FILE = "rebuild.json"
_GZIP_MAGIC = b"\x1f\x8b"
# This runs with a /tmp of its own, in memory, so nothing stays on the host.
_LIST = f"""set -e
{READ_VARIABLES}mount -t tmpfs -o mode=700 tmpfs /tmp
gzip -d >/tmp/restic; chmod 700 /tmp/restic
{SET_UP_SSH}export RCLONE_CONFIG=/dev/null
set -- /tmp/restic --no-cache --no-lock -o 'sftp.args=-F /tmp/.ssh/config'
timeout -s KILL {OPEN_TIMEOUT_S} "$@" cat config >/dev/null
"$@" list snapshots >/tmp/ids
sort /tmp/ids | sha256sum | cut -c1-64
"$@" snapshots --json --path /cluster/state
"""
_TIMED_OUT = (137, 124)  # the exit codes of GNU's `timeout -s KILL`, and of uutils' before 0.13


class Login(NamedTuple):
    """The repository's address, and the secret variables that restic needs to open it."""

    address: str
    variables: Mapping[str, str]

    def as_input(self) -> bytes:
        return "".join(f"{key}={value}\n" for key, value in self.variables.items()).encode() + b"\n"


class Contents(NamedTuple):
    """The repository's saved states. `digest` changes with every backup and upload of WAL."""

    digest: str
    states: list[ClusterSnapshot]


class Record(msgspec.Struct, frozen=True):
    """The file that marks the first host of an unfinished rebuild.

    Only this file distinguishes the copy from the original cluster, which has the same id. `digest`
    is the repository's digest at the start of the rebuild.
    """

    snapshot: str
    digest: str
    original: Original


def read_contents(host: Host, program: software.Program, login: Login) -> Contents:
    """List the repository from the host, without installing anything. May raise CommandError."""
    note(f"{host}: reading the repository")
    script = shlex.join(["unshare", "--mount", "sh", "-c", _LIST])
    data = login.as_input() + _zipped_restic(program)
    result = remote.attempt(host.destination, script, data, software.TIMEOUT_S)
    what = f"cannot read the repository {login.address} from {host}"
    if result.code:
        secrets = [value for key, value in login.variables.items() if key != "RESTIC_REPOSITORY"]
        failure = restic_output.failure_of(result.errors, secrets)
        if failure.code is FailureCode.WRONG_PASSWORD:
            hint = "use the password that Cube showed when backups were turned on"
            raise CommandError(FAILED, what, "the password is wrong", hint)
        why = clean(failure.detail)
        if restic_output.is_missing(result.errors):
            why = "there is no repository at this address"
        elif result.code in _TIMED_OUT:
            why = f"it could not be opened within {OPEN_TIMEOUT_S}s: {why}"
        raise CommandError(FAILED, what, why, "check --repository and --credentials-file")
    digest, _, listing = result.output.partition("\n")
    try:
        listed = msgspec.json.decode(listing, type=list[ListedSnapshot])
    except msgspec.MsgspecError:
        raise CommandError(FAILED, what, "restic printed no list of snapshots") from None
    return Contents(digest, [state for item in listed for state in cluster_snapshots(item)])


@functools.cache
def _zipped_restic(program: software.Program) -> bytes:
    archive = io.BytesIO(program.data[program.data.find(_GZIP_MAGIC) :])
    try:
        with tarfile.open(fileobj=archive) as files:
            restic = files.extractfile(RESTIC)
            return gzip.compress(restic.read() if restic else b"", compresslevel=1)
    except tarfile.TarError, KeyError, EOFError:
        raise CommandError(USAGE, "--program is not a Cube executable", "", "omit it") from None


def _preamble(host: Host) -> str:
    """Return the lines that wait for any earlier script, and set $data and $record."""
    data_dir = host.setting("node", "data_dir") or default_data_dir({}, is_root=True)
    return f'{remote.EXCLUSIVELY}data={shlex.quote(data_dir)}; record="$data/{RECORD_FILE}"\n'


def restore_state(
    host: Host, advertise: str, login: Login, snapshot: str, digest: str, *, is_drill: bool
) -> Record:
    """Restore the state and the images into the host's data directory. May raise CommandError."""
    note(f"{host}: restoring the cluster's state and images")
    command = [host.program, "cluster", "restore", "--force", "--output", "json"]
    command += ["--repository", login.address, "--snapshot", snapshot, "--advertise", advertise]
    command += ["--config", "/etc/cube/cube.toml"] if host.config else []
    command += ["--drill"] if is_drill else []
    # The restore must not write to the connection, which may close. After a failure, the host must
    # not count as a node, because it may lack the images.
    script = f"""{READ_VARIABLES}{_preamble(host)}
if [ ! -e "$record" ]; then
  systemctl stop cube 2>/dev/null
  errors=$(mktemp); trap 'rm -f "$errors"' EXIT
  original=$({shlex.join(command)} --data-dir "$data" 2>"$errors") ||
    {{ rm -f "$data/node.json"; cat "$errors"; exit 1; }}
  printf '{{"snapshot": "%s", "digest": "%s", "original": %s}}' \\
    {shlex.join([snapshot, digest])} "$original" >"$record"
  sync "$record" "$data"
fi
cat "$record"
"""
    action = "restore the cluster's state"
    text = remote.run(host.destination, action, script, login.as_input(), software.TIMEOUT_S)
    return _parse_record(host, text)


def read_record(host: Host) -> Record | None:
    """Return the record of the unfinished rebuild that began on this host, if there is one."""
    script = _preamble(host) + '[ ! -e "$record" ] || cat "$record"'
    text = remote.run(host.destination, f"read {RECORD_FILE}", script, b"", software.TIMEOUT_S)
    return _parse_record(host, text) if text else None


def remove_record(host: Host) -> None:
    remote.run(host.destination, f"remove {RECORD_FILE}", _preamble(host) + 'rm -f "$record"')


def _parse_record(host: Host, text: str) -> Record:
    try:
        return msgspec.json.decode(text, type=Record)
    except msgspec.MsgspecError as error:
        hint = "reinstall that host, and run the same command again"
        raise CommandError(
            FAILED, f"{RECORD_FILE} is damaged on {host}", str(error), hint
        ) from None
