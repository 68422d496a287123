"""Both ends of cube.volumes.mirror as plain processes, and a task that changes files at random."""

import contextlib
import json
import mmap
import os
import random
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from cube.volumes.mirror import changes
from cube.volumes.mirror.program import CUT_SHORT

NAMES = ("a", "b", "-c *", "d\n#e", "\udcff\\ ")
LARGE_BYTES = 300_000

# The command `crash_after` makes the program die at the given call that opens or changes a file.
_PROGRAM = """
import itertools, os, sys
from cube.volumes.mirror import files, index, program, sender, watcher

def crash_after(_, count):
    calls = itertools.count()
    def hook(event, _):
        if event.startswith(("os.", "open")) and next(calls) == count:
            os._exit(1)
    sys.addaudithook(hook)

program.Sending.crash_after = program.Receiving.crash_after = crash_after
files.Tree.flush_file_system = lambda *_: None  # it would wait for other tests' data
index.AUDIT_S_MIN = 60
if os.environ.get("ALL_FILES_ARE_HUGE"):
    sender.STAGED_IN_MEMORY_BYTES_MAX, sender.PATCHED_BYTES_MIN = 100_000, 200_000
    sender.patches._hashes_quickly = lambda: True
    files.try_to_clone = lambda *_: False
watcher.WATCHES_MAX = int(sys.argv[3])
program.main(*sys.argv[1:3])
"""


def let_ctimes_age(age_ns: int = 2 * changes.TICK_NS) -> None:
    """Wait until changed files are old enough that the next round will not send them again."""
    time.sleep(age_ns / changes.SECOND_NS)


class Crashed(Exception):
    pass


class Program:
    def __init__(self, role: str, root: Path, watches_max: int) -> None:
        command = [sys.executable, "-c", _PROGRAM, role, str(root), str(watches_max)]
        self.process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0
        )

    def begin(self, *command: object) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(json.dumps(command).encode() + b"\n")

    def result(self) -> Any:
        assert self.process.stdout is not None
        for line in filter(bytes.strip, self.process.stdout):
            reply = json.loads(line)
            if reply.get("is_working"):
                continue
            if reply.get("detail") == CUT_SHORT:  # the other end has crashed
                break
            assert "result" in reply, reply
            return reply["result"]
        raise Crashed

    def call(self, *command: object) -> Any:
        self.begin(*command)
        return self.result()

    def kill(self) -> None:
        self.process.kill()
        self.process.communicate()


class Ends:
    """A volume, its standby's copy, and the part of the agents that commits rounds."""

    def __init__(self, root: Path) -> None:
        self._roots = root / "source", root / "target"
        self.volume, self.copy = (top / "volumes/db" for top in self._roots)
        self.log = root / "target/scratch/db"
        self.volume.mkdir(parents=True)
        self.copy.mkdir(parents=True)
        self.committed = 0
        self.watches_max = 1_000
        self._programs: list[Program] = []

    def recover(self) -> None:
        """Kill both ends, and finish the committed rounds, as a failover would."""
        self.kill()
        self.receiver = Program("Receiving", self._roots[1], 0)
        self._programs.append(self.receiver)
        self.receiver.call("recover", ["db"] if self.committed else [], self.committed)

    def connect(self) -> None:
        source, target = self._roots
        for temporary in source / "tmp", source / "scratch", target / "tmp":
            remove(temporary)
            temporary.mkdir()
        self.sender = Program("Sending", source, self.watches_max)
        self._programs.append(self.sender)
        self.receiver.call("make_pipes")
        (source / "tmp/in").symlink_to(target / "tmp/out")
        (source / "tmp/out").symlink_to(target / "tmp/in")
        with (target / "tmp/in").open("r+b", 0):  # or each end would wait for the other
            self.receiver.begin("connect")
            self.sender.call("connect")
            self.receiver.result()

    def begin_round(self) -> None:
        self.receiver.begin("receive", 0)
        self.sender.call("catch_up")

    def seal_round(self) -> None:
        self.sender.call("send_capture")
        self.sender.call("end_sequence")
        self.receiver.result()
        self.receiver.call("seal", self.committed + 1)

    def round(self) -> int:
        """Run a whole round, and return the size of its redo log."""
        self.begin_round()
        assert self.sender.call("capture", True)
        self.seal_round()
        size_bytes = sum(file.stat().st_size for file in self.log.glob("[0-9]*"))
        self.committed += 1
        self.receiver.call("replay", self.committed)
        return size_bytes

    def kill(self) -> None:
        while self._programs:
            self._programs.pop().kill()


def remove(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    path.unlink(missing_ok=True)


class RandomTask:
    """A task that does everything to its files. `has_linked` is set when it adds a hard link."""

    def __init__(self, root: Path, rng: random.Random) -> None:
        self._root = root
        self._rng = rng
        self._mappings: list[mmap.mmap] = []
        self.may_link = True
        self.has_linked = False

    def change(self, count_max: int = 12) -> None:
        rng = self._rng
        actions: list[Callable[[Path, Path], None]] = []
        actions += [self._mkdir, self._write, self._rename, self._write_mapped] * 2
        actions += [
            self._symlink,
            self._link,
            self._set_attributes,
            self._overwrite,
            self._map,
            self._resize,
            self._remove,
        ]
        for _ in range(rng.randrange(count_max + 1)):
            entries = sorted(path for path in self._root.rglob("*") if not path.is_symlink())
            new = rng.choice([self._root, *filter(Path.is_dir, entries)]) / rng.choice(NAMES)
            with contextlib.suppress(OSError, ValueError):
                rng.choice(actions)(rng.choice(entries or [new]), new)

    def _mkdir(self, _: Path, new: Path) -> None:
        new.unlink(missing_ok=True)
        new.mkdir()

    def _write(self, _: Path, new: Path) -> None:
        new.write_bytes(self._rng.randbytes(self._rng.choice((4, LARGE_BYTES))))

    def _rename(self, old: Path, new: Path) -> None:
        old.rename(new)

    def _remove(self, old: Path, _: Path) -> None:
        remove(old)

    def _symlink(self, _: Path, new: Path) -> None:
        remove(new)
        new.symlink_to(self._rng.choice(NAMES))

    def _link(self, old: Path, new: Path) -> None:
        if self.may_link:
            os.link(old, new)
            self.has_linked = True

    def _set_attributes(self, old: Path, _: Path) -> None:
        old.chmod(self._rng.choice((0o700, 0o755)))
        os.setxattr(old, self._rng.choice(("user.a", "user.b")), self._rng.randbytes(2))
        os.removexattr(old, self._rng.choice(("user.a", "user.b", "user.c")))

    def _overwrite(self, old: Path, _: Path) -> None:
        before = old.stat()
        with old.open("r+b") as file:
            file.seek(self._rng.randrange(before.st_size))
            file.write(self._rng.choice((b"x", bytes(20_000))))
        os.utime(old, ns=(before.st_atime_ns, before.st_mtime_ns))

    def _resize(self, old: Path, _: Path) -> None:
        os.truncate(old, self._rng.randrange(4, 2 * LARGE_BYTES))

    def _map(self, old: Path, _: Path) -> None:
        with old.open("r+b") as file:
            self._mappings = [*self._mappings[-2:], mmap.mmap(file.fileno(), 4)]

    def _write_mapped(self, _: Path, __: Path) -> None:
        if self._mappings:
            self._rng.choice(self._mappings)[:] = self._rng.randbytes(4)
