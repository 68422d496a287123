"""Tests for how a purge prepares the deletion of a job's volumes."""

import pytest

from cube.data.deploys.belongings import belongings
from cube.data.volumes.claims import claims_of
from cube.model import commands as c
from cube.model.job import DriverName
from cube.model.lifecycle import NodeStatus
from cube.model.outcome import Done, Rejected
from cube.model.security.apps import AppAction, ChangeApp
from cube.model.security.trust import TokenRole, secret_hash
from cube.model.storage.operations import ForgetVolumeCopy, VolumeSettings
from cube.volumes.core.backup_schedule import next_backup
from cube.volumes.core.leftovers import Leftover, leftovers
from tests.fakes.scheduler_cluster import Cluster, one
from tests.property.histories import TRUST
from tests.support.builders import job
from tests.support.volume_operations import (
    advance,
    assign_standby,
    complete,
    data_on,
    record_round,
    start,
    volumes,
)

NAMES = ("shop_db",)
SHOP = job(
    "shop", one(driver=DriverName.DOCKER, image="nginx", mounts=volumes(*NAMES)), max_loss_ms=60_000
)
DAY_MS = 86_400_000


@pytest.fixture
def cluster() -> Cluster:
    found = Cluster("a", "b")
    found.do(c.ChangeSettings(volumes=VolumeSettings(repository="/backups")))
    found.running(SHOP, "a")
    return found


def purge(cluster: Cluster, name: str = "shop", actor: str = "test") -> None:
    known = cluster.state.job_named(name)
    keys = tuple(item.key for item in belongings(cluster.state, name))
    outcome = cluster.do(c.PurgeJob(name, known.version if known else 0, keys), actor=actor)
    assert not isinstance(outcome, Rejected)


def has_backup_due(cluster: Cluster) -> bool:
    return next_backup(cluster.state, cluster.node("a"), cluster.now_ms + DAY_MS) is not None


def deleted_by(cluster: Cluster, node: str) -> list[str]:
    found = leftovers(cluster.state, cluster.node(node), cluster.now_ms)
    return sorted(leftover.engine_name for leftover in found)


@pytest.mark.parametrize(
    ("kind", "target", "step"),
    [
        ("backup", "a", "copying"),
        ("restore", "a", "copying"),
        ("restore", "b", "copying"),
        ("move", "b", "copying"),
        ("move", "b", "holding"),
    ],
)
@pytest.mark.parametrize("is_removed_first", [False, True])
def test_purge_ends_every_claim_on_the_volume(
    cluster: Cluster, kind: str, target: str, step: str, is_removed_first: bool
) -> None:
    record_round(cluster, assign_standby(cluster, "a", "b", *NAMES).id)
    assert start(cluster, kind, "a", target, NAMES) == Done()
    advance(cluster, step)
    if is_removed_first:
        cluster.do(c.DeleteJob("shop"))
    purge(cluster)
    assert claims_of(cluster.state, cluster.node("a"), "shop_db") == ()
    assert not cluster.state.storage.standbys and deleted_by(cluster, "b")


def test_no_backup_starts_after_a_purge_unless_the_job_returns(cluster: Cluster) -> None:
    cluster.do(c.DeleteJob("shop"))
    assert has_backup_due(cluster)
    purge(cluster)
    assert not has_backup_due(cluster)
    cluster.submit(SHOP)
    assert has_backup_due(cluster)


@pytest.mark.parametrize("why", ["shared", "deployer", "unconfirmed"])
@pytest.mark.usefixtures("unowned_volumes")
def test_purge_leaves_the_backup_of_a_volume_that_stays(cluster: Cluster, why: str) -> None:
    cluster.do(TRUST)
    cluster.do(c.CreateToken("0000000a", secret_hash(b"s"), TokenRole.DEPLOYER))
    if why == "shared":
        cluster.running(job("blog", SHOP.groups), "a")
    start(cluster, "backup", "a", "a", NAMES)
    if why == "unconfirmed":
        cluster.do(c.PurgeJob("shop", 1, ()))
    else:
        purge(cluster, actor="token:0000000a" if why == "deployer" else "test")
    assert cluster.state.job_named("shop") is None and cluster.state.storage.active()


@pytest.mark.parametrize("status", [NodeStatus.SUSPECT, NodeStatus.DOWN])
def test_absent_node_deletes_the_purged_copies_but_not_a_new_jobs_volume(
    cluster: Cluster, status: NodeStatus
) -> None:
    complete(cluster, "restore", "a", "a", NAMES)
    cluster.settle()
    old = ["shop_db", "shop_db.cube-first1"]
    cluster.down("a", status)
    purge(cluster)
    cluster.down("a", NodeStatus.READY)
    cluster.running(SHOP, "a")
    new = data_on(cluster, "a", "shop_db").engine_name
    assert deleted_by(cluster, "a") == old and new not in old
    for name in old:
        cluster.do(ForgetVolumeCopy(cluster.node("a"), name))
    assert not deleted_by(cluster, "a") and data_on(cluster, "a", "shop_db").engine_name == new


def test_new_job_does_not_wait_for_the_node_of_its_purged_predecessor(cluster: Cluster) -> None:
    cluster.down("a")
    purge(cluster)
    cluster.submit(SHOP)
    cluster.settle()
    assert cluster.where("shop") == {0: "b"}
    assert deleted_by(cluster, "a") == ["shop_db"]


def test_absent_node_deletes_a_previews_volume_only_if_it_was_created_for_it() -> None:
    cluster = Cluster("a")
    cluster.do(ChangeApp("shop", AppAction.GRANT, ("previews=shop-*.example.com",)))
    cluster.do(ChangeApp("shop", AppAction.ASSIGN, ("job=shop",)))
    cluster.running(SHOP, "a")
    cluster.down("a")
    purge(cluster)
    purge(cluster)
    assert leftovers(cluster.state, cluster.node("a"), 0) == [Leftover("shop_db", app="shop")]
