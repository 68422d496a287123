"""Who asks, as /v1/status tells them: a page offers only what their role allows."""

from __future__ import annotations

from typing import Any

import pytest

from cube.api.security.auth import Access
from cube.model import commands as c
from cube.model.ids import JobId
from cube.model.security.trust import TokenRole, secret_hash
from tests.fakes.served import served
from tests.support.builders import job_spec
from tests.unit.api.test_api_auth import IDS, NODE_HEADER, SECRET, bearer, node_of
from tests.unit.api.test_api_streams import past

Json = Any


@pytest.mark.parametrize("role", TokenRole)
async def test_a_token_has_its_role_and_its_description(role: TokenRole) -> None:
    async with served(access=Access(tokens=True, node_of=node_of)) as api:
        made = c.CreateToken(IDS[role], secret_hash(SECRET), role, description="ana")
        api.world.do(made)
        found: Json = await api.get("/v1/status", 200, **bearer(IDS[role]))
        actor = f"token:{IDS[role]}"
        assert found["caller"] == {"name": "ana", "role": role.value, "actor": actor}


async def test_a_node_may_look_and_who_needs_no_token_may_do_everything() -> None:
    async with served(access=Access(tokens=True, node_of=node_of)) as api:
        found: Json = await api.get("/v1/status", 200, **{NODE_HEADER: "some-node"})
        assert found["caller"] == {"name": "", "role": "viewer", "actor": "node:some-node"}
    async with served() as api:
        found = await api.get("/v1/status")
        assert found["caller"] == {"name": "", "role": "operator", "actor": "anonymous"}


async def test_what_somebody_did_is_told_with_their_name() -> None:
    async with served() as api:
        id_ = IDS["deployer"]
        api.world.do(c.CreateToken(id_, secret_hash(SECRET), TokenRole.DEPLOYER, description="ana"))
        submit = c.SubmitJob(job_spec(), JobId("job"))
        api.world.do(submit, actor=f"token:{id_}")
        api.world.assign("shop", "web", [0], "n2")
        found: Json = await api.get("/v1/jobs/shop/versions")
        assert [one["by"] for one in found["items"]] == ["ana"]
        submitted = (await past(api, "&topic=job"))[-1][2]
        assert (submitted["actor"], submitted["by"]) == (f"token:{id_}", "ana")
        placed = (await past(api, "&topic=task"))[-1][2]
        assert (placed["by"], placed["node"]) == ("", "n2")
        api.world.do(c.RemoveToken(id_))
        assert (await past(api, "&topic=job"))[-1][2]["by"] == ""
