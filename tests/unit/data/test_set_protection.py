"""Tests for how the cluster accepts, combines and explains the `max_loss` of jobs' volumes."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from cube.data.protection.set_plans import protection_of
from cube.data.volumes.sets import sets_on
from cube.model.job import JobSpec, MountSpec, MountType
from cube.model.job import VolumeOptions as Options
from cube.model.outcome import Rejected
from cube.model.security.apps import AppAction, ChangeApp
from cube.model.spelling import Spelling
from cube.scheduler.project_plans import obstacle, warnings
from tests.fakes.scheduler_cluster import Cluster
from tests.fakes.served import served
from tests.support.api.forecast import three
from tests.support.builders import facts
from tests.support.command_line import cube
from tests.support.failovers import PROTECTED, database
from tests.support.volume_operations import volumes

HOURLY, OFF = Options(max_loss_ms=3_600_000), Options(max_loss_ms=0)
JOB_FILE = """
name = "shop"
type = "service"
volumes.data.max_loss = "30s"
[groups.db]
image = "db"
mounts = [{ type = "volume", source = "data", target = "/data" }]
"""


def named(name: str, options: Options, *names: str) -> JobSpec:
    return replace(database(*names, options=options), name=name)


def combined(cluster: Cluster, *jobs: JobSpec) -> tuple[int, bool]:
    """Run the jobs on node "a", and return their set's max_loss and whether it is automatic."""
    for spec in jobs:
        assert not isinstance(cluster.submit(spec), Rejected)
        cluster.assign(spec.name, "g", [0], "a")
        cluster.now_ms += 1
    [volume_set] = sets_on(cluster.state, cluster.node("a"))
    protection = protection_of(cluster.state, volume_set)
    return protection.max_loss_ms, protection.is_automatic


@pytest.mark.parametrize(
    ("data", "logs", "expected_ms"),
    [
        (Options(), Options(), 60_000),
        (OFF, OFF, 0),
        (OFF, Options(), 60_000),
        (HOURLY, OFF, 3_600_000),
        (HOURLY, Options(), 60_000),
        (PROTECTED, Options(), 30_000),
    ],
)
def test_volumes_of_one_task_get_the_smallest_max_loss(
    data: Options, logs: Options, expected_ms: int
) -> None:
    options = {"data": data, "logs": logs}
    spec = replace(database("data", "logs"), volumes=options, max_loss_ms=60_000)
    assert combined(Cluster("a", "b", "c"), spec) == (expected_ms, bool(expected_ms))


@pytest.mark.parametrize("is_owner", [True, False])
@pytest.mark.usefixtures("unowned_volumes")
def test_only_the_owner_can_accept_a_loss_and_the_plan_says_so(is_owner: bool) -> None:
    cluster = Cluster("a", "b", "c")
    jobs = database(), named("dump", Options())
    assert combined(cluster, *(jobs if is_owner else reversed(jobs))) == (30_000, is_owner)
    told = str(warnings(cluster.state, database(), Spelling()))
    assert ("dump shares a volume" in told) != is_owner


def test_set_with_a_host_directory_has_no_standby() -> None:
    mounts = (*volumes("data"), MountSpec(MountType.BIND, "/db", "/srv/db", create=True))
    assert combined(Cluster("a", "b", "c"), database(mounts=mounts)) == (0, False)


@pytest.mark.usefixtures("unowned_volumes")
def test_application_cannot_start_a_standby_of_a_volume_that_is_only_granted_to_it() -> None:
    cluster = Cluster("a", "b")
    cluster.do(ChangeApp("shop", AppAction.ASSIGN, ("job=db", "volume=data")))
    cluster.do(ChangeApp("guest", AppAction.ASSIGN, ("job=guest", "volume=own")))
    cluster.do(ChangeApp("shop", AppAction.GRANT, ("network=db", "registry=local")))
    cluster.do(
        ChangeApp("guest", AppAction.GRANT, ("volume=data", "network=guest", "registry=local"))
    )
    guest = replace(named("guest", PROTECTED, "data", "own"), volumes={"own": PROTECTED})
    assert combined(cluster, database(options=Options()), guest) == (0, False)
    assert "volume data belongs to another application" in str(
        warnings(cluster.state, guest, Spelling())
    )


@pytest.mark.parametrize("changes", [{"advertise": "host-a"}, {"drivers": {}}])
def test_only_the_first_deploy_needs_a_second_host_with_docker(changes: dict[str, object]) -> None:
    cluster = Cluster("a", facts("b", **changes))
    refusal = obstacle(cluster.state, database(), Spelling())
    assert "volumes.data.max_loss: needs a backup repository, or a second host" in str(refusal)
    cluster.submit(database())
    assert obstacle(cluster.state, database(image="newer"), Spelling()) is None


async def test_plan_prints_the_lease_and_the_bound(tmp_path: Path) -> None:
    (path := tmp_path / "shop.toml").write_text(JOB_FILE)
    async with served(three()) as api:
        text = (await cube(api, f"plan {path}")).out
    assert "stop after 22s without a leader" in text
    # 30s + 22s + 5s, plus 1 % of the lease and 2s, rounded up
    assert "at most 30s if their host dies, and 1m if it is cut off" in text


async def test_former_setting_is_refused_with_its_new_form() -> None:
    async with served() as api:
        code, _, err = await cube(api, "cluster settings volume_standby=1m")
        assert (code, "failover: manual" in err) == (2, True)
