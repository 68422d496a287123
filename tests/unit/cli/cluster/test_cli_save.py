"""Tests that `cube raft snapshot save` writes either a complete file or no file."""

import contextlib
import http.server
import os
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from cube.cli.context import Settings
from cube.cli.root import make_root
from tests.support.cli.restore import a_world, save
from tests.support.command_line import Done, cube_alone


@contextlib.contextmanager
def agent(data: bytes, length: int) -> Iterator[str]:
    """Run a fake agent that answers every POST with `data` and a Content-Length of `length`."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.send_response(200)
            self.send_header("Content-Length", str(length))
            self.end_headers()
            self.wfile.write(data)

        def log_message(self, format: str, *args: object) -> None:  # noqa: A002
            pass

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def save_to(file: Path, address: str, *arguments: str) -> Done:
    return cube_alone("--addr", address, "raft", "snapshot", "save", file, *arguments)


@pytest.fixture
def state(tmp_path: Path) -> bytes:
    return save(tmp_path / "state", a_world().state).read_bytes()


def test_saved_snapshot_matches_download_and_is_readable_only_by_owner(
    tmp_path: Path, state: bytes
) -> None:
    file = tmp_path / "out"
    with agent(state, len(state)) as address:
        done = save_to(file, address)
        assert done.code == 0, done.err
        assert file.read_bytes() == state
        assert os.stat(file).st_mode & 0o777 == 0o600
        assert "1 job, 2 nodes, 3 tasks" in done.out
        assert "keys.json" in done.err
        # An existing file is overwritten only if the user explicitly asks for that.
        file.write_bytes(b"mine")
        done = save_to(file, address)
        assert done.code == 2
        assert "--yes" in done.err
        assert file.read_bytes() == b"mine"
        assert save_to(file, address, "--force").code == 0
        assert file.read_bytes() == state


@pytest.mark.parametrize("case", ["cut", "short", "flipped", "something else", "nothing"])
def test_incomplete_or_corrupt_snapshot_download_leaves_no_file(
    tmp_path: Path, state: bytes, case: str
) -> None:
    data, length = state, len(state)
    match case:
        case "cut":  # the connection ends early
            data = state[:-5]
        case "short":  # Content-Length matches the truncated body
            data, length = state[:-5], length - 5
        case "flipped":
            data = state[:-5] + bytes([state[-5] ^ 1]) + state[-4:]
        case "something else":
            data = b"<html>"
            length = len(data)
        case _:
            data, length = b"", 0
    with agent(data, length) as address:
        done = save_to(tmp_path / "out", address)
    assert done.code in (1, 7), done
    assert done.err.startswith("error: ")
    assert "Traceback" not in done.err
    assert [path.name for path in tmp_path.iterdir()] == ["state"]


def test_snapshot_save_reports_unwritable_destination(tmp_path: Path, state: bytes) -> None:
    with agent(state, len(state)) as address:
        assert save_to(tmp_path, address).code == 2
        done = save_to(tmp_path / "no" / "out", address)
        assert done.code == 1
        assert "cannot write" in done.err
    assert save_to(tmp_path / "out", "127.0.0.1:1").code == 7


def test_snapshot_save_does_not_follow_a_link_at_the_temporary_file_path(
    tmp_path: Path, state: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The test assumes that the attacker has guessed the random part of the file name."""
    victim = tmp_path / "victim"
    victim.write_text("untouched")
    (tmp_path / ".out.guessed.partial").symlink_to(victim)
    monkeypatch.setattr("secrets.token_hex", lambda _: "guessed")
    with agent(state, len(state)) as address, contextlib.closing(Settings()) as settings:
        arguments = ["--addr", address, "raft", "snapshot", "save", str(tmp_path / "out")]
        result = CliRunner().invoke(
            make_root(), arguments, obj=settings, env={"HOME": str(tmp_path)}
        )
    assert victim.read_bytes() == b"untouched"
    assert "File exists" in f"{result.output} {result.exception}"
