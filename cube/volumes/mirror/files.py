"""Read and write the entries of a directory tree, without following any link."""

import contextlib
import ctypes
import errno
import fcntl
import os
import stat
import subprocess
from collections.abc import Callable, Iterator
from typing import NamedTuple

GONE = (FileNotFoundError, NotADirectoryError)
PATH_BYTES_MAX = 4096
READING = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK  # a task could swap a pipe in

_FICLONE = 0x40049409
# Other extended attributes, such as SELinux labels, belong to the host.
_KEPT_ATTRIBUTES = ("user.", "system.posix_acl_", "security.capability")
_LIBC = ctypes.CDLL(None, use_errno=True)


class Entry(NamedTuple):
    """A file of any type, with the paths of all its hard links. See also index.Row."""

    paths: list[bytes]
    inode: int
    stamp: int
    mode: int
    owner: tuple[int, int]
    mtime_ns: int
    size_bytes: int
    used_bytes: int
    device: int
    link_target: bytes
    attributes: dict[str, bytes]
    digest: int = 0


class Tree:
    """A directory with one subdirectory for each volume. Paths have the form `VOLUME/a/b`."""

    def __init__(self, root: str) -> None:
        self.root = root
        self._parent: tuple[bytes, int] | None = None

    def locate(self, path: bytes, *, makes_parents: bool = False) -> bytes:
        """Return a name for the entry that is valid until the next call. May raise GONE."""
        if len(path) > PATH_BYTES_MAX:
            raise OSError(
                errno.ENAMETOOLONG,
                f"a path has over {PATH_BYTES_MAX} bytes, and must be shortened or deleted",
            )
        parent, _, name = path.rpartition(b"/")
        if self._parent is None or self._parent[0] != parent:
            self.close()
            self._parent = parent, self._open(parent, makes_parents=makes_parents)
        return _inside(self._parent[1], name)

    def _open(self, path: bytes, *, makes_parents: bool) -> int:
        descriptor = os.open(self.root, os.O_PATH)
        for name in filter(None, path.split(b"/")):
            with closing(descriptor):
                location = _inside(descriptor, name)
                if makes_parents:
                    _make_directory(location)
                descriptor = os.open(location, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW)
        return descriptor

    def close(self) -> None:
        """Close the cached directory, which may have been renamed. The tree remains usable."""
        if self._parent is not None:
            os.close(self._parent[1])
        self._parent = None

    def status(self, path: bytes) -> os.stat_result | None:
        try:
            return os.lstat(self.locate(path))
        except GONE:
            return None

    def children(self, path: bytes) -> Iterator[bytes]:
        with contextlib.suppress(*GONE), os.scandir(self.locate(path + b"/.")) as listing:
            for child in listing:
                yield path + b"/" + child.name

    def remove(self, path: bytes) -> None:
        with contextlib.suppress(*GONE):
            _remove(self.locate(path))

    def rename(self, old: bytes, new: bytes) -> None:
        """Rename an entry, unless that has been done already."""
        if self.status(old):
            with contextlib.closing(Tree(self.root)) as other:
                other.remove(new)
                os.rename(self.locate(old), other.locate(new, makes_parents=True))

    def write(self, entry: Entry, fill: Callable[[int], object], *, in_place: bool = False) -> None:
        """Replace whatever is at the entry's paths. `fill` gets a regular file's descriptor."""
        first, *links = entry.paths
        location = self.locate(first, makes_parents=True)
        if stat.S_ISDIR(entry.mode):
            _make_directory(location)
        else:
            if not (in_place and is_regular(self.status(first))):
                _remove(location)
            _make_file(location, entry, fill)
        _set_metadata(location, entry)
        for path in links:
            with contextlib.closing(Tree(self.root)) as other:
                link = other.locate(path, makes_parents=True)
                _remove(link)
                os.link(location, link, follow_symlinks=False)

    def flush_file_system(self, volume: bytes) -> None:
        with closing(os.open(self.locate(volume), READING)) as descriptor:
            if _LIBC.syncfs(descriptor):
                raise OSError(ctypes.get_errno(), "cannot flush the disk")


def _inside(directory: int, name: bytes) -> bytes:
    return b"/proc/self/fd/%d/%b" % (directory, name)


def _remove(location: bytes) -> None:
    try:
        os.unlink(location)
    except FileNotFoundError:
        pass
    except IsADirectoryError:  # shutil.rmtree() fails on a deep tree
        parent, name = os.path.split(location)
        subprocess.run([b"rm", b"-rf", b"--", name], cwd=parent, check=True, capture_output=True)


def _make_directory(location: bytes) -> None:
    with contextlib.suppress(FileNotFoundError):
        if is_directory(os.lstat(location)):
            return
        os.unlink(location)
    os.mkdir(location, 0o700)


def _make_file(location: bytes, entry: Entry, fill: Callable[[int], object]) -> None:
    if stat.S_ISLNK(entry.mode):
        os.symlink(entry.link_target, location)
    elif stat.S_ISREG(entry.mode):
        with closing(os.open(location, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o600)) as file:
            fill(file)
            if os.fstat(file).st_size != entry.size_bytes:
                os.ftruncate(file, entry.size_bytes)
    else:
        os.mknod(location, entry.mode, entry.device)


def _set_metadata(location: bytes, entry: Entry) -> None:
    os.lchown(location, *entry.owner)  # this comes first, because it clears set-user-ID bits
    if not stat.S_ISLNK(entry.mode):
        # Remove outdated values first, because they may not fit beside the new ones.
        for name, _ in attributes_of(location).items() - entry.attributes.items():
            os.removexattr(location, name)
        for name, value in entry.attributes.items():
            os.setxattr(location, name, value)
        os.chmod(location, stat.S_IMODE(entry.mode))
    os.utime(location, ns=(entry.mtime_ns, entry.mtime_ns), follow_symlinks=False)


def attributes_of(location: bytes) -> dict[str, bytes]:
    names = os.listxattr(location, follow_symlinks=False)
    kept = (name for name in names if name.startswith(_KEPT_ATTRIBUTES))
    return {name: os.getxattr(location, name, follow_symlinks=False) for name in kept}


def is_directory(status: os.stat_result | None) -> bool:
    return status is not None and stat.S_ISDIR(status.st_mode)


def is_regular(status: os.stat_result | None) -> bool:
    return status is not None and stat.S_ISREG(status.st_mode)


def volume_of(path: bytes) -> bytes:
    return path.partition(b"/")[0]


def parent_of(path: bytes) -> bytes:
    return path.rpartition(b"/")[0]


def ancestors(path: bytes) -> Iterator[bytes]:
    while path := parent_of(path):
        yield path


@contextlib.contextmanager
def closing(descriptor: int) -> Iterator[int]:
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def may_have_writer(file: int) -> bool:
    """Return False if no process has the file open or mapped for writing.

    Only then does the kernel grant its owner a read lease; see fcntl(2). SIGIO must be ignored.
    """
    user = _LIBC.setfsuid(os.fstat(file).st_uid)
    try:
        fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_RDLCK)
        fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    except OSError:
        return True
    finally:
        _LIBC.setfsuid(user)
    return False


def free_bytes(place: int | str) -> int:
    disk = os.statvfs(place)
    return disk.f_bavail * disk.f_frsize


class NoSpace(OSError):
    def __init__(self, needed_bytes: int, free_bytes: int) -> None:
        super().__init__(errno.ENOSPC, os.strerror(errno.ENOSPC))
        self.amounts = f"{needed_bytes} {free_bytes}"  # the detail of FailureCode.NO_SPACE


def require_space(place: int | str, needed_bytes: int, needed_inodes: int = 0) -> None:
    disk = os.statvfs(place)
    if (free := disk.f_bavail * disk.f_frsize) < needed_bytes:
        raise NoSpace(needed_bytes, free)
    if disk.f_files > 0 and disk.f_favail < needed_inodes:  # btrfs has no limit
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def try_to_clone(source: int, target: int) -> bool:
    try:
        fcntl.ioctl(target, _FICLONE, source)
    except OSError:
        return False
    return True


def copy_contents(source: int, target: int, spare_bytes: int) -> None:
    """Clone or copy a file into an empty one, keeping its holes and `spare_bytes` of free space."""
    if not try_to_clone(source, target):
        copy_from(source, target, 0, spare_bytes)


def write_at(file: int, data: bytes, offset: int) -> None:
    written = 0
    while written < len(data):
        written += os.pwrite(file, data[written:], offset + written)


def copy_from(source: int, target: int, offset: int, spare_bytes: int) -> None:
    """Copy a file's data from `offset` on to the same place in another file."""
    status = os.fstat(source)
    require_space(target, min(status.st_blocks * 512, status.st_size - offset) + spare_bytes)
    while (start := next_data(source, offset)) is not None and start < status.st_size:
        end = _seek(source, start, os.SEEK_HOLE) or start
        os.lseek(target, start, os.SEEK_SET)
        offset = start + os.sendfile(target, source, start, end - start)


def next_data(file: int, offset: int) -> int | None:
    """Return the first offset from this one on that is not in a hole, if there is any."""
    return _seek(file, offset, os.SEEK_DATA)


def _seek(file: int, offset: int, whence: int) -> int | None:
    try:
        return os.lseek(file, offset, whence)
    except OSError as error:
        if error.errno != errno.ENXIO:
            raise
        return None
