"""Parse the --at option of `cube volume restore`, and describe backups and other copies."""

import contextlib
import datetime
import re
import time
from collections.abc import Sequence

from cube.cli.exits import USAGE, CommandError
from cube.cli.output import age
from cube.model.units import format_time, parse_duration_ms
from cube.model.views.volumes import SetAsideView, StandbyView, VolumeView

HINTS_MAX = 5
SNAPSHOT_CHARS = 8  # the length of the short ids that restic shows
_SNAPSHOT = re.compile(rf"[0-9a-f]{{{SNAPSHOT_CHARS},64}}")
_CLOCK = r"\d\d?:\d\d(?P<seconds>:\d\d)?"
_TIME_OF_DAY = re.compile(_CLOCK)
_DATE_TIME = re.compile(rf"\d{{4}}-\d\d-\d\d(?P<clock>[T ]{_CLOCK}(?P<fraction>\.\d+)?\S*)?")
_SECOND = datetime.timedelta(seconds=1)
_MILLISECOND = datetime.timedelta(milliseconds=1)


def parse_at(text: str, now: datetime.datetime) -> str | datetime.datetime:
    """Parse `text` as a snapshot id or as the latest acceptable backup time.

    Times without a zone are local, and a time of day means its most recent occurrence. A time is
    extended to the end of its smallest unit, so `02:00` matches a backup taken at 02:00:14. Raise
    CommandError if the text is invalid.
    """
    if _SNAPSHOT.fullmatch(text):
        return text
    with contextlib.suppress(ValueError, OverflowError):
        if found := _TIME_OF_DAY.fullmatch(text):
            clock = datetime.time.fromisoformat(text if text[2] == ":" else f"0{text}")
            moment = datetime.datetime.combine(now.astimezone().date(), clock)
            if moment.astimezone() > now:
                moment -= datetime.timedelta(days=1)
            return _end_of(moment, seconds=1 if found["seconds"] else 60)
        if found := _DATE_TIME.fullmatch(_with_offset(text)):
            moment = datetime.datetime.fromisoformat(found[0])
            if found["fraction"]:
                return moment.astimezone()
            unit_s = 1 if found["seconds"] else 60 if found["clock"] else 86_400
            return _end_of(moment, seconds=unit_s)
        return now - parse_duration_ms(text) * _MILLISECOND
    raise CommandError(
        USAGE,
        f"--at: {text[:80]!r} is neither a time nor a backup id",
        hint="--at 02:00    --at '2026-01-31 02:00'    --at 2h    --at 3fa9c1d2",
    )


def _with_offset(text: str) -> str:
    """Replace a trailing zone name, as Cube prints it, with its offset. It must be UTC or local."""
    rest, _, zone = text.rpartition(" ")
    if zone == "UTC":
        return f"{rest}Z"
    if zone not in time.tzname:
        return text
    offset_s = -(time.timezone if zone == time.tzname[0] else time.altzone)
    return rest + datetime.time(tzinfo=datetime.timezone(_SECOND * offset_s)).strftime("%z")


def _end_of(moment: datetime.datetime, *, seconds: int) -> datetime.datetime:
    return (moment + datetime.timedelta(seconds=seconds) - _MILLISECOND).astimezone()


def local_time(at: str | None) -> str:
    """Format an RFC 3339 time in the local zone, in a form that --at accepts."""
    if at is None:
        return "–"
    return datetime.datetime.fromisoformat(at).astimezone().strftime("%Y-%m-%d %H:%M:%S %Z")


def utc_time(at: str | None) -> str:
    """Format an RFC 3339 time as the cluster does in its texts about standbys and failovers."""
    if at is None:
        return "–"
    return format_time(int(datetime.datetime.fromisoformat(at).timestamp()) * 1000)


def diverged_warnings(copies: Sequence[SetAsideView]) -> list[str]:
    """Return a warning for each of the first few copies that a failover set aside."""
    return [
        f"{copy.reference} on {copy.node_name} is the only copy of the writes lost in the failover at "
        f"{utc_time(copy.at)}; to read them while {copy.node_name} is up: {copy.open_command}"
        for copy in copies
        if copy.replaced_by == "failover" and not copy.lossless
    ][:HINTS_MAX]


def _worth(standby: StandbyView) -> str:
    return "in sync" if standby.in_sync else f"current as of {utc_time(standby.good_until)}"


def restore_hints(volumes: Sequence[VolumeView]) -> list[str]:
    """Return hints that suggest a failover or a restore for the first few volumes with copies."""
    hints = [
        f"{volume.name} has a copy on {volume.standby.copy_node} that is {_worth(volume.standby)}; "
        f"to use it: cube volume failover {volume.name}@{volume.node_name}"
        for volume in volumes
        if volume.standby is not None and volume.is_standby_newest
    ]
    hints += [
        f"{volume.name} has a backup that is at most {age(volume.backup.at)} old"
        f"{', and the WAL since then' if volume.wal_archived else ''}; "
        f"to use it: cube volume restore {volume.name}@{volume.node_name}"
        for volume in volumes
        if volume.backup is not None
    ]
    return list(dict.fromkeys(hints))[:HINTS_MAX]
