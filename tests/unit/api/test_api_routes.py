"""Tests that the route table has the expected routes and roles."""

from cube.api.call import Kind
from cube.api.routes import ROUTES
from cube.api.security.auth import Role
from cube.api.slots import SlotsOfJobs
from cube.model import commands as c
from cube.model.lifecycle import NodeStatus
from tests.security.route_roles import RIGHTS
from tests.support.builders import TERM, World, job_spec


def test_every_api_route_requires_the_expected_role() -> None:
    """List each new route and the role that may use it in tests/security/route_roles.py."""
    table = [f"{route.method} {route.path}" for route in ROUTES]
    assert len(table) == len(set(table))
    assert {f"{route.method} {route.path}": str(route.role) for route in ROUTES} == RIGHTS


def test_only_expected_routes_are_public_and_viewer_routes_are_read_only() -> None:
    open_paths = {route.path for route in ROUTES if route.role is Role.OPEN}
    enrolment_paths = {f"/v1/internal/{verb}" for verb in ("bootstrap", "ca", "call-back", "enrol")}
    public_paths = {"/", "/ui", "/ui/", "/ui/{path:.+}", "/v1/openapi.json"}
    # this route needs no API token, because the request carries a secret sign-in code
    public_paths.add("/v1/sign-in")
    # this route can be public, because only the ACME server knows the challenge token
    challenge = "/.well-known/acme-challenge/{token}"
    assert open_paths == {*public_paths, challenge, "/v1/livez", "/v1/readyz"} | enrolment_paths
    for route in ROUTES:
        internal = route.path.startswith("/v1/internal/")
        is_peers = route.role is Role.NODE or route.path in enrolment_paths
        assert is_peers is internal is (route.kind is Kind.PEER), route.path
        if route.role is Role.VIEWER and route.method not in ("GET", "HEAD"):
            harmless = (
                "/v1/jobs/validate",
                "/v1/jobs/plan",
                "/v1/nodes/{node}/plan",
                "/v1/nodes/{node}/drain/progress",
            )
            assert route.path in (*harmless, "/v1/jobs/prepare", "/v1/sign-in/codes")


async def test_cached_replica_counts_are_recomputed_only_after_a_job_or_node_changes() -> None:
    world, slots = World(), SlotsOfJobs()
    world.submit(job_spec("each", "system"))
    world.submit(job_spec("shop"))

    def slot_counts() -> tuple[int, int]:
        each, shop = (world.state.job_named(name) for name in ("each", "shop"))
        assert each is not None and shop is not None
        found = slots.of(world.state, each)
        assert slots.of(world.state, each) is found
        return found.groups["web"].count, slots.of(world.state, shop).groups["web"].count

    assert slot_counts() == (2, 1)
    world.do(c.SetNodeStatus(TERM, world.state.node_names["n2"], NodeStatus.DOWN))
    assert slot_counts() == (1, 1)
    world.do(c.ScaleJob("shop", {"web": 4}))
    assert slot_counts() == (1, 4)
