"""Helpers for unit/data/test_memory_stores.py, which other tests use too."""

from __future__ import annotations

from tests.support.compose_cluster import LINE, ComposeCluster, service


def with_queue(image: str, **keys: object) -> ComposeCluster:
    cluster = ComposeCluster()
    cluster.deploy({"queue": service(image, "tables:/data", **keys)}, **LINE)
    cluster.fill_standbys()
    return cluster


def with_stock_redis() -> ComposeCluster:
    return with_queue("redis:7")
