"""The table of routes: what the contract names is there, with a role."""

from __future__ import annotations

from cube.api.call import Kind
from cube.api.routes import ROUTES
from cube.api.security.auth import Role
from cube.api.slots import SlotsOfJobs
from cube.model import commands as c
from cube.model.lifecycle import NodeStatus
from tests.security.rights import RIGHTS
from tests.support.builders import TERM, World, job_spec


def test_every_route_is_written_down_with_its_role() -> None:
    """A new route comes into tests/security/rights.py, by who has thought about who may use it."""
    table = [f"{route.method} {route.path}" for route in ROUTES]
    assert len(table) == len(set(table))
    assert {f"{route.method} {route.path}": str(route.role) for route in ROUTES} == RIGHTS


def test_only_health_and_the_dashboard_are_open_and_only_viewers_routes_are_reads() -> None:
    is_open = {route.path for route in ROUTES if route.role is Role.OPEN}
    makes_nodes = {f"/v1/internal/{verb}" for verb in ("bootstrap", "ca", "enrol")}
    same_for_all = {"/", "/ui", "/ui/", "/ui/{path:.+}", "/v1/openapi.json"}
    same_for_all.add("/v1/sign-in")  # whose code is a secret of its own
    challenge = "/.well-known/acme-challenge/{token}"  # who has the token has it from the authority
    assert is_open == {*same_for_all, challenge, "/v1/livez", "/v1/readyz"} | makes_nodes
    for route in ROUTES:
        internal = route.path.startswith("/v1/internal/")
        is_peers = route.role is Role.NODE or route.path in makes_nodes
        assert is_peers is internal is (route.kind is Kind.PEER), route.path
        if route.role is Role.VIEWER and route.method not in ("GET", "HEAD"):
            harmless = ("/v1/jobs/validate", "/v1/jobs/plan", "/v1/nodes/{node}/plan")
            assert route.path in (*harmless, "/v1/sign-in/codes")


async def test_slots_are_remembered_while_nothing_changed_and_no_longer() -> None:
    world, slots = World(), SlotsOfJobs()
    world.submit(job_spec("each", "system"))
    world.submit(job_spec("shop"))

    def look() -> tuple[int, int]:
        each, shop = (world.state.job_named(name) for name in ("each", "shop"))
        assert each is not None and shop is not None
        found = slots.of(world.state, each)
        assert slots.of(world.state, each) is found
        return found.groups["web"].count, slots.of(world.state, shop).groups["web"].count

    assert look() == (2, 1)
    world.do(c.SetNodeStatus(TERM, world.state.node_names["n2"], NodeStatus.DOWN))
    assert look() == (1, 1)
    world.do(c.ScaleJob("shop", {"web": 4}))
    assert look() == (1, 4)
