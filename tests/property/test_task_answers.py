"""Feed generated answers to the parsers of what tasks return, and to the loops that use them."""

import asyncio
import contextlib
import io
import json
import re
import tarfile
from collections.abc import AsyncIterator, Coroutine, Iterator, Sequence
from unittest.mock import AsyncMock, Mock, patch

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from msgspec.structs import replace

from cube.api.logs.lines import Lines
from cube.asyncutil.loop_supervisor import LoopSupervisor
from cube.data.specs.project_files import encode_manifest, parse_manifest
from cube.drivers.docker.storage.files import owner_of
from cube.drivers.docker.storage.scratch import read_entry
from cube.model import commands as c
from cube.model.encoding.codec import encode
from cube.model.errors import VolumeFailed
from cube.model.ids import TaskId
from cube.model.job import ID_MAX, CheckType, Hook
from cube.model.launch import ExecResult, LogChunk
from cube.model.sessions import ExecOrder, ExecOutput, is_one_line
from cube.model.storage.operations import DETAIL_CHARS_MAX, VolumeSettings
from cube.model.storage.streams import RecordStream, StreamStep
from cube.ports.hooks import HookRunner
from cube.postgres.adapters.last_commit import read_commits
from cube.postgres.adapters.primary import PsqlPrimary
from cube.postgres.adapters.replica import ShellReplica
from cube.postgres.adapters.task_shell import TaskShell
from cube.postgres.adapters.wal import commit_marker
from cube.postgres.archive_loop import ArchiveLoop
from cube.postgres.core import scripts
from cube.postgres.core.archive import Archive, Piece, Position, archive_of
from cube.postgres.core.commits import standby_name
from cube.postgres.core.last_commit import LAST_RECORDS
from cube.postgres.primary_loop import PrimaryLoop
from cube.postgres.target_loop import TargetLoop
from cube.volumes.adapters.tool_shell import numbers_of
from cube.volumes.adapters.toolbox import ToolResult
from cube.volumes.workers import Workers
from cube.worker.adapters.prober import SocketProber
from cube.worker.checks import run_check
from cube.worker.hooks import run_post_start
from tests.fakes.cluster import FakeCluster
from tests.support.postgres import health, server
from tests.support.virtual_time import VirtualClock, run_virtual
from tests.support.volume_operations import node_context
from tests.support.volumes.streams import Streaming
from tests.support.worker.prober import HOST
from tests.support.worker.prober import server as raw_server

pytestmark = pytest.mark.promise("P2")

ODD_WORDS = [
    *(b"", b"many", b"-1", b"0", b"NaN", b"1e999", b"null", b"[]", b"--help", b"data/../../proc"),
    *(b"%d" % 2**63, b"%d" % 2**64, b"9" * 5_000, b"x" * 5_000, b'{"a":' * 5_000, "²".encode()),
    *(
        b"\xff",
        b"\xed\xa0\x80",
        b"\\ud800",
        b"\0",
        b"\\u0000",
        b"\\n",
        b"\\u001b",
        b"\n",
        b"'$(id)",
    ),
]
SILENT, ENDLESS = b"(silent)", b"(endless)"
RUN_S = 100
_WORD = re.compile(rb"[\w-]+")
_SEGMENT = b"000000010000000000000001"
_SERVER = {"system_id": "1", "stray": "", "settings": server(data_directory="/data").settings}
_POSITION = {"system_id": 1, "timeline": 1, "flushed": 17 << 20, "at_ms": 9, "activity": "1:1:"}
_WAL = {"segment_bytes": 16 << 20, "files": [_SEGMENT.decode()]}
_CONTROL_DATA = b"""Database system identifier: 1
Database cluster state: shut down
Latest checkpoint location: 0/1000028
Latest checkpoint's REDO WAL file: %b
Latest checkpoint's TimeLineID: 1
wal_log_hints setting: off
Data page checksum version: 0
"""
# What a sound container answers, by a part of the script or the query.
HOME = {
    "unsafe_default": json.dumps(_SERVER | {"unsafe_default": "", "unknown": 0}).encode(),
    "pg_stat_replication": b'["NAME", 9, 9, 9, true, true]',
    scripts.LOOK: b"999:999\nyes\n",
}
TARGET = {
    scripts.FOLLOW: b"promoted",
    scripts.EXPLAIN: b"FATAL: no",
    scripts.RESERVE: b"1 2 8000000\n0000000000000002\n1\t0/3000000\tno reason\n",
    scripts.CONTROL_DATA: _CONTROL_DATA % _SEGMENT,
    scripts.SEED: b"10/20 kB (50%)",
}
ARCHIVE = {"pg_ls_waldir": json.dumps(_POSITION | _WAL).encode(), "pg_create_restore_point": b"9"}
_COMMIT = (
    b"rmgr: Transaction len: 34, tx: %d, lsn: 0/1, desc: COMMIT 1969-01-01 00:00:00.000000 UTC\n"
)
COMMITS = {
    "pg_stat_activity": b"false",
    "min(name)": json.dumps([_SEGMENT.decode()] * 2).encode(),
    LAST_RECORDS: _COMMIT % 8 + _COMMIT % 9,
} | ARCHIVE


def spoiled(sound: bytes) -> list[bytes]:
    """Return the answer with each word in turn, or all of it, replaced by each odd one."""
    spans = [(0, len(sound)), *(word.span() for word in _WORD.finditer(sound))]
    return [sound[:start] + odd + sound[end:] for start, end in spans for odd in ODD_WORDS]


def answers_like(sound: bytes) -> st.SearchStrategy[bytes]:
    return st.sampled_from(spoiled(sound)) | st.binary()


def odd_answers(sound: dict[str, bytes]) -> st.SearchStrategy[dict[str, bytes]]:
    """Return a strategy for the replacement of one of the answers."""
    unending = st.sampled_from([SILENT, ENDLESS])
    choices = [{key: answers_like(answer) | unending} for key, answer in sound.items()]
    return st.one_of(*map(st.fixed_dictionaries, choices))


def with_word(sound: dict[str, bytes], old: bytes, new: bytes) -> dict[str, bytes]:
    return {key: answer.replace(old, new) for key, answer in sound.items() if old in answer}


class Command:
    """A session that answers a script on both of its streams, or each of psql's queries."""

    def __init__(self, answers: dict[str, bytes], order: ExecOrder) -> None:
        assert not any("\0" in argument for argument in order.argv)
        self._answers, self._script = answers, order.argv[2]
        self._input: asyncio.Queue[str] = asyncio.Queue()

    async def write(self, data: bytes) -> None:
        self._input.put_nowait(data.decode())

    async def output(self) -> AsyncIterator[ExecOutput]:
        is_psql = self._script == scripts.PSQL
        while True:
            question = await self._input.get() if is_psql else self._script
            answer = next((text for key, text in self._answers.items() if key in question), b"")
            while answer in (SILENT, ENDLESS):
                await asyncio.sleep(1)
                if answer == ENDLESS:
                    yield ExecOutput("stdout", b"y" * 200_000)
            yield ExecOutput("stderr", answer)
            yield ExecOutput("stdout", answer + (b"\n-- end --\n" if is_psql else b""))
            if not is_psql:
                return

    async def exit_code(self) -> int:
        return 0

    async def close(self) -> None:
        pass


def shell_of(answers: dict[str, bytes]) -> TaskShell:
    async def open_exec(_task_id: TaskId, _attempt: int, order: ExecOrder) -> Command:
        await asyncio.sleep(3)  # or a standby would be seeded a hundred times
        return Command(answers, order)

    return TaskShell(Mock(open_exec=open_exec), Mock(), str)


@contextlib.contextmanager
def no_restarts() -> Iterator[None]:
    """Fail if a worker crashes, which its supervisor would otherwise conceal."""
    with patch("cube.asyncutil.loop_supervisor._log") as log:
        log.critical.side_effect = AssertionError("a worker has crashed")
        yield


async def survive(run: Coroutine[None, None, None], proposed: Sequence[c.Body]) -> None:
    """Run a loop for a while, and check that it goes on, and proposes only what the log can hold."""
    with no_restarts(), pytest.raises(TimeoutError):
        await asyncio.wait_for(run, RUN_S)
    for body in proposed:
        encode(body)
        if failure := getattr(body, "failure", None):
            assert is_one_line(failure.detail, DETAIL_CHARS_MAX)
        if isinstance(body, RecordStream):
            assert 0 <= body.number < 2**63 and 0 <= body.size_bytes < 2**63
        if isinstance(body, RecordStream) and (database := body.database):
            assert re.fullmatch(r"[0-9]{1,10}:[0-9]{1,10}", database.owner)
            assert re.fullmatch(r"-?[0-9]{1,19}", database.system_id)
            assert is_one_line(database.directory, 1_024) and "/../" not in database.directory
            assert 0 < database.port < 2**16


async def watch_home(odd: dict[str, bytes]) -> Streaming:
    cluster = Streaming()
    access, name = FakeCluster(cluster, "a"), standby_name(cluster.standby.id).encode()
    answers = {key: text.replace(b"NAME", name) for key, text in (HOME | odd).items()}
    loop = PrimaryLoop(
        node=node_context(cluster.node("a"), cluster, access.propose),
        hold=lambda _: contextlib.nullcontext(),
        examine=AsyncMock(),
        primary=lambda _, mounted_at: PsqlPrimary(shell_of(answers), mounted_at),
        password=str,
        health=health(),
    )
    with patch("cube.postgres.adapters.primary.SCRAM_ITERATIONS", 1):
        await survive(loop.run(), access.proposed)
    return cluster


@given(odd_answers(HOME))
@example(with_word(HOME, b'"10"', b'"many"'))
@example(with_word(HOME, b'"5432"', b'"%d"' % 2**64))
@example(with_word(HOME, b'"/data"', b'"/data/../proc"'))
@example(with_word(HOME, b"999:999", b"--reference=/"))
@example(with_word(HOME, b"9, 9, 9", b"%d, %d, 0" % (2**70, 2**70)))
def test_home_survives_any_answer_of_its_database(odd: dict[str, bytes]) -> None:
    run_virtual(watch_home(odd))


def test_sound_database_stays_in_sync() -> None:
    cluster = run_virtual(watch_home({}))
    assert cluster.standby.in_sync and cluster.stream.refusal is None


@pytest.mark.parametrize("key", HOME, ids=["settings", "replication", "files"])
def test_database_whose_answers_are_unusable_is_reported_and_commits_alone(key: str) -> None:
    cluster = run_virtual(watch_home({key: b"?"}))
    assert cluster.stream.refusal is not None and not cluster.standby.in_sync


async def follow(odd: dict[str, bytes]) -> list[c.Body]:
    cluster = Streaming()
    access, shell = FakeCluster(cluster, "b"), shell_of(TARGET | odd)
    loop = TargetLoop(
        node=node_context(cluster.node("b"), cluster, access.propose),
        new_task_id=Mock(),
        disk=lambda: AsyncMock(free_bytes=AsyncMock(return_value=2**80)),
        replica=lambda _, database, __: ShellReplica(
            shell, database, name="", host="", password=""
        ),
        create=AsyncMock(),
        detach=AsyncMock(),
        pull_image=AsyncMock(),
    )
    await survive(loop.run(), access.proposed)
    return access.proposed


@given(odd_answers(TARGET))
@example({scripts.FOLLOW: b"stopped", scripts.EXPLAIN: b"FATAL: \xff\0" * 999})
@example(with_word(TARGET, b"8000000", b"%d" % 2**64))
@example(with_word(TARGET, b"50", b"9" * 5_000))
def test_target_survives_any_answer_of_its_standby(odd: dict[str, bytes]) -> None:
    run_virtual(follow(odd))


def test_sound_standby_is_seeded() -> None:
    steps = {body.step for body in run_virtual(follow({})) if isinstance(body, RecordStream)}
    assert {StreamStep.SEEDING, StreamStep.FILLED} <= steps


async def archive(odd: dict[str, bytes]) -> list[Piece]:
    cluster, pieces = Streaming(), []
    backed_up = replace(cluster.state.settings, volumes=VolumeSettings(repository="/backups"))
    cluster.state = replace(cluster.state, settings=backed_up)
    access = FakeCluster(cluster, "a")

    async def position(_unless: str) -> Position:
        primary = PsqlPrimary(shell_of(ARCHIVE | odd), "/data")
        await primary.open()
        return await commit_marker(primary.psql)

    async def upload(piece: Piece, files: Sequence[str]) -> None:
        assert all(re.fullmatch(r"[0-9A-F]{24}|[0-9A-F]{8}\.history", name) for name in files)
        assert archive_of([("", [piece.tag])]).pieces == [piece]
        pieces.append(piece)

    store = AsyncMock(position=position, upload=upload, read=AsyncMock(return_value=Archive()))
    loop = ArchiveLoop(
        node=node_context(cluster.node("a"), cluster, access.propose),
        store=lambda _: contextlib.nullcontext(store),
        start_backup=AsyncMock(),
    )
    await survive(loop.run(), access.proposed)
    return pieces


@given(odd_answers(ARCHIVE))
def test_archiver_survives_any_answer_of_its_database(odd: dict[str, bytes]) -> None:
    run_virtual(archive(odd))


def test_sound_database_is_archived() -> None:
    assert run_virtual(archive({}))


def test_worker_that_crashes_starts_over_without_disturbing_the_others() -> None:
    started: list[str] = []

    async def work(key: str) -> None:
        started.append(key)
        await asyncio.sleep(1 if key == "odd" else 2 * RUN_S)
        raise ValueError(key)

    workers = Workers(Streaming(), lambda _: {"odd": 0, "sound": 0}, work)
    supervisor = LoopSupervisor()
    with pytest.raises(TimeoutError):
        run_virtual(asyncio.wait_for(workers.run(supervisor, "database"), RUN_S))
    assert supervisor.failing == "database odd loop: odd"
    assert started.count("odd") > started.count("sound") == 1


@given(answers_like(b"exit 1"), st.none() | st.integers(-1, 255))
def test_any_output_of_a_check_or_a_hook_fits_into_the_log(output: bytes, code: int | None) -> None:
    command = AsyncMock(return_value=ExecResult(code, output))
    driver = Mock(HookRunner, execute=command, run_hook=command, inspect=AsyncMock())
    check = Mock(type=CheckType.EXEC, timeout_ms=1_000)
    probe = Mock(token=1, check=check, hooks=[Hook(command=("true",))])
    hooked = run_post_start(probe, driver, VirtualClock(), lambda _, text: text)
    for result in map(run_virtual, (run_check(probe, driver, Mock()), hooked)):
        assert len(encode(result)) < 1_000


_CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n|2\r\nok\r\n0\r\nA: b\r\n\r\n"
_SIZED = b"HTTP/1.1 101 OK\r\nContent-Length: 2\r\nSet-Cookie: a=b\r\nUpgrade: tcp\r\n\r\n|ok"


@given(answers_like(_CHUNKED) | answers_like(_SIZED))
def test_any_response_to_a_check_fits_into_the_log(response: bytes) -> None:
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        for part in response.split(b"|"):
            writer.write(part)
            await asyncio.sleep(0.001)  # so that the parts usually arrive separately

    async def check() -> None:
        async with raw_server(answer) as port:
            prober = SocketProber()
            probed = await prober.http(HOST, port, "/", 100)
            await prober.close()
        assert len(encode(probed)) < 1_000

    asyncio.run(check())


@given(answers_like(b"4096\n8192\n"))
@example(b"%d %d" % (2**64 - 1, 2**64 - 1))
def test_any_sizes_of_volumes_fit_into_the_log(output: bytes) -> None:
    with contextlib.suppress(VolumeFailed):
        assert 0 <= sum(numbers_of(ToolResult(0, output), 2)) < 2**63


@given(answers_like(b"app:x:1000:1000::/:/bin/sh\n"), st.sampled_from(["app", "1000", "app:app"]))
def test_any_account_file_yields_valid_ids(text: bytes, user: str) -> None:
    owner = owner_of(user, lambda _: text.decode(errors="replace"))
    assert 0 <= owner.uid <= ID_MAX and 0 <= owner.gid <= ID_MAX


@given(answers_like(b'{"dir/name": "mark:644:1.1:kept", "/ff": "/"}'))
def test_any_parsed_manifest_can_be_serialized(data: bytes) -> None:
    encode_manifest(parse_manifest(data))


@given(answers_like(b"1 hdrcharset=BINARY\n"), st.none() | st.integers(0, 3_000))
@example(b"1 hdrcharset=\xff\n", None)
def test_directory_with_any_name_in_it_can_be_read(name: bytes, cut_at: int | None) -> None:
    top, child = tarfile.TarInfo("top"), tarfile.TarInfo(f"top/{'é' * 60}{'?' * len(name)}")
    top.type = tarfile.DIRTYPE
    data = top.tobuf() + child.tobuf().replace(b"?" * len(name), name, 1)
    client = Mock(get_archive=Mock(return_value=(io.BytesIO(data[:cut_at]), None)))
    assert read_entry(client, "", "/top", 0) is not None


@given(st.lists(answers_like(b"a line\n")))
def test_any_output_becomes_log_lines(chunks: list[bytes]) -> None:
    lines = Lines("task", "id", "node")
    for data in chunks:
        encode(lines.of(LogChunk("stdout", data, 0)))
    encode(lines.end())


@given(odd_answers(COMMITS))
@example({})
def test_reading_of_commits_can_be_recorded_whatever_the_server_answers(
    odd: dict[str, bytes],
) -> None:
    reading = run_virtual(read_commits(shell_of(COMMITS | odd), VirtualClock(), "data", 0))
    assert reading.is_unchanged or odd
    assert 0 <= (reading.clock_behind_ms or 0) < 1 << 62
