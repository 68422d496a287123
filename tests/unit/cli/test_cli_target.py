"""Tests for how the CLI chooses the address, CA and token.

They can come from flags, environment variables, a saved context or the local agent.
"""

import asyncio
from functools import partial
from pathlib import Path

import msgspec
import pytest

from cube.cli.errors import report
from cube.cli.exits import CommandError
from cube.cli.target import LOCAL_CONTEXT, choose, credentials, learn
from cube.client.client import Client
from cube.client.contexts import Context, Contexts
from cube.client.errors import NoAgent, Unreachable
from tests.fakes.served import served
from tests.support.command_line import cube_alone
from tests.support.ports import free_port

SHOP = ("https://10.0.0.1:7700", "https://10.0.0.2:7700")


@pytest.fixture
def contexts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Contexts:
    for name in ("CUBE_ADDR", "CUBE_CONTEXT", "CUBE_TOKEN", "CUBE_CACERT"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("CUBE_DATA_DIR", str(tmp_path / "none"))
    store = Contexts({"XDG_CONFIG_HOME": str(tmp_path)})
    store.save(Context(name="shop", addresses=SHOP), "CA", "cube_shop")
    store.save(Context(name="lab", addresses=("https://10.1.0.1:7700",)), "CA", "cube_lab")
    store.use("shop")
    return store


@pytest.mark.parametrize(
    ("addr", "name", "env", "address", "context"),
    [
        (None, None, {}, SHOP[0], "shop"),
        (None, "lab", {}, "https://10.1.0.1:7700", "lab"),
        (None, None, {"CUBE_CONTEXT": "lab"}, "https://10.1.0.1:7700", "lab"),
        (None, None, {"CUBE_ADDR": "10.0.0.2"}, "10.0.0.2", "shop"),
        (None, "lab", {"CUBE_ADDR": "10.0.0.2"}, "https://10.1.0.1:7700", "lab"),
        (None, None, {"CUBE_ADDR": "10.0.0.2", "CUBE_CONTEXT": "gone"}, "10.0.0.2", None),
        # An unknown remote address uses the current context, for its CA. The address of `cube dev`
        # uses a context only if one is given explicitly.
        ("10.0.0.9", None, {}, "10.0.0.9", "shop"),
        ("127.0.0.1:7710", None, {}, "127.0.0.1:7710", None),
        ("127.0.0.1:7710", "shop", {}, "127.0.0.1:7710", "shop"),
    ],
)
def test_flags_and_environment_take_precedence_over_current_context(
    contexts: Contexts,
    monkeypatch: pytest.MonkeyPatch,
    addr: str | None,
    name: str | None,
    env: dict[str, str],
    address: str,
    context: str | None,
) -> None:
    for key, value in env.items():
        monkeypatch.setenv(key, value)
    target = choose(contexts, addr=addr, context_name=name)
    assert target.addresses[0] == address
    assert (target.context.name if target.context else None) == context
    found = credentials(contexts, target, token=None, ca_file=None)
    assert found.token == (f"cube_{context}" if context else None)
    assert found.is_found == (context is not None)


def test_local_agent_is_used_when_there_is_no_context(contexts: Contexts) -> None:
    contexts.use("")
    target = choose(contexts, addr=None, context_name=None)
    assert (target.addresses, target.origin) == (("127.0.0.1:7700",), "")


async def test_commands_fall_back_to_other_nodes_when_local_agent_is_down(tmp_path: Path) -> None:
    """If no address is given, the CLI tries the local agent first and then the other nodes that it
    knows about.
    """
    home = str(tmp_path)
    contexts = Contexts({"XDG_CONFIG_HOME": home})
    dead_address = f"127.0.0.1:{free_port()}"
    async with served() as api:
        with Client([f"http://{api.address}"]) as client:
            await asyncio.to_thread(learn, contexts, LOCAL_CONTEXT, client)
        known = contexts.here()
        assert known is not None
        assert known.addresses[0] == "127.0.0.1:7700"
        assert f"http://{api.address}" in known.addresses
        addresses = dead_address, f"http://{api.address}"
        contexts.learn(msgspec.structs.replace(known, addresses=addresses, learned_at_ms=0))
        for _ in range(2):
            done = await asyncio.to_thread(partial(cube_alone, "node", "ls", XDG_CONFIG_HOME=home))
            assert done.code == 0, done.err
            assert (
                done.err == f"this machine's agent is not available; using {api.address} instead\n"
            )
        learned = contexts.here()
        assert learned is not None
        assert learned.addresses[0] == dead_address
        assert learned.learned_at_ms > 0
    contexts.forget_local()
    assert choose(contexts, addr=None, context_name=None).addresses == ("127.0.0.1:7700",)


async def test_token_is_not_sent_to_a_plain_http_address_saved_from_an_earlier_connection(
    tmp_path: Path,
) -> None:
    home = str(tmp_path)
    async with served() as api:
        plain = Context(name="", addresses=(f"127.0.0.1:{free_port()}", f"http://{api.address}"))
        Contexts({"XDG_CONFIG_HOME": home}).learn(plain)
        done = await asyncio.to_thread(
            partial(cube_alone, "node", "ls", XDG_CONFIG_HOME=home, CUBE_TOKEN="cube_" + "a" * 40)
        )
    assert done.code == 7
    assert api.address not in done.err


def test_unknown_context_error_lists_the_known_contexts(contexts: Contexts) -> None:
    with pytest.raises(CommandError, match="no context gone") as caught:
        choose(contexts, addr=None, context_name="gone")
    assert caught.value.why == "known: lab, shop"


def test_token_saved_in_cli_context_is_not_used_when_a_different_ca_file_is_given(
    contexts: Contexts,
) -> None:
    target = choose(contexts, addr=None, context_name=None)
    assert credentials(contexts, target, token=None, ca_file="other.crt").token is None


@pytest.mark.parametrize(
    ("cause", "has_address", "hint"),
    [
        ("connection refused", False, "cube dev"),
        ("connection refused", False, "cube host add"),
        ("connection refused", True, "cube context show"),
        (Unreachable.SPEAKS_TLS, True, "cube login 10.0.0.1:7701"),
        (Unreachable.UNKNOWN_CA, True, "cube --cacert FILE"),
        (Unreachable.RAFT, True, "10.0.0.1:7700    the default API port"),
        (Unreachable.NO_HTTPS, True, "cube --addr http://10.0.0.1:7701"),
    ],
)
def test_connection_error_suggests_the_dev_command_only_if_no_address_was_given(
    capsys: pytest.CaptureFixture[str], cause: Unreachable | str, has_address: bool, hint: str
) -> None:
    assert report(NoAgent([("https://10.0.0.1:7701", cause)]), has_address=has_address) == 7
    err = capsys.readouterr().err
    assert str(cause) in err
    assert hint in err
    if has_address:
        assert "start a temporary cluster" not in err
