"""Helpers for unit/compose/test_compose_routes.py, which other tests use too."""

from typing import Any

from cube.compose.project import Composed, yield_taken_sites
from cube.compose.routes.withdraw import SiteRights
from cube.model.network.ingress import site_port, sites_of
from tests.unit.compose.composing import composed

HOST = "Host(`a.org`)"
PORT = "traefik.http.services.s.loadbalancer.server.port=80"
SCHEME = "traefik.http.services.s.loadbalancer.server.scheme"
REDIRECT = "traefik.http.middlewares.up.redirectscheme.scheme=https"


def router(name: str = "r", rule: str = HOST, **options: str) -> list[str]:
    return [
        f"traefik.http.routers.{name}.{key.replace('_', '.')}={value}"
        for key, value in {"rule": rule, **options}.items()
    ]


def labelled(*labels: str, **more: Any) -> dict[str, Any]:
    return {"labels": [PORT, *labels], **more}


def middleware(name: str, *settings: str) -> list[str]:
    return [f"traefik.http.middlewares.{name}.{setting}" for setting in settings]


def using(*settings: str) -> dict[str, Any]:
    return labelled(*router(middlewares="m"), *middleware("m", *settings))


def project(**services: dict[str, Any]) -> Composed:
    return composed({"services": {name: {"image": "app", **s} for name, s in services.items()}})


def served(found: Composed) -> dict[str, str]:
    """Map each site to GROUP:PORT."""
    groups = found.spec.groups
    return {
        str(site): f"{name}:{groups[name].ports[site_port(groups[name])].target}"
        for site, name in sites_of(found.spec).items()
    }


V1 = ["traefik.frontend.rule=Host:a.org", "traefik.port=80"]


def without_refused(found: Composed, rights: SiteRights) -> tuple[Composed, list[str]]:
    return yield_taken_sites(found, rights.refusals(found.spec))


CLEARS_USER = middleware("m", "headers.customrequestheaders.X-User=")
ADMIN = router("admin", f"{HOST} && PathPrefix(`/admin`)", middlewares="m")
