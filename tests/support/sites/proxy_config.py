"""Helpers for unit/sites/test_proxy_config.py, which other tests use too."""

from typing import Any

from cube.model.job import GroupSpec, PortSpec
from tests.fakes.mesh_cluster import container

HTTP = PortSpec(target=8000)


def web(*sites: str, **changes: Any) -> GroupSpec:
    return container(**({"ingress": sites, "ports": {"http": HTTP}} | changes))
