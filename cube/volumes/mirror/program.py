"""Run the agent's commands: `program (Sending | Receiving) ROOT`.

Each line of input is a JSON list of a method's name and its arguments. The reply is a line with an
object that has a `result`, or a `code` and a `detail`. Objects with `is_working` may come before it. The
program accepts nothing after an error, and ends as soon as its input does.
"""

import contextlib
import errno
import json
import os
import queue
import signal
import sqlite3
import subprocess
import sys
import threading
import time
from typing import IO

from cube.volumes.mirror import files, records, stream
from cube.volumes.mirror.changes import Source
from cube.volumes.mirror.index import Row
from cube.volumes.mirror.receiver import Replica
from cube.volumes.mirror.sender import LocalCopy, Sender, Sink

# A task can give a sparse file any size, but the sum of a set's sizes must fit into the log.
SIZE_BYTES_MAX = 1 << 53
CUT_SHORT = "the stream of changes was cut short"
HEARTBEAT_S = 10.0
BUFFER_BYTES = 64 << 10
EARLY_ROUNDS_CPU_SHARE = 0.05
SHOWN_PATH_CHARS_MAX = 200
INDEX_ROOM_BYTES_MIN = 512 << 20


class VolumeDeleted(Exception):
    """Raised when a volume's directory was deleted on the host. It would look empty."""


class _End:
    """One end of a copy. ROOT has the directories `volumes`, `scratch`, and `tmp` in memory."""

    def __init__(self, root: str) -> None:
        self._root = root
        self._names = sorted(os.listdir(f"{root}/volumes"))

    def make_pipes(self) -> None:
        os.mkfifo(f"{self._root}/tmp/in")
        os.mkfifo(f"{self._root}/tmp/out")

    def _open_pipes(self) -> tuple[IO[bytes], IO[bytes]]:
        pipes = f"{self._root}/tmp"
        return open(f"{pipes}/in", "rb", BUFFER_BYTES), open(f"{pipes}/out", "wb", BUFFER_BYTES)

    def measure(self, parent: str, *options: str) -> dict[str, int]:
        """Return each volume's size according to du, which prints one even if files vanish."""
        command = ["du", "-s", "--block-size=1", *options, "--", *self._names]
        done = subprocess.run(command, cwd=parent, capture_output=True, check=False)
        sizes = (min(int(size), SIZE_BYTES_MAX) for size in done.stdout.split()[::2])
        return dict(zip(self._names, sizes, strict=True))

    def restored_sizes(self, parent: str) -> dict[str, int]:
        """Return the space that each volume's backup needs. restic may fill a sparse file's holes."""
        apparent = self.measure(parent, "--apparent-size")
        return {name: max(size, apparent[name]) for name, size in self.measure(parent).items()}

    def free_bytes(self) -> int:
        return files.free_bytes(f"{self._root}/volumes/{self._names[0]}")

    def abort(self) -> None:
        """Free the disk space of unfinished work."""

    def progress(self) -> tuple[str, int, int] | None:
        """Return the file that is arriving, its size and how much has come. Any thread may call this."""
        return None


class Sending(_End):
    """The commands for the end that reads the volumes. First call connect() or copy_locally()."""

    def __init__(self, root: str) -> None:
        super().__init__(root)
        self._source = Source(f"{root}/volumes", list(map(os.fsencode, self._names)))
        self._cpu_s = 0.0
        self._rest_until_s = 0.0
        self._spare_full_disk()

    def connect(self) -> None:
        """Learn what the receiver has."""
        incoming, outgoing = self._open_pipes()
        for value in records.read_sequence(incoming):
            self._source.index.put(*stream.described_row(value))
        self._remote = stream.RemoteCopy(incoming, outgoing)
        self._begin(self._remote)

    def copy_locally(self) -> bool:
        """Make ROOT/staging the copy. Return True if its files will be clones."""
        self._begin(LocalCopy(f"{self._root}/staging"))
        places = [f"{self._root}/scratch", f"{self._root}/staging/{self._names[0]}"]
        volumes = [f"{self._root}/volumes/{name}" for name in self._names]
        with open(f"{places[0]}/probe", "w+b", 0) as one, open(f"{places[1]}/probe", "wb") as other:
            os.unlink(other.name)
            one.write(b"probe")
            is_one_disk = len({os.stat(place).st_dev for place in places + volumes}) == 1
            return is_one_disk and files.try_to_clone(one.fileno(), other.fileno())

    def _begin(self, sink: Sink) -> None:
        root = self._root
        self._sender = Sender(self._source, sink, memory=f"{root}/tmp", scratch=f"{root}/scratch")
        self.catch_up = self._sender.catch_up
        self.prepare_capture = self._sender.prepare_capture
        self.prepare_freeze = self._sender.prepare_freeze
        self.confirm_capture = self._sender.confirm_capture

    def capture(self, is_frozen: bool) -> bool | str:
        """Return True if the remaining changes are staged. Without room for them, return a detail."""
        try:
            return self._sender.capture_frozen() if is_frozen else self._sender.capture_live()
        except OSError as error:  # the program must live on, so that the set can leave this disk
            if error.errno not in (errno.ENOSPC, errno.EDQUOT, errno.EROFS):
                raise
            self._sender.discard_capture()
            return error.amounts if isinstance(error, files.NoSpace) else ""

    def take_costs(self) -> tuple[int, tuple[str, int, int] | None]:
        """Return the bytes that were read only to compare them, and the fields of a BusyFile."""
        compared_bytes = self._sender.compared_bytes + self._remote.compared_bytes
        self._sender.compared_bytes = self._remote.compared_bytes = 0
        busy = self._sender.busy_file
        return min(compared_bytes, SIZE_BYTES_MAX), busy and (_shown(busy.path), *busy[1:])

    def limit_bandwidth(self, bytes_per_s: int) -> None:
        self._remote.limit_bytes_per_s = bytes_per_s

    def poll(self) -> tuple[bool, int, bool]:
        """Return the fields of cube.ports.standbys.SourceStatus."""
        is_due = self._source.watcher.has_changes() and time.monotonic() > self._rest_until_s
        return is_due, self._room_bytes(), bool(self._source.unwatched)

    def _room_bytes(self) -> int:
        try:  # this fails on a read-only disk, or on one without a free inode
            os.close(os.open(f"{self._root}/scratch", os.O_TMPFILE | os.O_WRONLY))
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EROFS, errno.EIO):
                return 0
        return self.free_bytes()

    def _spare_full_disk(self) -> None:
        if self._room_bytes() < INDEX_ROOM_BYTES_MIN:
            self._source.index.stay_in_memory()

    def audit(self, is_complete: bool = False) -> int:
        """Begin a round. Return the number of changes that the watcher turns out to have missed."""
        self._spare_full_disk()
        missed = self._source.audit(is_complete=is_complete)
        self._cpu_s = time.thread_time()
        return missed

    def live_pass(self) -> int:
        """Send all changes, including busy files, and return their size in bytes."""
        self._sender.changed_bytes = 0
        self._sender.live_pass(skips_busy=False)
        self._check_volumes()
        return min(self._sender.changed_bytes, SIZE_BYTES_MAX)

    def send_capture(self) -> int:
        """Send what was captured. Return the copy's disk usage, or 0 if the volumes are empty."""
        self._sender.send_capture()
        self._check_volumes()
        index = self._source.index
        has_files = any(any(index.children(volume)) for volume in self._source.volumes)
        return max(1, self._sender.used_bytes) if has_files else 0

    def end_sequence(self) -> None:
        self._remote.end_sequence()

    def flush(self) -> None:
        self._sender.flush()
        cost_s = time.thread_time() - self._cpu_s
        self._rest_until_s = time.monotonic() + cost_s / EARLY_ROUNDS_CPU_SHARE

    def _check_volumes(self) -> None:
        for name in self._names:
            if not os.stat(f"{self._root}/volumes/{name}").st_nlink:
                raise VolumeDeleted(name)


class Receiving(_End):
    """The commands for the end that writes the copies. Each has its log in ROOT/scratch/NAME."""

    def __init__(self, root: str) -> None:
        super().__init__(root)
        self._replicas: dict[bytes, Replica] = {}

    def recover(self, good: list[str], committed: int) -> None:
        """Open the copies, and bring those of the volumes `good` to the round `committed`."""
        for name in self._names:
            volume = os.fsencode(name)
            log = f"{self._root}/scratch/{name}"
            self._replicas[volume] = Replica(
                f"{self._root}/volumes", volume, log, is_new=name not in good
            )
            self._replicas[volume].recover(committed)

    def connect(self) -> int:
        """Tell the sender what the copies have. Return their disk usage."""
        self._incoming, self._outgoing = self._open_pipes()
        used_bytes = 0
        for replica in self._replicas.values():
            for path, row in replica.describe():
                records.write(self._outgoing, (path, *row[:-1]))  # without its fingerprint
                used_bytes += row.used_bytes
        self._reply(None)
        return used_bytes

    def receive(self, spare_bytes: int) -> None:
        """Receive a sequence of records, and keep this much space free."""
        for record in records.read_sequence(self._incoming):
            stream.check_record(record)
            kind, path, *arguments = record
            replica = self._replicas[files.volume_of(path)]
            replica.spare_bytes = spare_bytes
            if kind == stream.ASK:
                self._reply(replica.digests(path, Row(*arguments[0])))
            else:
                replica.receive(record, self._incoming)

    def _reply(self, value: bytes | None) -> None:
        records.write(self._outgoing, value)
        self._outgoing.flush()

    def flush(self) -> None:
        for replica in self._replicas.values():
            replica.flush()

    def seal(self, number: int) -> bool:
        """End a round. Return False if committing it would change nothing."""
        for replica in self._replicas.values():
            replica.audit()
        changed = [replica.seal(number) for replica in self._replicas.values()]
        return any(changed)

    def replay(self, committed: int) -> None:
        for replica in self._replicas.values():
            replica.replay(committed)

    def abort(self) -> None:
        for replica in self._replicas.values():
            replica.discard_round()

    def progress(self) -> tuple[str, int, int] | None:
        arriving = (replica.progress for replica in list(self._replicas.values()))
        return next(((_shown(found[0]), *found[1:]) for found in arriving if found), None)


def _shown(path: bytes) -> str:
    """Return the end of a path, without the characters that a terminal would interpret."""
    text = path.decode(errors="replace")[-SHOWN_PATH_CHARS_MAX:]
    return "".join(char if char.isprintable() else "?" for char in text)


def _describe(error: Exception) -> dict[str, str]:
    """Return a FailureCode and its detail. The names of files are data, so they are left out."""
    match error:
        case VolumeDeleted():
            return {"code": "no_data", "detail": str(error)}
        case files.NoSpace():
            return {"code": "no_space", "detail": error.amounts}
        case (
            OSError(errno=errno.ENOSPC | errno.EDQUOT)
            | sqlite3.Error(sqlite_errorcode=sqlite3.SQLITE_FULL)
        ):
            return {"code": "no_space", "detail": ""}
        case EOFError() | BrokenPipeError():
            return {"code": "transfer", "detail": CUT_SHORT}
        case OSError():
            return {"code": "transfer", "detail": str(error.strerror)}
        case subprocess.CalledProcessError():
            return {"code": "transfer", "detail": "cannot delete a directory"}
        case _:
            return {"code": "transfer", "detail": str(error) or type(error).__name__}


def _answer(reply: object) -> None:
    os.write(1, json.dumps(reply).encode() + b"\n")


def _read_commands(commands: queue.Queue[str]) -> None:
    for line in sys.stdin:
        commands.put(line)
    os._exit(0)


def _beat(clock: int, end: _End) -> None:
    """Print a line whenever the main thread, whose CPU clock this is, has done any work."""
    while True:
        before_ns = time.clock_gettime_ns(clock)
        time.sleep(HEARTBEAT_S)
        if time.clock_gettime_ns(clock) != before_ns:
            _answer({"is_working": True, "progress": end.progress()})


def main(role: str, root: str) -> None:
    """Answer commands until the input ends or one of them fails."""
    signal.signal(signal.SIGIO, signal.SIG_IGN)  # see files.may_have_writer
    commands: queue.Queue[str] = queue.Queue(maxsize=1)
    clock = time.pthread_getcpuclockid(threading.get_ident())
    threading.Thread(target=_read_commands, args=[commands]).start()
    end = _End(root)
    try:
        end = Sending(root) if role == Sending.__name__ else Receiving(root)
        threading.Thread(target=_beat, args=[clock, end], daemon=True).start()
        while True:
            name, *arguments = json.loads(commands.get())
            _answer({"result": getattr(end, name)(*arguments)})
    except Exception as error:  # noqa: BLE001 - the agent reports it
        with contextlib.suppress(OSError):
            end.abort()
        _answer(_describe(error))
        threading.Event().wait()  # open pipes keep the other end from failing first


if __name__ == "__main__":
    main(*sys.argv[1:])
