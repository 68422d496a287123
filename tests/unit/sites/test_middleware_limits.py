"""Tests that one job's middlewares cannot exhaust the proxy that all jobs share."""

import json

import pytest

from cube.jobfile.read import parse_tree
from cube.model.errors import BadConfig
from cube.model.middlewares import Middleware
from cube.sites.core.proxy_config import Certificate, Site, document

REDIRECT = {"redirect_from": "a", "redirect_to": "b"}


def job(step: object, steps: int, groups: int = 1) -> dict[str, object]:
    """Return a job in which each group applies `steps` middlewares to 16 sites."""
    base = {"image": "web", "ports": {"http": {"target": 80}}, "middlewares": [step] * steps}
    made = {
        f"g{group}": base | {"ingress": [f"shop.org/{group}/{site}" for site in range(16)]}
        for group in range(groups)
    }
    return {"name": "shop", "type": "service", "groups": made}


@pytest.mark.parametrize(
    "tree",
    [
        job(REDIRECT, 17),
        job(REDIRECT, 1, groups=17),
        job({"strip_prefixes": [f"/{number}" for number in range(16)]}, 2),
        job({"compress": True}, 32, groups=8),
        job({"response_headers": {"A": "a" * 4096}}, 8),
    ],
)
def test_job_whose_middlewares_multiply_beyond_the_limit_is_rejected(tree: object) -> None:
    with pytest.raises(BadConfig, match="counted once for each site"):
        parse_tree(tree)


def test_middleware_counts_only_for_the_sites_that_it_applies_to() -> None:
    parse_tree(job(REDIRECT, 16))
    parse_tree(job(REDIRECT | {"sites": ["shop.org/0/0"]}, 32))


def test_proxy_compiles_the_costly_pattern_for_long_urls_only_once() -> None:
    steps = (Middleware(redirect_from="a", redirect_to="b"),) * 2
    sites = [Site("shop.org", path, "shop", "web", (), False, steps) for path in ("/a", "/b")]
    text = json.dumps(document(sites, {"shop.org": Certificate("", "")}))
    assert text.count("^.{1000}") == 1
