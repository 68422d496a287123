"""Tests for how `cube login` protects tokens and how the CLI selects the `cube dev` cluster."""

from pathlib import Path

import pytest

from cube.cli import root
from cube.cli.commands import dev, login
from cube.cli.context import Settings
from cube.cli.exits import FORBIDDEN, NO_CLUSTER
from cube.client.introduction import Introduction
from cube.client.transport import Address


@pytest.fixture(autouse=True)
def plain(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Simulate a server that uses plain HTTP, which could also be an attacker downgrading TLS."""
    for name in ("CUBE_ADDR", "CUBE_CONTEXT", "CUBE_TOKEN", "CUBE_CACERT"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("CUBE_DATA_DIR", str(tmp_path / "none"))

    def answer(address: Address) -> Introduction:
        return Introduction(f"http://{address.host}:{address.port}", "")

    monkeypatch.setattr(login, "introduce", answer)


def test_login_with_a_token_does_not_fall_back_to_plain_http(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """After a fallback, the next command would send the token unencrypted, even though the user
    never specified http://.
    """
    monkeypatch.setenv("CUBE_TOKEN", "cube_geheim")
    assert root.run(["login", "127.0.0.1:1"]) == FORBIDDEN
    err = capsys.readouterr().err
    assert "plain HTTP" in err and "cube login http://127.0.0.1:1" in err
    assert root.run(["login", "http://127.0.0.1:1"]) == NO_CLUSTER, "it was asked"
    monkeypatch.delenv("CUBE_TOKEN")
    assert root.run(["login", "127.0.0.1:1"]) == NO_CLUSTER, "there is nothing to protect"


@pytest.mark.parametrize(
    ("env", "is_its"),
    [
        ({}, True),
        ({"CUBE_ADDR": "10.0.0.1"}, False),
        ({"CUBE_CONTEXT": "gone"}, False),
        ({"CUBE_TOKEN": "cube_x"}, False),
        ({"CUBE_TOKEN": "a\nb"}, False),
    ],
)
def test_dev_cluster_is_used_only_if_no_connection_environment_variable_is_set(
    env: dict[str, str], is_its: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in env.items():
        monkeypatch.setenv(name, value)
    assert dev.uses_default_address(Settings()) is is_its
