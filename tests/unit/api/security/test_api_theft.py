"""Tests that one request locks out a thief, and that the command line only shows its result."""

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from cube.api.security.auth import Access
from cube.cli.context import Settings
from cube.client.client import Client
from cube.client.contexts import Context, Contexts
from cube.client.credentials import Credentials
from cube.model import commands as c
from cube.model.errors import Unavailable
from cube.model.lifecycle import NodeStatus
from cube.model.network.ingress import DASHBOARD_HEADER
from cube.model.paths import CA_FILE, NODE_RECORD_FILE, OPERATOR_TOKEN_FILE
from cube.model.security.trust import TOKENS_MAX, NodeToken, TokenRole, parse_api_token
from cube.ports.cluster import Proposed
from tests.fakes.served import Served, served
from tests.support.api.auth import IDS
from tests.support.api.ca import OPERATOR, init_ca
from tests.support.builders import TERM, facts, job_spec
from tests.support.command_line import cube, cube_alone
from tests.unit.api.passing import create_token

pytestmark = pytest.mark.promise("P6")

OLD_TOKEN = OPERATOR["Authorization"].split()[1]
REMOVE = "/v1/nodes/n2?compromised=1"
KEYED = {**OPERATOR, "Idempotency-Key": "only-the-client-knows"}


@pytest.fixture
async def api() -> AsyncIterator[Served]:
    async with served(access=Access(tokens=True)) as api:
        init_ca(api)
        api.world.do(c.RegisterNode(facts("n3")))
        for role in (TokenRole.OPERATOR, TokenRole.VIEWER):
            api.world.do(create_token(role))
        yield api


async def remove(
    api: Served, path: str = REMOVE, status: int = 200, headers: dict[str, str] = KEYED
) -> Any:
    async with api.client.delete(path, headers=headers) as response:
        assert response.status == status, await response.text()
        return await response.json()


def assert_locked_out(api: Served, token: str) -> None:
    state = api.world.state
    assert "n2" not in state.node_names
    assert set(state.trust.tokens) == {parse_api_token(token).id} != {IDS["operator"]}
    assert state.trust.join_tokens == ()
    assert state.trust.rotation is not None and state.trust.rotation.compromised


def fail_after(api: Served, monkeypatch: pytest.MonkeyPatch, count: int) -> None:
    """Let only the next `count` proposals reach the log."""
    propose = api.cluster.propose

    async def failing(body: c.Body, **options: Any) -> Proposed:
        if len(api.cluster.proposed) >= count:
            raise Unavailable("no leader")
        return await propose(body, **options)

    monkeypatch.setattr(api.cluster, "propose", failing)


@pytest.mark.parametrize("headers", [KEYED, OPERATOR])
@pytest.mark.parametrize("role", ["leader", "voter", "down"])
async def test_one_request_removes_the_node_revokes_the_tokens_and_begins_the_rotation(
    api: Served, role: str, headers: dict[str, str]
) -> None:
    if role == "leader":
        api.cluster.leader = "n2"
    if role == "down":
        api.world.do(c.SetNodeStatus(TERM, api.world.state.node_names["n2"], NodeStatus.DOWN))
    removed = await remove(api, headers=headers)
    token = removed["theft"]["token"]["token"]
    assert_locked_out(api, token)
    assert not api.world.state.trust.is_rotation_due
    assert removed["ca"]["certificates"].count("BEGIN") == 2
    assert any(isinstance(body, c.LockOut) for body in api.cluster.proposed)
    await api.get("/v1/tokens", Authorization=f"Bearer {token}")


async def test_first_log_entry_is_enough_to_lock_the_thief_out(
    api: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    fail_after(api, monkeypatch, 1)
    assert_locked_out(api, (await remove(api))["theft"]["token"]["token"])


async def test_retry_gets_the_same_token_but_the_old_token_is_good_for_nothing_else(
    api: Served,
) -> None:
    first = await remove(api)
    api.world.do(create_token(TokenRole.VIEWER, id_="0000000f"))
    trust = api.world.state.trust
    assert (await remove(api))["theft"]["token"]["token"] == first["theft"]["token"]["token"]
    assert api.world.state.trust is trust
    await remove(api, status=401, headers=OPERATOR)
    await remove(api, status=401, headers={**KEYED, "Idempotency-Key": "what-the-thief-guesses"})
    await remove(api, "/v1/nodes/n3?compromised=1", 401)
    await api.get("/v1/tokens", 401, **KEYED)


async def test_token_that_the_thief_slips_in_behind_the_command_is_revoked(
    api: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    propose = api.cluster.propose

    async def followed_by_thief(body: c.Body, **options: Any) -> Proposed:
        proposed = await propose(body, **options)
        if isinstance(body, c.LockOut):
            api.world.do(create_token(TokenRole.OPERATOR, id_="0000000f"))
        return proposed

    monkeypatch.setattr(api.cluster, "propose", followed_by_thief)
    assert_locked_out(api, (await remove(api))["theft"]["token"]["token"])


async def test_full_table_of_tokens_does_not_prevent_the_removal(api: Served) -> None:
    for number in range(TOKENS_MAX):
        api.world.do(c.CreateToken(f"1{number:07}", b"h" * 32, TokenRole.VIEWER))
    assert_locked_out(api, (await remove(api))["theft"]["token"]["token"])


@pytest.mark.parametrize(
    ("path", "header", "status"),
    [
        (REMOVE, {"Idempotency-Key": "1"}, 400),
        (REMOVE, {DASHBOARD_HEADER: "1"}, 409),
        ("/v1/nodes/n1?compromised=1", {}, 409),
        ("/v1/nodes/n9?compromised=1", {}, 404),
        ("/v1/nodes/n2?keep_tokens=1", {}, 400),
    ],
)
async def test_refused_request_changes_nothing(
    api: Served, path: str, header: dict[str, str], status: int
) -> None:
    trust = api.world.state.trust
    await api.problem("DELETE", path, status, headers=KEYED | header)
    assert api.world.state.trust == trust


async def test_theft_during_a_rotation_is_followed_by_another(api: Served) -> None:
    api.world.do(api.shared.tokens.new_ca())
    ca = (await remove(api))["ca"]
    assert (ca["begun"], ca["repeats"]) == (False, True)


async def test_keep_tokens_revokes_only_the_tokens_stored_on_nodes(api: Served) -> None:
    stored = create_token(TokenRole.OPERATOR, id_="0000000f")
    api.world.do(msgspec.structs.replace(stored, description=NodeToken.FIRST_OPERATOR))
    for _attempt in range(2):
        assert (await remove(api, f"{REMOVE}&keep_tokens=1"))["theft"]["token"] is None
    assert set(api.world.state.trust.tokens) == {IDS["operator"], IDS["viewer"]}
    assert not api.world.state.trust.is_rotation_due


@pytest.mark.parametrize(
    "command", ["node rm n2 --compromised", "cluster rotate-ca --revoke-tokens"]
)
async def test_command_names_every_variable_but_shows_no_value(api: Served, command: str) -> None:
    env = {f"PASSWORD_{number}": "CANARY-1234" for number in range(30)}
    api.world.submit(job_spec(db={"env": env}))
    done = await cube(api, f"{command} --yes --detach", CUBE_TOKEN=OLD_TOKEN)
    assert done.code == 0, done.err
    assert "job shop" in done.err and all(f"db.{name}" in done.err for name in env)
    assert "CANARY" not in done.err
    assert set(api.world.state.trust.tokens) == {parse_api_token(done.out.strip()).id}


async def test_command_prints_one_json_document_with_the_token(api: Served) -> None:
    done = await cube(api, "node rm n2 --compromised --yes --detach -o json", CUBE_TOKEN=OLD_TOKEN)
    assert_locked_out(api, json.loads(done.out)["theft"]["token"]["token"])


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
async def test_command_avoids_the_stolen_node_and_removes_it_from_the_context(
    api: Served, host: str, tmp_path: Path
) -> None:
    contexts = Contexts({"XDG_CONFIG_HOME": str(tmp_path)})
    async with served(api.world, "n2", access=Access(tokens=True)) as stolen:
        addresses = (f"http://{host}:{stolen.server.port}", f"http://{api.address}")
        ca = api.world.state.trust.ca_certificate_pem
        contexts.save(Context(name="prod", addresses=addresses), ca, OLD_TOKEN)
        done = await asyncio.to_thread(
            cube_alone,
            *("--context", "prod", "node", "rm", "n2", "--compromised", "--yes", "--detach"),
            XDG_CONFIG_HOME=str(tmp_path),
            CUBE_TOKEN=OLD_TOKEN,
        )
    assert done.code == 0, done.err
    assert_locked_out(api, done.out.strip())
    context = contexts.get("prod")
    assert context is not None and addresses[0] not in context.addresses
    assert Path(contexts.ca_file("prod") or "").read_text().count("BEGIN") == 2


@pytest.mark.parametrize("place", ["context", "data directory", "stolen data directory"])
async def test_command_saves_the_new_token_except_on_the_stolen_node(
    api: Served, place: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    address, ca = f"http://{api.address}", api.world.state.trust.ca_certificate_pem
    # The CLI sends a saved token only over TLS, and this test server does not use TLS.
    monkeypatch.setattr(
        Settings,
        "another_client",
        lambda self: Client([address], Credentials(token=self.token or OLD_TOKEN)),
    )
    is_stolen = place.startswith("stolen")
    target, file = ("--addr", address), tmp_path / OPERATOR_TOKEN_FILE
    if place == "context":
        contexts = Contexts({"XDG_CONFIG_HOME": str(tmp_path)})
        contexts.save(Context(name="prod", addresses=(address,)), ca, OLD_TOKEN)
        target, file = ("--context", "prod"), contexts.token_file("prod")
    else:
        file.write_text(OLD_TOKEN)
        (tmp_path / CA_FILE).write_text(ca)
        node_id = api.world.state.node_names["n2" if is_stolen else "n3"]
        (tmp_path / NODE_RECORD_FILE).write_text(json.dumps({"node_id": node_id}))
    done = await asyncio.to_thread(
        cube_alone,
        *(*target, "node", "rm", "n2", "--compromised", "--yes", "--detach"),
        XDG_CONFIG_HOME=str(tmp_path),
        CUBE_DATA_DIR=str(tmp_path),
    )
    saved, printed = file.read_text().strip(), done.out.strip()
    assert (saved == OLD_TOKEN, bool(printed)) == (is_stolen, is_stolen), done.err
    assert_locked_out(api, printed or saved)
    assert is_stolen or file.stat().st_mode & 0o777 == 0o600
