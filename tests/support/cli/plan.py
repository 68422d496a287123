"""Helpers for unit/cli/jobs/test_cli_plan.py, which other tests use too."""

from tests.fakes.served import Served
from tests.support import command_line


async def cube(api: Served, *arguments: str, stdin: str = "") -> tuple[int, list[str], str]:
    """Run `cube` and return its exit code, stdout lines and stderr.

    Assert that every command except `run` leaves the state unchanged.
    """
    before = api.world.state
    done = await command_line.cube(api, *arguments, stdin=stdin)
    assert api.world.state is before or arguments[0] == "run"
    return done.code, done.out.splitlines(), done.err
