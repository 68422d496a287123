"""Helpers for unit/cli/cluster/test_cli_apps.py, which other tests use too."""

from cube.model import commands as c
from cube.model.security.trust import ApiToken, TokenRole, format_api_token, secret_hash
from tests.fakes.served import Served
from tests.support.command_line import Done, cube

TOKEN = ApiToken("0000000a", b"s" * 32)
JOB = """
name = "shop"
type = "service"
[groups.web]
image = "shop/web:1"
"""


async def as_shop(api: Served, line: str, stdin: str | bytes = b"") -> Done:
    return await cube(api, line, stdin=stdin, CUBE_TOKEN=format_api_token(TOKEN))


async def as_operator(api: Served, line: str) -> Done:
    token = ApiToken("0000000b", b"o" * 32)
    api.world.do(c.CreateToken(token.id, secret_hash(token.secret), TokenRole.OPERATOR))
    return await cube(api, line, CUBE_TOKEN=format_api_token(token))
