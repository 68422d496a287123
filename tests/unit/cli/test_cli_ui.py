"""Tests for how `cube ui` opens the dashboard in a browser, or prints its URL."""

import json
import shutil
import sys
from pathlib import Path

import pytest

from cube.cli.commands.ui import FRAGMENT, find_browser, open_browser
from cube.model.security.trust import TokenRole
from tests.e2e.harness import wait_for
from tests.fakes.served import served
from tests.support.api.auth import IDS, bearer
from tests.support.command_line import cube
from tests.unit.api.passing import create_token, forwarding_access

ROOT = Path(__file__).resolve().parents[3]
URL = "http://127.0.0.1:1/ui/#sign-in=abc"
VISIT = """import http.client, sys, urllib.parse
address = urllib.parse.urlsplit(sys.argv[-1])
connection = http.client.HTTPConnection(address.netloc)
for path in ("/", "/favicon.ico", address.path):
    connection.request("GET", path)
    answer = connection.getresponse()
    answer.read()
    connection.close()
open({out!r}, "w").write(" ".join([*sys.argv[1:], answer.headers["Location"]]))
"""


# the browser keeps running after the command exits
@pytest.mark.filterwarnings("ignore:subprocess .* is still running")
def test_sign_in_code_is_not_passed_on_the_browser_command_line(tmp_path: Path) -> None:
    program, out = tmp_path / "browser", tmp_path / "out"
    program.write_text(VISIT.format(out=str(out)))
    assert open_browser([sys.executable, str(program)], URL)
    wait_for("the browser has written it down", lambda: out.exists() and out.read_text())
    given, location = out.read_text().split()
    assert location == URL
    assert "abc" not in given


@pytest.mark.parametrize("program", ["false", "no-such-program"])
def test_open_browser_returns_false_when_browser_fails(program: str) -> None:
    assert not open_browser([program], URL)


@pytest.mark.parametrize(
    ("env", "found"),
    [
        ({}, None),
        ({"DISPLAY": ":0"}, ["xdg-open"]),
        ({"WAYLAND_DISPLAY": "w"}, ["xdg-open"]),
        ({"DISPLAY": ":0", "SSH_CONNECTION": "a 1 b 22"}, None),
        ({"BROWSER": "no-such:sh -c %s", "SSH_CONNECTION": "a 1 b 22"}, ["sh", "-c"]),
    ],
)
def test_browser_is_chosen_from_environment_variables(
    env: dict[str, str], found: list[str] | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    known = {"sh", "xdg-open"}
    monkeypatch.setattr(shutil, "which", lambda name: name if name in known else None)
    assert find_browser(env) == found


async def test_ui_command_without_a_token_prints_the_plain_dashboard_url() -> None:
    async with served(access=forwarding_access()) as api:
        code, out, err = await cube(api, "ui -o json")
        assert code == 0, err
        assert json.loads(out)["url"] == f"http://{api.address}/ui/"


async def test_printed_sign_in_url_points_to_the_node_that_responded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with served(access=forwarding_access()) as api:
        api.world.do(create_token(TokenRole.VIEWER))
        token = bearer(IDS["viewer"])["Authorization"].partition(" ")[2]
        monkeypatch.setenv("CUBE_TOKEN", token)
        _, out, _ = await cube(api, "ui -o json")
        page, _, code = str(json.loads(out)["url"]).partition(f"#{FRAGMENT}=")
        assert page == f"http://{api.address}/ui/"
        async with api.client.post("/v1/sign-in", json={"code": code}) as response:
            assert (await response.json())["token"] == token
    script = (ROOT / "cube" / "api" / "web" / "lib" / "signincode.js").read_text()
    assert f"/^#{FRAGMENT}=" in script
