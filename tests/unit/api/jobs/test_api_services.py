"""Tests for how the API shows services and their sites."""

from typing import Any

from cube.api.handlers.services import site_views
from cube.model.views.services import SiteView
from tests.fakes.served import served
from tests.support.builders import START_MS as NOW
from tests.support.builders import group, job_spec
from tests.support.sites.certificate_orders import DAY, SHOP, WWW, cert, state

Json = Any


def test_ingress_site_status_shows_when_the_certificate_expires_or_why_it_is_pending() -> None:
    known = state(
        cert(SHOP, "valid", until_ms=NOW + DAY),
        cert(WWW, "waiting", message="it has no address"),
        secrets=(SHOP,),
    )
    assert site_views(known, group(ingress=(f"{SHOP}/cart", WWW)), NOW) == (
        SiteView(
            f"{SHOP}/cart", "valid", "valid until 2023-11-15", until="2023-11-15T22:13:20.000Z"
        ),
        SiteView(WWW, "waiting", "waiting: it has no address", "it has no address"),
    )


async def test_service_shows_its_target_ports_and_published_ports() -> None:
    ports = {"http": {"target": 80, "publish": 8080}}
    async with served() as api:
        api.world.submit(job_spec(web={"ports": ports}))
        found: Json = await api.get("/v1/services/shop.web.http")
        assert (found["target"], found["published"], found["sites"]) == (80, 8080, [])
