"""Tests for how the API identifies callers.

The dashboard uses the caller's identity to show only the permitted actions.
"""

from typing import Any

import pytest

from cube.api.security.auth import Access
from cube.model import commands as c
from cube.model.ids import JobId
from cube.model.security.trust import TokenRole, secret_hash
from tests.fakes.served import served
from tests.support.api.auth import IDS, NODE_HEADER, SECRET, bearer, node_of
from tests.support.api.streams import past_events
from tests.support.builders import job_spec

Json = Any


@pytest.mark.parametrize("role", [TokenRole.VIEWER, TokenRole.DEPLOYER, TokenRole.OPERATOR])
async def test_status_reports_the_role_and_description_of_the_token_used_by_the_caller(
    role: TokenRole,
) -> None:
    async with served(access=Access(tokens=True, node_of=node_of)) as api:
        create = c.CreateToken(IDS[role], secret_hash(SECRET), role, description="ana")
        api.world.do(create)
        found: Json = await api.get("/v1/status", 200, **bearer(IDS[role]))
        actor = f"token:{IDS[role]}"
        assert found["caller"] == {"name": "ana", "role": role.value, "actor": actor, "app": ""}


async def test_status_reports_the_viewer_role_for_nodes_and_the_operator_role_if_auth_is_disabled() -> (
    None
):
    async with served(access=Access(tokens=True, node_of=node_of)) as api:
        found: Json = await api.get("/v1/status", 200, **{NODE_HEADER: "some-node"})
        assert found["caller"] == {
            "name": "",
            "role": "viewer",
            "actor": "node:some-node",
            "app": "",
        }
    async with served() as api:
        found = await api.get("/v1/status")
        assert found["caller"] == {"name": "", "role": "operator", "actor": "anonymous", "app": ""}


async def test_versions_and_events_name_the_user_who_made_the_change() -> None:
    async with served() as api:
        id_ = IDS["deployer"]
        api.world.do(c.CreateToken(id_, secret_hash(SECRET), TokenRole.DEPLOYER, description="ana"))
        submit = c.SubmitJob(job_spec(), JobId("job"))
        api.world.do(submit, actor=f"token:{id_}")
        api.world.assign("shop", "web", [0], "n2")
        found: Json = await api.get("/v1/jobs/shop/versions")
        assert [one["by"] for one in found["items"]] == ["ana"]
        submitted = (await past_events(api, "&topic=job"))[-1][2]
        assert (submitted["actor"], submitted["by"]) == (f"token:{id_}", "ana")
        placed = (await past_events(api, "&topic=task"))[-1][2]
        assert (placed["by"], placed["node"]) == ("", "n2")
        api.world.do(c.RemoveToken(id_))
        assert (await past_events(api, "&topic=job"))[-1][2]["by"] == ""
