"""Copy files to and from containers with the engine's archive API, without `tar` in the image.

The engine works as root, resolves paths within the container's root directory, and rejects writes
to read-only file systems. It can access volumes and bind mounts, but not mounts that exist only
inside the container (tmpfs, /proc). For such mounts, the request's fallback command is run instead.

Debian 13's engine cannot open a container that has a file mounted inside a read-only mount. The
command is the fallback there too. It runs as the task's user, so the files in a volume, which that
user may be unable to read, are read through a scratch container.
"""

import asyncio
import base64
import io
import json
import posixpath
import tarfile
import urllib.parse
from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import PurePosixPath

import docker.errors
import msgspec
import requests

from cube.data.specs.anonymous_volumes import clean_path
from cube.data.specs.project_files import MANIFEST_BYTES_MAX
from cube.drivers.docker import containers
from cube.drivers.docker.engine.connection import CONNECTION_ERRORS, Connection, connect
from cube.drivers.docker.engine.engine import Client, Engine
from cube.drivers.docker.engine.failures import engine_down
from cube.drivers.docker.exec import ANSWER_S
from cube.drivers.docker.labels import LABEL_NODE, NodeLabels, Raw
from cube.drivers.docker.storage.scratch import read_entry, scratch_container
from cube.model.errors import DriverFailed
from cube.model.ids import TaskId
from cube.model.job import ID_MAX
from cube.model.sessions import NOT_A_DIRECTORY, ExecOutput, FileOrder, FileOwner
from cube.ports.session import Session

# transferring a chunk takes far less time, so a silence this long means that the engine has hung
IDLE_TIMEOUT_S = 120.0
ACCOUNTS_BYTES_MAX = 1 << 20  # size limit for a container's /etc/passwd
PIECE_BYTES = 64 << 10
OK = 200
NOT_FOUND = 404
SERVER_ERROR = 500
STAT_HEADER = "X-Docker-Container-Path-Stat"
DIRECTORY, LINK = 1 << 31, 1 << 27  # bits in Go's FileMode
ID_DIGITS = len(str(ID_MAX))
KERNEL_MOUNTS = ("/proc", "/sys", "/dev")
PARTS_MAX = 64  # maximum path components; each costs one request to the engine


class _Place(msgspec.Struct, frozen=True):
    container_id: str
    api_version: str
    path: str  # absolute path in the container

    def target(self, **more: str) -> str:
        query = urllib.parse.urlencode({"path": self.path, **more})
        return f"/v{self.api_version}/containers/{self.container_id}/archive?{query}"


async def open_files(
    engine: Engine,
    node_labels: NodeLabels,
    task_id: TaskId,
    attempt: int,
    order: FileOrder,
    scratch_lock: asyncio.Lock,
) -> Session | None:
    """Open a session that copies files to or from a container, as a FileOrder specifies.

    Return None if the engine cannot access the path. The caller then runs the FileOrder's command
    instead. Raise DriverFailed on failure.
    """

    inspected = await engine.call(lambda c: containers.running(c, node_labels, task_id, attempt))
    path = absolute(order.path, inspected["Config"].get("WorkingDir") or "/")
    if is_hidden_from_engine(path, inspected):
        return None
    if not await engine.call(partial(_can_open_root, inspected=inspected)):
        if order.action != "get":
            return None
        async with scratch_lock:
            return await engine.call(partial(_read_from_volume, inspected=inspected, path=path))

    def prepare(client: Client) -> tuple[_Place, FileSession | None] | None:
        if tmpfs_of(inspected):  # a link such as /var/run may point into a tmpfs
            behind = order.action != "get" or path.endswith("/.")
            where = resolved(path, partial(stat_path, client, inspected["Id"]), behind=behind)
            if where is None or is_hidden_from_engine(where, inspected):
                return None
        place = _Place(inspected["Id"], client.api_version, path)
        return place, _probe_path(client, place, inspected) if order.action == "look" else None

    prepared = await engine.call(prepare)
    if prepared is None:
        return None
    place, probe_result = prepared
    if probe_result is not None:
        return probe_result
    connection = await connect(engine)
    try:
        if order.action == "put":
            await connection.begin(
                "PUT",
                place.target(noOverwriteDirNonDir="true"),
                {"Content-Type": "application/x-tar", "Transfer-Encoding": "chunked"},
            )
            return PutSession(connection, place.path)
        async with asyncio.timeout(ANSWER_S):
            await connection.request("GET", place.target(), {})
        if connection.status != OK:
            raise await _problem(connection, place.path)
    except (*CONNECTION_ERRORS, TimeoutError) as error:
        await connection.close()
        raise engine_down(f"no files received: {str(error) or 'timed out'}") from None
    except BaseException:
        await connection.close()
        raise
    return GetSession(connection)


def absolute(path: str, directory: str) -> str:
    """Make a path absolute, keeping a trailing `.`, which selects a directory's contents."""
    whole = posixpath.join("/", directory, path)
    selects_contents = posixpath.basename(whole) in ("", ".", "..")
    found = posixpath.normpath(whole)
    if found.startswith("//"):  # normpath keeps a leading double slash
        found = found[1:]
    return posixpath.join(found, ".") if selects_contents else found


def is_hidden_from_engine(path: str, inspected: Raw) -> bool:
    """Return True if the path is on a mount that only the container itself can see."""
    hidden = [*KERNEL_MOUNTS, *tmpfs_of(inspected)]
    inside = posixpath.normpath(path)
    return any(inside == top or inside.startswith(f"{top.rstrip('/')}/") for top in hidden)


def _can_open_root(client: Client, inspected: Raw) -> bool:
    """Return False if the engine cannot assemble the container's file system."""
    if all(mount.get("RW", True) for mount in inspected.get("Mounts") or ()):
        return True
    try:
        mode, _ = stat_path(client, inspected["Id"], "/")
    except requests.HTTPError:
        return False
    return bool(mode)


def volume_holding(path: str, inspected: Raw) -> Raw | None:
    """Return the requested mount of the volume that holds a path, unless another mount hides it."""
    targets = (mount["Destination"] for mount in inspected.get("Mounts") or ())
    above = [target for target in targets if PurePosixPath(path).is_relative_to(target)]
    innermost = max(above, key=len, default=None)
    requested = inspected["HostConfig"].get("Mounts") or ()
    volumes = (mount for mount in requested if mount["Type"] == "volume" and mount.get("Source"))
    return next((mount for mount in volumes if clean_path(mount["Target"]) == innermost), None)


def _read_from_volume(client: Client, inspected: Raw, path: str) -> FileSession | None:
    """Read a regular file from one of a task's volumes. Return None for any other path."""
    mount = volume_holding(path, inspected)
    if mount is None:
        return None
    options = {**mount.get("VolumeOptions", {}), "NoCopy": True}
    mount = {**mount, "ReadOnly": True, "VolumeOptions": options}
    node_id = inspected["Config"]["Labels"][LABEL_NODE]
    with scratch_container(client, node_id, inspected["Image"], [mount]) as scratch:
        # A link may lead out of the volume, where this container differs from the task's.
        if resolved(path, partial(stat_path, client, scratch), behind=False) != path:
            return None
        entry = read_entry(client, scratch, path, MANIFEST_BYTES_MAX)
    if entry is None:
        raise _no_such_file(path)
    if entry.data is None:
        return None
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        tar.addfile(entry.header, io.BytesIO(entry.data))
    return FileSession(0, archive.getvalue())


def tmpfs_of(inspected: Raw) -> list[str]:
    mounts = inspected.get("Mounts") or ()
    found = [mount["Destination"] for mount in mounts if mount.get("Type") == "tmpfs"]
    return [*(inspected["HostConfig"].get("Tmpfs") or ()), *found]


def resolved(path: str, stat: Callable[[str], tuple[int, str]], *, behind: bool) -> str | None:
    """Resolve the links in an absolute path. Return None if it has too many components.

    If `behind` is True, a link in the last component is resolved too. The `stat` callback takes a
    path in which only the last component may be a link. It returns the mode (0 if the path is
    missing) and the link's final target.
    """
    parts = [part for part in path.split("/") if part not in ("", ".")]
    if len(parts) > PARTS_MAX:
        return None
    current = "/"
    for at, part in enumerate(parts):
        current = posixpath.join(current, part)
        if at == len(parts) - 1 and not behind:
            break
        mode, target = stat(current)
        if not mode:  # this component does not exist, so the rest of the path cannot contain links
            return posixpath.join(current, *parts[at + 1 :])
        if mode & LINK:
            current = posixpath.normpath(posixpath.join("/", target))
    return current


def _probe_path(client: Client, place: _Place, inspected: Raw) -> FileSession:
    """Check whether a path is a directory, following links, and look up the task's user.

    This function blocks, so run it on a thread.
    """
    mode, target = stat_path(client, place.container_id, place.path)
    if mode & LINK:
        mode, _ = stat_path(client, place.container_id, target)
    owner = owner_of(
        inspected["Config"].get("User") or "",
        lambda name: read_accounts(client, place.container_id, name),
    )
    code = 0 if mode & DIRECTORY else NOT_A_DIRECTORY if mode else 1
    return FileSession(code, msgspec.json.encode(owner))


def stat_path(client: Client, container_id: str, path: str) -> tuple[int, str]:
    """Return a path's mode (Go's FileMode, or 0 if it is missing) and its link target, if any."""
    url = f"{client.base_url}/v{client.api_version}/containers/{container_id}/archive"
    response = client.head(url, params={"path": path})
    if response.status_code >= SERVER_ERROR:
        response.raise_for_status()
    if not response.ok:
        return 0, ""
    try:
        stat = json.loads(base64.b64decode(response.headers.get(STAT_HEADER, "")))
        return int(stat["mode"]), str(stat.get("linkTarget") or "")
    except ValueError, KeyError, TypeError:
        return 0, ""


def owner_of(user: str, accounts: Callable[[str], str]) -> FileOwner:
    """Resolve a container's user to a user id and a group id.

    The user is given as `name` or `uid`, optionally followed by `:group`. `accounts` returns the
    text of the container's /etc/passwd or /etc/group, or "".
    """
    name, _, group = user.partition(":")
    uid = _id(name)
    gid = 0
    if name:
        for fields in map(_fields, accounts("/etc/passwd").split("\n")):
            if name == fields[0] or (name.isdecimal() and name == fields[2]):
                uid, gid = _id(fields[2]), _id(fields[3])
                break
    if group.isdecimal():
        gid = _id(group)
    elif group:
        for fields in map(_fields, accounts("/etc/group").split("\n")):
            if group == fields[0]:
                gid = _id(fields[2])
                break
    return FileOwner(uid, gid)


def _fields(line: str) -> list[str]:
    """Split a passwd or group line into fields, padded to at least four."""
    return [*line.split(":"), "", "", ""]


def _id(text: str) -> int:
    """Parse a user or group id. Return 0 (root) if it is invalid."""
    number = int(text) if text.isascii() and text.isdecimal() and len(text) <= ID_DIGITS else 0
    return number if number <= ID_MAX else 0


def read_accounts(client: Client, container_id: str, name: str) -> str:
    """Return the untrusted text of a container's /etc/passwd or /etc/group, or ""."""
    try:
        entry = read_entry(client, container_id, name, ACCOUNTS_BYTES_MAX)
    except docker.errors.APIError:
        return ""
    return "" if entry is None or entry.data is None else entry.data.decode(errors="replace")


async def _problem(connection: Connection, path: str) -> DriverFailed:
    failure = await connection.problem()
    return _no_such_file(path) if connection.status == NOT_FOUND else failure


def _no_such_file(path: str) -> DriverFailed:
    return DriverFailed("no_such_file", f"no such file in the task: {path}", transient=False)


class FileSession:
    """A cube.ports.session.Session that has already finished, with fixed output and exit code."""

    def __init__(self, code: int | None = None, output: bytes = b"") -> None:
        self._code = code
        self._output = output

    async def output(self) -> AsyncIterator[ExecOutput]:
        for start in range(0, len(self._output), PIECE_BYTES):
            yield ExecOutput("stdout", self._output[start : start + PIECE_BYTES])

    async def write(self, data: bytes) -> None:
        """Discard the input."""

    async def end_input(self) -> None:
        """Do nothing, because the session has already finished."""

    async def resize(self, rows: int, columns: int) -> None:
        """Do nothing, because the session has no terminal."""

    async def exit_code(self) -> int | None:
        return self._code

    async def close(self) -> None:
        """Do nothing, because the session holds no resources."""


class GetSession(FileSession):
    """A session that streams an archive from the engine, at the reader's pace."""

    def __init__(self, connection: Connection) -> None:
        super().__init__()
        self._connection = connection

    async def output(self) -> AsyncIterator[ExecOutput]:
        pieces = self._connection.body()
        try:
            while True:
                async with asyncio.timeout(IDLE_TIMEOUT_S):
                    data = await anext(pieces, None)
                if data is None:
                    break
                yield ExecOutput("stdout", data)
        except (*CONNECTION_ERRORS, TimeoutError) as error:
            raise engine_down(f"the archive is incomplete: {str(error) or 'timed out'}") from None
        self._code = 0

    async def close(self) -> None:
        await self._connection.close()


class PutSession(FileSession):
    """A session that streams its input to the engine as an archive."""

    def __init__(self, connection: Connection, path: str) -> None:
        super().__init__()
        self._connection = connection
        self._path = path
        self._is_complete = False
        self._waiting: asyncio.Timeout | None = None

    async def output(self) -> AsyncIterator[ExecOutput]:
        """Wait until the engine has accepted or rejected the archive. No output is produced."""
        try:
            async with asyncio.timeout(
                IDLE_TIMEOUT_S if self._is_complete else None
            ) as self._waiting:
                await self._connection.read_head()
        except (*CONNECTION_ERRORS, TimeoutError) as error:
            raise engine_down(f"the engine did not confirm the copy: {error}") from None
        if self._connection.status != OK:
            raise await _problem(self._connection, self._path)
        self._code = 0
        async for nothing in super().output():
            yield nothing

    async def write(self, data: bytes) -> None:
        if data and not self._is_complete:
            await self._send(data)

    async def end_input(self) -> None:
        if self._is_complete:
            return
        self._is_complete = True
        await self._send(b"")
        if self._waiting is not None and not self._waiting.expired():
            self._waiting.reschedule(asyncio.get_running_loop().time() + IDLE_TIMEOUT_S)

    async def _send(self, data: bytes) -> None:
        try:
            async with asyncio.timeout(IDLE_TIMEOUT_S):
                await self._connection.send(data)
        except TimeoutError:
            raise engine_down("the engine stopped accepting data") from None
        except CONNECTION_ERRORS:
            pass  # the engine has already responded, and output() will report the result

    async def close(self) -> None:
        """Close the connection. If the archive is incomplete, files unpacked so far remain."""
        await self._connection.close()
