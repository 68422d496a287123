"""Helpers for unit/statemachine/test_proxy_ownership.py, which other tests use too."""

from cube.model import commands as c
from cube.model.ids import JobId
from cube.model.job import PortSpec
from cube.model.security.trust import TokenRole
from cube.model.storage.stored_values import StoredKind
from tests.fakes.mesh_cluster import MeshCluster, container
from tests.support.builders import job

DEPLOYER = "token:0000000d"


def with_deployer() -> MeshCluster:
    cluster = MeshCluster("a")
    cluster.do(c.CreateToken("0000000d", b"h" * 32, TokenRole.DEPLOYER))
    return cluster


def with_sites(name: str, *sites: str) -> c.SubmitJob:
    group = container(ingress=sites, ports={"http": PortSpec(target=80)})
    return c.SubmitJob(job(name, {"web": group}), JobId(name))


def store(kind: StoredKind, name: str) -> c.StoreVersion:
    if kind is StoredKind.CONFIG:
        return c.StoreVersion(kind, name, b"new", 3)
    return c.StoreVersion(kind, name, b"sealed", 3, b"f" * 32)
