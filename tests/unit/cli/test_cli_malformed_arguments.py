"""Tests that malformed arguments produce a short error with no traceback and no leaked token."""

import pytest

from cube.cli import root
from cube.cli.exits import USAGE
from cube.client.introduction import introduce
from cube.client.transport import parse_address


@pytest.mark.parametrize(
    "token", ["cube_geheim\r", "cube_ge\nheim", "cube_ge…heim", "cube_geheim\udcff"]
)
@pytest.mark.parametrize("command", ["ps", "login"])
def test_malformed_token_is_never_printed(
    token: str, command: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("CUBE_ADDR", "http://127.0.0.1:1")
    monkeypatch.setenv("CUBE_TOKEN", token)
    words = [command, "http://127.0.0.1:1"] if command == "login" else [command]
    code = root.run(words)
    err = capsys.readouterr().err
    assert "heim" not in err
    # Two cases are accepted. A trailing carriage return from a Windows file is stripped from the
    # token, and `cube login` needs no token over plain HTTP.
    is_accepted = token.strip() == "cube_geheim" or command == "login"
    assert (code == USAGE) is not is_accepted
    assert is_accepted or "API token" in err


@pytest.mark.parametrize(
    "words",
    [
        "status \udcff",
        "ps --node \udcff",
        "node label n1 a=\udcff",
        "token create --description \udcff",
    ],
)
def test_argument_that_is_not_valid_unicode_is_reported_as_an_error(
    words: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert root.run(["--addr", "http://127.0.0.1:1", *words.split()]) in (USAGE, 7)
    assert capsys.readouterr().err.startswith("error: ")


@pytest.mark.parametrize("scheme", ["http://", "https://", ""])
def test_login_accepts_an_ipv6_address(scheme: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cube.client.introduction._fetch_ca", lambda address: "CA")
    found = introduce(parse_address(f"{scheme}[::1]:7701"))
    assert found.address == f"{scheme or 'https://'}[::1]:7701"


@pytest.mark.parametrize(
    ("words", "hint"),
    [
        (["run", "job.toml", "--", "sleep", "3"], "cube run -- sleep 3"),
        (["run", "-f", "job.toml", "--", "sleep", "3"], "cube run -- sleep 3"),
        (["run", "--image", "nginx", "sleep"], "cube run --image nginx -- sleep"),
    ],
)
def test_run_command_does_not_silently_ignore_a_misplaced_command_argument(
    words: list[str], hint: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("sys.argv", ["cube", *words])
    assert root.run(["--addr", "http://127.0.0.1:1", *words]) == USAGE
    assert f"try: {hint}" in capsys.readouterr().err


@pytest.mark.parametrize("words", ["logs web --tail", "events --tail", "logs web -n"])
@pytest.mark.parametrize("number", ["x", "-1", "1.5", "²", "9" * 40])
def test_error_for_an_invalid_tail_count_states_the_allowed_range(
    words: str, number: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert root.run([*words.split(), number]) == USAGE
    assert f"must be a number of at least 0, not {number}" in capsys.readouterr().err
