"""Tests for `cube secret` and `cube config` against the real API."""

import asyncio
import functools
import os
import pty
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from cube.model.storage.stored_values import SECRET_BYTES_MAX
from tests.fakes.served import Served, served
from tests.support.command_line import cube

ROOT = Path(__file__).resolve().parents[3]


@pytest.fixture
async def api() -> AsyncIterator[Served]:
    async with served() as found:
        yield found


async def test_secret_is_set_from_stdin_or_a_file_and_gets_a_new_version_when_it_changes(
    api: Served, tmp_path: Path
) -> None:
    code, out, err = await cube(api, "secret", "set", "db", stdin=b"canary")
    assert (code, out) == (0, "")
    assert "secret db is at version 1 (6 bytes)" in err
    assert '{ type = "secret", source = "db" }' in err
    _, _, err = await cube(api, "secret", "set", "db", "-", stdin=b"canary")
    assert "is unchanged, at version 1" in err
    file = tmp_path / "value"
    file.write_bytes(b"canary2\n")
    _, _, err = await cube(api, "secret", "set", "db", str(file))
    assert "version 2 (8 bytes)" in err
    assert "ends with a newline" in err
    _, out, err = await cube(api, "secret", "show", "db")
    assert out.splitlines()[0] == "secret db, version 2"
    assert "canary" not in out + err
    _, out, _ = await cube(api, "secret", "ls", "-o", "name")
    assert out == "db\n"
    code, _, _ = await cube(api, "secret", "set", "db", "--check-version", "1", stdin=b"x")
    assert code == 5
    code, _, err = await cube(api, "secret", "rm", "db", "--yes")
    assert (code, err) == (0, "removed secret db\n")
    code, _, _ = await cube(api, "secret", "show", "db")
    assert code == 4


async def test_config_show_returns_the_stored_value_unchanged(api: Served, tmp_path: Path) -> None:
    file = tmp_path / "app.toml"
    for text in ("one\n", "two"):
        file.write_text(text)
        code, _, _ = await cube(api, "config", "set", "app.toml", str(file))
        assert code == 0
    assert (await cube(api, "config", "show", "app.toml"))[1] == "two"
    assert (await cube(api, "config", "show", "app.toml", "--version", "1"))[1] == "one\n"
    _, out, _ = await cube(api, "config", "versions", "app.toml")
    assert out.splitlines()[:2] == ["config app.toml, version 2", "used by: no job"]


@pytest.mark.parametrize(
    ("words", "stdin", "expected"),
    [
        (("secret", "set", "db"), b"", "the value of db is empty"),
        (("secret", "set", "db"), bytes(SECRET_BYTES_MAX + 1), "larger than 65536 bytes"),
        (("secret", "set", "db", "canary"), b"", "not accepted on the command line"),
        (("secret", "st", "db", "canary"), b"", "try: cube secret set db\n"),
        (("config", "set", "a/b"), b"x", "letters, digits"),
    ],
)
async def test_common_mistakes_when_setting_a_value_get_helpful_errors(
    api: Served, words: tuple[str, ...], stdin: bytes, expected: str
) -> None:
    code, out, err = await cube(api, *words, stdin=stdin)
    assert (code, out) == (2, "")
    assert expected in err
    assert not api.world.state.stored


async def test_secret_prompt_asks_twice_and_does_not_echo(api: Served) -> None:
    def type_it() -> tuple[int, bytes]:
        terminal, its_end = pty.openpty()
        process = subprocess.Popen(
            [sys.executable, "-m", "cube", "--addr", api.address, "secret", "set", "db"],
            cwd=ROOT,
            preexec_fn=functools.partial(os.login_tty, its_end),
        )
        os.close(its_end)
        shown = b""
        try:
            for prompt in (b"Value of db", b"Repeat"):
                while prompt not in shown.rpartition(b"canary")[2]:
                    shown += os.read(terminal, 1024)
                os.write(terminal, b"canary\n")
                shown += b"|"
            while piece := os.read(terminal, 1024):
                shown += piece
        except OSError:  # the other end of the terminal was closed
            pass
        finally:
            os.close(terminal)
        return process.wait(), shown

    code, shown = await asyncio.to_thread(type_it)
    assert code == 0, shown
    assert b"canary" not in shown
    assert b"secret db is at version 1 (6 bytes)" in shown
