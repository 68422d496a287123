"""Parse restic's output, and encode the details of volume backups as snapshot tags."""

import datetime
import re
from collections.abc import Iterable, Mapping

import msgspec

from cube.model.errors import VolumeFailed
from cube.model.storage.operations import DETAIL_CHARS_MAX, FailureCode, VolumeFailure
from cube.model.units import whole_number
from cube.ports.volume_backups import Retention, StoredBackup
from cube.ports.volumes import VolumeSnapshot
from cube.volumes.core.locks import Lock
from cube.volumes.core.restic_listing import ListedSnapshot
from cube.volumes.core.tools import CACHE

HIDDEN = "***"
SECRET_CHARS_MIN = 4  # hiding a shorter value would only garble the message
BATCH_TAG = "batch:"
SETBACK_TAG = "after-setback:"
RETRY = "returned error, retrying"
UNLOCK_FAILED = b"error while unlocking"

_EPOCH = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)
_VOLUME_TAG = re.compile(r"volume:([a-zA-Z0-9][a-zA-Z0-9_.-]*)@(.+)")
_APP_TAG = re.compile(r"app:(.+)=(.+)")
_SIZE_TAG = re.compile(r"bytes:(.+)=(.+)")
_KEEP_TAG = re.compile(r"keep:([0-9]{1,9})d([0-9]{1,9})w([0-9]{1,9})m")
_REPOSITORY_ID = re.compile(rb'"id": *"([0-9a-f]{64})"')
_VERSION = re.compile(rb"restic (\d{1,4})\.(\d{1,4})")
_RESTORE_OPTIONS = {"--sparse": (0, 15), "--json": (0, 16)}  # minimum restic versions
_URL_LOGIN = re.compile(r"(?<=://)[^/\s]*@")
_URL_QUERY = re.compile(r"(://[^\s?\"]*)\?[^\s\"]*")  # a URL's query may contain a signature
_ADVICE = re.compile(r"Is there a repository at the following location\?.*", re.DOTALL)
_STACK_FRAME = re.compile(r"\t.*|(github\.com/|main\.|runtime\.|golang\.org/)\S*")
# what restic and its libraries put before the cause: their own calls, and the request that failed
_CALLS = re.compile(
    rf"(\w+\(<[^>]*>[^)]*\) {RETRY} after \S+|unable to open config file:|Stat:|client\.\w+:"
    r'|(Head|Get|Put|Post|Delete) "[^"]*":(?= dial tcp)) '
)
_PATTERNS = {
    FailureCode.WRONG_PASSWORD: r"wrong password or no key found",
    FailureCode.REPOSITORY_FULL: (
        r"no space left|quota|insufficient storage|storage ?full|minimum free (disk|drive)"
        r"|storage[ _]cap[ _]exceeded"  # Backblaze has a cap for downloads too
    ),
    FailureCode.UNREACHABLE: (
        r"dial tcp|no such host|connection (refused|reset)|i/o timeout|handshake timeout"
        r"|network is unreachable|no route to host|could not resolve hostname|connection timed out"
    ),
    # Many servers report a full disk only as an internal error.
    FailureCode.WRITE_REFUSED: (
        rf"Save\(<[^>]*>\) {RETRY}|unable to (create lock|save).*(denied|forbidden|read-only)"
    ),
}
_MISSING = re.compile(
    r"repository does not exist|(unable to open config file|Stat\(<config/).*("
    r"(key|bucket|blob|container|file|config/?>?) does not exist|not ?found|doesn't exist|[ (]404\b"
    r"|config: no such file)",
    re.IGNORECASE,
)
_CACHE_FAULT = re.compile(
    rf"invalid data returned|ciphertext verification failed|unable to open cache| {CACHE}/"
)
_VANISHED = re.compile(
    r"Load\(<(index|snapshot)/.*(not exist|no such file|not ?found|\b404\b)", re.IGNORECASE
)


class Message(msgspec.Struct, frozen=True):
    """A line that `restic backup --json` or `restic restore --json` prints."""

    message_type: str
    total_bytes: int = 0
    bytes_done: int = 0
    bytes_restored: int = 0
    snapshot_id: str = ""


def volume_tags(series: Mapping[str, str]) -> list[str]:
    return [f"volume:{name}@{one}" for name, one in series.items()]


def app_tags(apps: Mapping[str, str]) -> list[str]:
    return [f"app:{name}={app}" for name, app in apps.items() if app]


def size_tags(sizes: Mapping[str, int]) -> list[str]:
    return [f"bytes:{name}={size_bytes}" for name, size_bytes in sizes.items()]


def retention_tag(retention: Retention) -> str:
    return f"keep:{retention.daily}d{retention.weekly}w{retention.monthly}m"


def format_time(at_ms: int) -> str:
    """Format a time for restic's --time option. restic must be running in UTC."""
    at = _EPOCH + datetime.timedelta(milliseconds=at_ms)
    return at.replace(tzinfo=None).isoformat(" ", "milliseconds")


def parse_repository_id(output: bytes) -> str:
    """Return the id in the output of `restic cat config`, or "" if there is none."""
    match = _REPOSITORY_ID.search(output)
    return "" if match is None else match[1].decode()


def parse_ids(output: bytes) -> list[str]:
    """Return the ids in the output of `restic list`."""
    return re.findall(r"(?m)^[0-9a-f]{64}$", output.decode(errors="replace"))


def parse_lock(output: bytes) -> Lock:
    """Parse the output of `restic cat lock`, which may have warnings, or raise VolumeFailed."""
    try:
        return msgspec.json.decode(output[output.rfind(b"{") : output.rfind(b"}") + 1], type=Lock)
    except ValueError:
        raise VolumeFailed(FailureCode.REPOSITORY, "restic printed no lock") from None


def parse_message(line: bytes) -> Message | None:
    try:
        return msgspec.json.decode(line, type=Message)
    except ValueError, RecursionError:  # restic prints files' names verbatim
        return None


def restore_options(version_output: bytes) -> list[str]:
    """Return the options for sparse files and progress, given the output of `restic version`."""
    found = _VERSION.search(version_output)
    version = (int(found[1]), int(found[2])) if found else (0, 0)
    return [option for option, since in _RESTORE_OPTIONS.items() if version >= since]


class BackupList:
    """A collector of the volume backups in a listing, or of those that hold one of `names`.

    A listing can be long, so the backups of a volume set share their dicts of series and
    applications, and the sizes of single volumes are kept only if `keeps_sizes` is True.
    """

    def __init__(self, *names: str, keeps_sizes: bool = False) -> None:
        self._names = set(filter(None, names))
        self._keeps_sizes = keeps_sizes
        self._shared: dict[frozenset[tuple[str, str]], dict[str, str]] = {}
        self._backups: list[StoredBackup] = []

    def add(self, found: ListedSnapshot) -> None:
        tags = found.tags or ()
        series = _tagged(_VOLUME_TAG, tags)
        if not series or (self._names and self._names.isdisjoint(series)):
            return
        apps, tagged = _tagged(_APP_TAG, tags), _tagged(_SIZE_TAG, tags)
        sizes = {name: whole_number(tagged.get(name, "")) or 0 for name in series}
        at = datetime.datetime.fromisoformat(found.time).astimezone(datetime.UTC)
        setback = next((tag for tag in tags if tag.startswith(SETBACK_TAG)), "")
        snapshot = VolumeSnapshot(
            id=found.id,
            at_ms=(at - _EPOCH) // datetime.timedelta(milliseconds=1),
            series=self._shared.setdefault(frozenset(series.items()), series),
            apps=self._shared.setdefault(frozenset(apps.items()), apps),
            size_bytes=sum(sizes.values()),
            batch=next((tag for tag in tags if tag.startswith(BATCH_TAG)), ""),
            after_setback_ms=whole_number(setback.removeprefix(SETBACK_TAG)) or 0,
        )
        kept = sizes if self._keeps_sizes else {}
        self._backups.append(StoredBackup(snapshot, kept, _retention(tags)))

    def oldest_first(self) -> list[StoredBackup]:
        return sorted(self._backups, key=lambda one: (one.snapshot.at_ms, one.snapshot.id))


def _retention(tags: Iterable[str]) -> Retention:
    match = next(filter(None, map(_KEEP_TAG.fullmatch, tags)), None)
    return Retention() if match is None else Retention(*map(int, match.groups()))


def _tagged(pattern: re.Pattern[str], tags: Iterable[str]) -> dict[str, str]:
    return {match[1]: match[2] for tag in tags if (match := pattern.fullmatch(tag))}


def is_missing(text: str) -> bool:
    """Return True if restic's error says that there is no repository at the address."""
    return _code_of(text) is FailureCode.REPOSITORY and _MISSING.search(text) is not None


def is_locked(text: str) -> bool:
    return "repository is already locked" in text


def is_cache_fault(line: str) -> bool:
    """Return True if this error of restic may be due to a damaged cache or its full disk."""
    is_race = line.startswith("error clearing")  # two processes have removed the same old file
    return not is_race and _CACHE_FAULT.search(line) is not None


def has_vanished(line: str) -> bool:
    """Return True if the line says that a snapshot or an index file was listed, but is gone."""
    return _VANISHED.search(line) is not None


def lacks_ssh_error(text: str) -> bool:
    """Return True if restic could not start an SFTP session, but did not print ssh's reason."""
    if "unable to start the sftp session" not in text:
        return False
    if "subprocess ssh: @@@" in text:  # the reason comes after a long banner, which can be cut off
        return "Host key verification failed" not in text
    return "subprocess ssh:" not in text


def is_permanent_error(line: str) -> bool:
    """Return True if the line says that restic is retrying an error that retries cannot fix.

    This is the case if the repository is full or does not exist.
    """
    return RETRY in line and (_code_of(line) is FailureCode.REPOSITORY_FULL or is_missing(line))


def is_disk_full(text: str) -> bool:
    """Return True for ENOSPC and EDQUOT, as opposed to a provider's quota of downloads."""
    return "no space left on device" in text or "disk quota exceeded" in text


def is_refused_lock(line: str) -> bool:
    """Return True if the line says that the server responded, but did not store restic's lock."""
    return "Save(<lock/" in line and _code_of(line) is FailureCode.WRITE_REFUSED


def failure_of(text: str, secrets: Iterable[str]) -> VolumeFailure:
    """Convert restic's error output to a failure with a short message, redacting `secrets`."""
    code = _code_of(text)
    if code is FailureCode.WRONG_PASSWORD:
        return VolumeFailure(code)
    for secret in sorted(secrets, key=len, reverse=True):
        if len(secret) >= SECRET_CHARS_MIN:
            text = text.replace(secret, HIDDEN)
    text = _URL_QUERY.sub(r"\1", _URL_LOGIN.sub("", _ADVICE.sub("", text)))
    lines = [line for line in text.split("\n") if line.strip() and not _STACK_FRAME.fullmatch(line)]
    # The last line that shows the cause says more than a summary such as "There were 3 errors".
    causes = [line for line in lines if _code_of(line) is code is not FailureCode.REPOSITORY]
    words = _CALLS.sub("", " ".join(causes[-1:] or lines[-3:])).replace("Fatal: ", "").split()
    detail = "".join(char for char in " ".join(words) if char.isprintable())
    if len(detail) > DETAIL_CHARS_MAX:  # the cause comes last
        tail = detail[-DETAIL_CHARS_MAX:]
        detail = tail.partition(" ")[2] or tail
    return VolumeFailure(code, detail)


def plain_text(line: bytes) -> str:
    """Return a line of output as text. Since version 0.17, errors can be wrapped in JSON."""
    try:
        value = msgspec.json.decode(line, type=dict[str, object])
        return str(value.get("message") or value.get("error") or "")
    except ValueError, RecursionError:
        return line.decode(errors="replace")


def _code_of(text: str) -> FailureCode:
    text = _ADVICE.sub("", text)
    found = (code for code, pattern in _PATTERNS.items() if re.search(pattern, text, re.IGNORECASE))
    return next(found, FailureCode.REPOSITORY)
