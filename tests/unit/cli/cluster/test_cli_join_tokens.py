"""Tests for `cube cluster join-token` and for keeping tokens hidden from other local users."""

import json
import os
import pty
import subprocess
import sys
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from cube.api.security.auth import Access
from cube.model import commands as c
from cube.model.ids import ClusterId
from cube.model.outcome import Done
from cube.model.security.trust import (
    ApiToken,
    TokenRecord,
    TokenRole,
    format_api_token,
    secret_hash,
)
from cube.trust.adapters.authority import X509Certificates
from cube.trust.adapters.envelope import seal_envelope
from cube.trust.adapters.tickets import token_key
from cube.trust.joining.keyring import first_gossip_key
from tests.fakes.keys import NODE_KEYS
from tests.fakes.served import Served, served
from tests.support import command_line

ROOT = Path(__file__).resolve().parents[4]
OPERATOR = ApiToken("0000abcd", b"o" * 32)
WAIT_S = 60.0


@pytest.fixture
async def api() -> AsyncIterator[Served]:
    """Yield an API with a CA and a single operator token."""
    async with served(access=Access(tokens=True)) as found:
        ca = X509Certificates()
        pem = ca.make_ca(ClusterId("cluster-1"), ca.make_key(), found.clock.now_ms())
        record = TokenRecord(
            id=OPERATOR.id,
            hash=secret_hash(OPERATOR.secret),
            role=TokenRole.OPERATOR,
            key=token_key(OPERATOR.secret),
        )
        key = first_gossip_key(NODE_KEYS, seal_envelope)
        init = c.InitTrust(pem, b"sealed", secret_hash(b"j" * 16), key, record)
        assert found.world.do(init) == Done()
        yield found


async def cube(api: Served, *arguments: str, stdin: str = "") -> command_line.Done:
    """Run a `cube` command with the operator's token."""
    token = format_api_token(OPERATOR)
    return await command_line.cube(api, *arguments, stdin=stdin, CUBE_TOKEN=token)


async def test_join_token_is_created_listed_and_removed(api: Served) -> None:
    code, out, err = await cube(api, "cluster", "join-token", "--description", "rack 7")
    assert code == 0, err
    assert out.startswith("CUBE_JOIN_TOKEN=CUBE-1-") and " cube agent install --join " in out
    assert "omit `install`" in err
    _, join_token = api.world.state.trust.join_tokens
    assert (join_token.uses, join_token.made_by) == (1, "token:0000abcd")
    assert f"join token {join_token.id}, for one node, until " in err
    code, out, _ = await cube(api, "cluster", "join-token", "ls")
    assert (code, "0/1" in out, "rack 7" in out, "token:0000abcd" in out) == (0, True, True, True)
    code, out, _ = await cube(api, "cluster", "join-token", "ls", "-o", "name")
    assert join_token.id in out.split()
    assert (await cube(api, "cluster", "join-token", "rm", join_token.id))[0] == 0
    assert join_token not in api.world.state.trust.join_tokens
    code, out, _ = await cube(
        api, "cluster", "join-token", "--lifetime", "never", "--uses", "any", "-o", "json"
    )
    assert json.loads(out)["expires_at"] is None
    _, join_token = api.world.state.trust.join_tokens
    assert (join_token.uses, join_token.expires_at_ms) == (None, None)


@pytest.mark.parametrize("wrong", [("--uses", "some"), ("--uses", "0"), ("--lifetime", "soon")])
async def test_invalid_join_token_options_are_rejected(api: Served, wrong: tuple[str, str]) -> None:
    assert (await cube(api, "cluster", "join-token", *wrong))[0] == 2


async def test_api_token_can_be_read_from_a_file_or_stdin(api: Served, tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_text(format_api_token(OPERATOR) + "\n")
    # this token has the wrong secret
    viewer = ("--token", format_api_token(ApiToken("0000abcd", b"x" * 32)))
    assert (await cube(api, *viewer, "token", "ls"))[0] == 6
    assert (await cube(api, "--token-file", str(file), "token", "ls"))[0] == 0
    good = format_api_token(OPERATOR) + "\n"
    assert (await cube(api, "token", "ls", "--token-file", "-", stdin=good))[0] == 0
    code, _, err = await cube(api, "token", "ls", "--token-file", "-")
    assert (code, "no API token found in the input" in err) == (2, True)
    code, _, err = await cube(api, "token", "ls", "--token-file", str(tmp_path / "none"))
    assert (code, "cannot read" in err) == (2, True)


def test_join_token_prompt_does_not_echo_input() -> None:
    master, slave = pty.openpty()
    command = [sys.executable, "-m", "cube", "agent", "--join", "127.0.0.1:1", "--token-file", "-"]
    with subprocess.Popen(
        command, cwd=ROOT, stdin=slave, stdout=slave, stderr=slave, start_new_session=True
    ) as agent:
        os.close(slave)
        shown = b""
        while b"join token: " not in shown:
            shown += os.read(master, 1_000)
        os.write(master, b"CUBE-1-hidden\n")
        try:
            while True:
                shown += os.read(master, 1_000)
        except OSError:  # the agent closed its end of the terminal
            pass
        assert agent.wait(WAIT_S) == 2
    os.close(master)
    assert b"damaged" in shown and b"hidden" not in shown


@pytest.mark.parametrize(
    "arguments",
    [
        ("--token", "SECRET", "ps"),
        ("ps", "--token=SECRET"),
        ("run", "-e", "PASSWORD=SECRET", "--env=A=SECRET", "--env", "B=SECRET", "-eC=SECRET", "-"),
        ("agent", "--token", "SECRET", "--token-file", "-"),
    ],
)
def test_secret_arguments_are_masked_in_the_process_list(arguments: tuple[str, ...]) -> None:
    """The check runs while the command is blocked on stdin."""
    if arguments[0] != "run":
        arguments = (*arguments, "--token-file", "-")
    command = [sys.executable, "-m", "cube", *arguments]
    environment = {**os.environ, "CUBE_JOIN_TOKEN": "OTHER"}
    with subprocess.Popen(
        command,
        cwd=ROOT,
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        env=environment,
        stderr=subprocess.DEVNULL,
    ) as process:
        try:
            process_files = Path(f"/proc/{process.pid}")
            deadline = time.monotonic() + WAIT_S
            while not (shown := (process_files / "cmdline").read_bytes()) or b"SECRET" in shown:
                assert time.monotonic() < deadline
                time.sleep(0.01)
            assert shown.split(b"\0")[3:-1] == [
                argument.replace("SECRET", "xxxxxx").encode() for argument in arguments
            ]
            while arguments[0] == "agent" and b"OTHER" in (process_files / "environ").read_bytes():
                assert time.monotonic() < deadline
                time.sleep(0.01)
            assert process.poll() is None
        finally:
            process.kill()
