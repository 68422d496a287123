"""Whom commands ask, and with whose CA and token: a flag, the environment, the context, this machine."""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path

import msgspec
import pytest

from cube.cli.errors import report
from cube.cli.exits import CommandError
from cube.cli.target import HERE, choose, credentials, learn
from cube.client.client import Client
from cube.client.contexts import Context, Contexts
from cube.client.errors import NO_HTTPS, RAFT, SPEAKS_TLS, UNKNOWN_CA, NoAgent
from tests.fakes.served import served
from tests.support.command_line import cube_alone
from tests.support.ports import free_port

SHOP = ("https://10.0.0.1:7700", "https://10.0.0.2:7700")


@pytest.fixture
def contexts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Contexts:
    for name in ("CUBE_ADDR", "CUBE_CONTEXT", "CUBE_TOKEN", "CUBE_CACERT"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("CUBE_DATA_DIR", str(tmp_path / "none"))
    made = Contexts({"XDG_CONFIG_HOME": str(tmp_path)})
    made.save(Context(name="shop", addresses=SHOP), "CA", "cube_shop")
    made.save(Context(name="lab", addresses=("https://10.1.0.1:7700",)), "CA", "cube_lab")
    made.use("shop")
    return made


@pytest.mark.parametrize(
    ("addr", "name", "env", "address", "context"),
    [
        (None, None, {}, SHOP[0], "shop"),
        (None, "lab", {}, "https://10.1.0.1:7700", "lab"),
        (None, None, {"CUBE_CONTEXT": "lab"}, "https://10.1.0.1:7700", "lab"),
        (None, None, {"CUBE_ADDR": "10.0.0.2"}, "10.0.0.2", "shop"),
        (None, "lab", {"CUBE_ADDR": "10.0.0.2"}, "https://10.1.0.1:7700", "lab"),
        (None, None, {"CUBE_ADDR": "10.0.0.2", "CUBE_CONTEXT": "gone"}, "10.0.0.2", None),
        # A new node elsewhere has to prove that it is one; `cube dev` is nobody's context.
        ("10.0.0.9", None, {}, "10.0.0.9", "shop"),
        ("127.0.0.1:7710", None, {}, "127.0.0.1:7710", None),
        ("127.0.0.1:7710", "shop", {}, "127.0.0.1:7710", "shop"),
    ],
)
def test_what_is_said_comes_first(
    contexts: Contexts, monkeypatch: pytest.MonkeyPatch,
    addr: str | None, name: str | None, env: dict[str, str], address: str, context: str | None,
) -> None:  # fmt: skip
    for key, value in env.items():
        monkeypatch.setenv(key, value)
    target = choose(contexts, addr=addr, context_name=name)
    assert target.addresses[0] == address
    assert (target.context.name if target.context else None) == context
    found = credentials(contexts, target, token=None, ca_file=None)
    assert found.token == (f"cube_{context}" if context else None)
    assert found.is_found == (context is not None)


def test_without_a_context_this_machine_is_asked(contexts: Contexts) -> None:
    contexts.use("")
    target = choose(contexts, addr=None, context_name=None)
    assert (target.addresses, target.said_by) == (("127.0.0.1:7700",), "")


async def test_the_cluster_of_this_machines_agent_outlives_it(tmp_path: Path) -> None:
    """Commands without an address ask the agent first, then the nodes that they have learned of."""
    home = str(tmp_path)
    contexts = Contexts({"XDG_CONFIG_HOME": home})
    gone = f"127.0.0.1:{free_port()}"
    async with served() as api:
        with Client([f"http://{api.address}"]) as client:
            await asyncio.to_thread(learn, contexts, HERE, client)
        known = contexts.here()
        assert known is not None
        assert known.addresses[0] == "127.0.0.1:7700"
        assert f"http://{api.address}" in known.addresses
        addresses = gone, f"http://{api.address}"
        contexts.learn(msgspec.structs.replace(known, addresses=addresses, learned_at_ms=0))
        for _ in range(2):
            done = await asyncio.to_thread(partial(cube_alone, "node", "ls", XDG_CONFIG_HOME=home))
            assert done.code == 0, done.err
            assert done.err == f"this machine's agent is not available; {api.address} answered\n"
        learned = contexts.here()
        assert learned is not None
        assert learned.addresses[0] == gone
        assert learned.learned_at_ms > 0
    contexts.forget_here()
    assert choose(contexts, addr=None, context_name=None).addresses == ("127.0.0.1:7700",)


async def test_no_token_goes_to_who_was_known_without_encryption(tmp_path: Path) -> None:
    home = str(tmp_path)
    async with served() as api:
        plain = Context(name="", addresses=(f"127.0.0.1:{free_port()}", f"http://{api.address}"))
        Contexts({"XDG_CONFIG_HOME": home}).learn(plain)
        done = await asyncio.to_thread(
            partial(cube_alone, "node", "ls", XDG_CONFIG_HOME=home, CUBE_TOKEN="cube_" + "a" * 40)
        )
    assert done.code == 7
    assert api.address not in done.err


def test_a_context_that_there_is_not_is_told(contexts: Contexts) -> None:
    with pytest.raises(CommandError, match="no context gone") as caught:
        choose(contexts, addr=None, context_name="gone")
    assert caught.value.why == "known: lab, shop"


def test_a_token_is_not_shown_to_another_clusters_ca(contexts: Contexts) -> None:
    target = choose(contexts, addr=None, context_name=None)
    assert credentials(contexts, target, token=None, ca_file="other.crt").token is None


@pytest.mark.parametrize(
    ("cause", "has_address", "hint"),
    [
        ("connection refused", False, "cube dev"),
        ("connection refused", True, "cube context show"),
        (SPEAKS_TLS, True, "cube login 10.0.0.1:7701"),
        (UNKNOWN_CA, True, "cube --cacert FILE"),
        (RAFT, True, "10.0.0.1:7700    the API's port"),
        (NO_HTTPS, True, "cube --addr http://10.0.0.1:7701"),
    ],
)
def test_who_said_an_address_is_not_told_of_cube_dev(
    capsys: pytest.CaptureFixture[str], cause: str, has_address: bool, hint: str
) -> None:
    assert report(NoAgent([("https://10.0.0.1:7701", cause)]), has_address=has_address) == 7
    told = capsys.readouterr().err
    assert cause in told
    assert hint in told
    if has_address:
        assert "start a temporary cluster" not in told
