"""Files out of containers and into them, by the engine's own archives: no `tar` in the image is needed.

The engine works as root, below the container's root directory as it resolves it, and refuses a file
system that is mounted read-only. It sees volumes and binds, and not what only the container's own
kernel mounts have (tmpfs, /proc): there the command of the order is run instead.
"""

from __future__ import annotations

import asyncio
import base64
import json
import posixpath
import urllib.parse
from collections.abc import AsyncIterator, Callable
from functools import partial

import docker.errors
import msgspec

from cube.drivers.docker import containers
from cube.drivers.docker.engine.connection import WEATHER, Connection, connect
from cube.drivers.docker.engine.engine import Client, Engine
from cube.drivers.docker.engine.failures import engine_down
from cube.drivers.docker.exec import ANSWER_S
from cube.drivers.docker.labels import Marks, Raw
from cube.drivers.docker.storage.scratch import read_entry
from cube.model.errors import DriverFailed
from cube.model.ids import TaskId
from cube.model.job import ID_MAX
from cube.model.sessions import IS_NO_DIRECTORY, ExecOutput, FileOrder, FileOwner
from cube.ports.session import Session

SILENCE_S = 120.0  # the engine reads or writes a piece in far less; so long a silence is a hang
ACCOUNTS_BYTES_MAX = 1 << 20  # of a container's /etc/passwd
OK, NOT_FOUND, SERVER_ERROR = 200, 404, 500
STAT_HEADER = "X-Docker-Container-Path-Stat"
DIRECTORY, LINK = 1 << 31, 1 << 27  # in Go's FileMode
ID_DIGITS = len(str(ID_MAX))
_KERNELS = ("/proc", "/sys", "/dev")
PARTS_MAX = 64  # of a path, each of which is a question to the engine


class _Place(msgspec.Struct, frozen=True):
    container_id: str
    api_version: str
    path: str  # absolute

    def target(self, **more: str) -> str:
        query = urllib.parse.urlencode({"path": self.path, **more})
        return f"/v{self.api_version}/containers/{self.container_id}/archive?{query}"


async def open_files(
    engine: Engine, marks: Marks, task_id: TaskId, attempt: int, order: FileOrder
) -> Session | None:
    """See FileOrder. None: the engine cannot do it there, and the order's command may. Raises
    DriverFailed."""

    def prepare(client: Client) -> tuple[_Place, FileSession | None] | None:
        inspected = containers.running(client, marks, task_id, attempt)
        path = absolute(order.path, inspected["Config"].get("WorkingDir") or "/")
        if is_unseen(path, inspected):
            return None
        if tmpfs_of(inspected):  # a link may lead there, such as /var/run
            behind = order.action != "get" or path.endswith("/.")
            where = resolved(path, partial(stat_path, client, inspected["Id"]), behind=behind)
            if where is None or is_unseen(where, inspected):
                return None
        place = _Place(inspected["Id"], client.api_version, path)
        return place, _look(client, place, inspected) if order.action == "look" else None

    prepared = await engine.call(prepare)
    if prepared is None:
        return None
    place, looked = prepared
    if looked is not None:
        return looked
    connection = await connect(engine)
    try:
        if order.action == "put":
            await connection.begin(
                "PUT", place.target(noOverwriteDirNonDir="true"),
                {"Content-Type": "application/x-tar", "Transfer-Encoding": "chunked"},
            )  # fmt: skip
            return PutSession(connection, place.path)
        async with asyncio.timeout(ANSWER_S):
            await connection.request("GET", place.target(), {})
        if connection.status != OK:
            raise await _problem(connection, place.path)
    except (*WEATHER, TimeoutError) as error:
        await connection.close()
        raise engine_down(f"no files received: {str(error) or 'timed out'}") from None
    except BaseException:
        await connection.close()
        raise
    return GetSession(connection)


def absolute(path: str, directory: str) -> str:
    """With its last part as it was given: `.` asks for what is in a directory."""
    whole = posixpath.join("/", directory, path)
    is_all = posixpath.basename(whole) in ("", ".", "..")
    found = posixpath.normpath(whole)
    if found.startswith("//"):  # which normpath keeps
        found = found[1:]
    return posixpath.join(found, ".") if is_all else found


def is_unseen(path: str, inspected: Raw) -> bool:
    """Lies where only the container itself can see."""
    hidden = [*_KERNELS, *tmpfs_of(inspected)]
    inside = posixpath.normpath(path)
    return any(inside == top or inside.startswith(f"{top.rstrip('/')}/") for top in hidden)


def tmpfs_of(inspected: Raw) -> list[str]:
    mounts = inspected.get("Mounts") or ()
    found = [mount["Destination"] for mount in mounts if mount.get("Type") == "tmpfs"]
    return [*(inspected["HostConfig"].get("Tmpfs") or ()), *found]


def resolved(path: str, stat: Callable[[str], tuple[int, str]], *, behind: bool) -> str | None:
    """Where this absolute path leads; `behind`: its last part, too, if that is a link. `stat`: the mode
    of a path whose last part alone may be a link, and where that leads in the end; 0: there is none.
    None: it would take too long to find out."""
    parts = [part for part in path.split("/") if part not in ("", ".")]
    if len(parts) > PARTS_MAX:
        return None
    found = "/"
    for at, part in enumerate(parts):
        found = posixpath.join(found, part)
        if at == len(parts) - 1 and not behind:
            break
        mode, target = stat(found)
        if not mode:  # nor is there anything below it
            return posixpath.join(found, *parts[at + 1 :])
        if mode & LINK:
            found = posixpath.normpath(posixpath.join("/", target))
    return found


def _look(client: Client, place: _Place, inspected: Raw) -> FileSession:
    """On a thread. A link to a directory is one."""
    mode, target = stat_path(client, place.container_id, place.path)
    if mode & LINK:
        mode, _ = stat_path(client, place.container_id, target)
    owner = owner_of(
        inspected["Config"].get("User") or "",
        lambda name: read_accounts(client, place.container_id, name),
    )
    code = 0 if mode & DIRECTORY else IS_NO_DIRECTORY if mode else 1
    return FileSession(code, msgspec.json.encode(owner))


def stat_path(client: Client, container_id: str, path: str) -> tuple[int, str]:
    """Return the path's mode (Go's FileMode; 0 if it does not exist), and its target if it is a link."""
    url = f"{client.base_url}/v{client.api_version}/containers/{container_id}/archive"
    answer = client.head(url, params={"path": path})
    if answer.status_code >= SERVER_ERROR:
        answer.raise_for_status()
    if not answer.ok:
        return 0, ""
    try:
        told = json.loads(base64.b64decode(answer.headers.get(STAT_HEADER, "")))
        return int(told["mode"]), str(told.get("linkTarget") or "")
    except (ValueError, KeyError, TypeError):
        return 0, ""


def owner_of(user: str, accounts: Callable[[str], str]) -> FileOwner:
    """`user`: as the container has it, `name` or `uid`, and perhaps `:group`. `accounts`: the text of a
    file of the container's, /etc/passwd or /etc/group, or nothing."""
    name, _, group = user.partition(":")
    uid, gid = _id(name), 0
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
    """Four at least, whatever the line is."""
    return [*line.split(":"), "", "", ""]


def _id(text: str) -> int:
    """A number that a user can have, else root's."""
    number = int(text) if text.isascii() and text.isdecimal() and len(text) <= ID_DIGITS else 0
    return number if number <= ID_MAX else 0


def read_accounts(client: Client, container_id: str, name: str) -> str:
    """Return the text of a container's /etc/passwd or /etc/group, or "". The text is not trustworthy."""
    try:
        entry = read_entry(client, container_id, name, ACCOUNTS_BYTES_MAX)
    except docker.errors.APIError:
        return ""
    return "" if entry is None or entry.data is None else entry.data.decode(errors="replace")


async def _problem(connection: Connection, path: str) -> DriverFailed:
    failure = await connection.problem()
    if connection.status == NOT_FOUND:
        return DriverFailed("no_such_file", f"no such file in the task: {path}", transient=False)
    return failure


class FileSession:
    """cube.ports.session.Session of something that is over: this exit code, and this output."""

    def __init__(self, code: int | None = None, said: bytes = b"") -> None:
        self._code, self._said = code, said

    async def output(self) -> AsyncIterator[ExecOutput]:
        if self._said:
            yield ExecOutput("stdout", self._said)

    async def write(self, data: bytes) -> None:
        """Nobody reads it."""

    async def end_input(self) -> None:
        """It has ended."""

    async def resize(self, rows: int, columns: int) -> None:
        """It has no terminal."""

    async def exit_code(self) -> int | None:
        return self._code

    async def close(self) -> None:
        """Nothing is left of it."""


class GetSession(FileSession):
    """Its output is the engine's archive, which waits for who reads it."""

    def __init__(self, connection: Connection) -> None:
        super().__init__()
        self._connection = connection

    async def output(self) -> AsyncIterator[ExecOutput]:
        pieces = self._connection.body()
        try:
            while True:
                async with asyncio.timeout(SILENCE_S):
                    data = await anext(pieces, None)
                if data is None:
                    break
                yield ExecOutput("stdout", data)
        except (*WEATHER, TimeoutError) as error:
            raise engine_down(f"the archive is incomplete: {str(error) or 'timed out'}") from None
        self._code = 0

    async def close(self) -> None:
        await self._connection.close()


class PutSession(FileSession):
    """Its input goes to the engine as it comes."""

    def __init__(self, connection: Connection, path: str) -> None:
        super().__init__()
        self._connection, self._path = connection, path
        self._is_whole = False
        self._waiting: asyncio.Timeout | None = None

    async def output(self) -> AsyncIterator[ExecOutput]:
        """Nothing: the engine answers when it has all of it, or can take no more."""
        try:
            async with asyncio.timeout(SILENCE_S if self._is_whole else None) as self._waiting:
                await self._connection.read_head()
        except (*WEATHER, TimeoutError) as error:
            raise engine_down(f"the engine did not confirm the copy: {error}") from None
        if self._connection.status != OK:
            raise await _problem(self._connection, self._path)
        self._code = 0
        async for nothing in super().output():
            yield nothing

    async def write(self, data: bytes) -> None:
        if data and not self._is_whole:
            await self._send(data)

    async def end_input(self) -> None:
        if self._is_whole:
            return
        self._is_whole = True
        await self._send(b"")
        if self._waiting is not None and not self._waiting.expired():
            self._waiting.reschedule(asyncio.get_running_loop().time() + SILENCE_S)

    async def _send(self, data: bytes) -> None:
        try:
            async with asyncio.timeout(SILENCE_S):
                await self._connection.send(data)
        except TimeoutError:
            raise engine_down("the engine stopped accepting data") from None
        except WEATHER:
            pass  # it has answered: output() says what

    async def close(self) -> None:
        """Of an archive that is not whole the engine keeps what it had unpacked."""
        await self._connection.close()
