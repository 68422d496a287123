"""Tests for how the cluster accepts, combines and explains the standby options of jobs."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from cube.data.volume_options import options_of_set
from cube.data.volume_sets import sets_on
from cube.model import commands as c
from cube.model.job import Constraint, CronSpec, JobSpec, JobType, MountSpec, MountType, OnPartition
from cube.model.job import VolumeOptions as Options
from cube.model.lifecycle import NodeStatus
from cube.model.outcome import Outcome, Rejected
from cube.model.security.apps import AppAction, ChangeApp
from cube.model.spelling import Spelling
from cube.model.storage.operations import VolumeSettings
from cube.scheduler.standby_warnings import warnings
from tests.fakes.scheduler_cluster import Cluster
from tests.fakes.served import served
from tests.support.builders import facts
from tests.support.command_line import cube
from tests.support.failovers import AUTOMATIC, MANUAL, database
from tests.support.volume_operations import volumes

INHERITED = Options(max_loss_ms=60_000)
JOB_FILE = """
name = "shop"
type = "service"
volumes.data = { standby = "10s", max_loss = "30s", failover_after = "30s" }
[groups.db]
image = "db"
mounts = [{ type = "volume", source = "data", target = "/data" }]
"""


def set_default(cluster: Cluster, standby_ms: int) -> Outcome:
    return cluster.do(c.ChangeSettings(volumes=VolumeSettings(standby_ms=standby_ms)))


def refusal(outcome: Outcome) -> str:
    return outcome.message if isinstance(outcome, Rejected) else ""


def named(name: str, options: Options, *names: str) -> JobSpec:
    return replace(database(*names, options=options), name=name)


def combined(cluster: Cluster, *jobs: JobSpec) -> tuple[int | None, int, int]:
    """Run the jobs on node "a", and return their set's three standby options."""
    for spec in jobs:
        assert refusal(cluster.submit(spec)) == ""
        cluster.assign(spec.name, "g", [0], "a")
    [volume_set] = sets_on(cluster.state, cluster.node("a"))
    options = options_of_set(cluster.state, volume_set)
    return options.standby_ms, options.max_loss_ms, options.failover_after_ms


@pytest.mark.parametrize(
    ("data", "logs", "expected"),
    [
        (Options(), Options(), (60_000, 0, 120_000)),
        (Options(standby_ms=0), Options(standby_ms=0), (0, 0, 120_000)),
        (Options(standby_ms=0), Options(), (60_000, 0, 120_000)),
        (Options(standby_ms=90_000), Options(standby_ms=0), (90_000, 0, 120_000)),
        (AUTOMATIC, Options(), (10_000, 30_000, 60_000)),
        (AUTOMATIC, INHERITED, (10_000, 30_000, 120_000)),
    ],
)
def test_volumes_of_one_job_get_the_most_careful_options(
    data: Options, logs: Options, expected: tuple[int, int, int]
) -> None:
    cluster = Cluster("a", "b")
    set_default(cluster, 60_000)
    spec = replace(database("data", "logs"), volumes={"data": data, "logs": logs})
    assert combined(cluster, spec) == expected


@pytest.mark.parametrize(("other", "max_loss_ms"), [(MANUAL, 0), (AUTOMATIC, 30_000)])
def test_automatic_failover_needs_every_job_and_the_plan_says_so(
    other: Options, max_loss_ms: int
) -> None:
    cluster = Cluster("a", "b")
    assert combined(cluster, database(), named("dump", other))[1] == max_loss_ms
    assert (
        "job dump has no max_loss" in str(warnings(cluster.state, database(), Spelling()))
    ) != bool(max_loss_ms)


def test_cluster_setting_skips_a_set_with_a_host_directory() -> None:
    cluster = Cluster("a", "b")
    set_default(cluster, 60_000)
    mounts = (*volumes("data"), MountSpec(MountType.BIND, "/db", "/srv/db", create=True))
    assert combined(cluster, database(options=Options(), mounts=mounts))[0] == 0


def test_application_cannot_start_a_standby_of_a_volume_that_is_only_granted_to_it() -> None:
    cluster = Cluster("a", "b")
    cluster.do(ChangeApp("shop", AppAction.ASSIGN, ("job=db", "volume=data")))
    cluster.do(ChangeApp("guest", AppAction.ASSIGN, ("job=guest", "volume=own")))
    cluster.do(ChangeApp("shop", AppAction.GRANT, ("network=db", "registry=local")))
    cluster.do(
        ChangeApp("guest", AppAction.GRANT, ("volume=data", "network=guest", "registry=local"))
    )
    guest = replace(named("guest", AUTOMATIC, "data", "own"), volumes={"own": AUTOMATIC})
    assert combined(cluster, database(options=Options()), guest)[:2] == (0, 0)
    assert "volume data belongs to another application" in str(
        warnings(cluster.state, guest, Spelling())
    )


def test_max_loss_without_a_lease_is_rejected() -> None:
    cluster = Cluster("a", "b")
    assert "g.on_partition" in refusal(cluster.submit(database(on_partition=OnPartition.KEEP)))
    assert not cluster.state.jobs


@pytest.mark.parametrize(
    ("default_ms", "message"), [(0, "needs a standby"), (61_000, "below the standby's interval")]
)
def test_max_loss_and_the_cluster_setting_must_agree_whichever_changes(
    default_ms: int, message: str
) -> None:
    cluster, spec = Cluster("a", "b"), database(options=INHERITED)
    set_default(cluster, default_ms)
    assert message in refusal(cluster.submit(spec))
    set_default(cluster, 60_000)
    assert refusal(cluster.submit(spec)) == ""
    assert "volume data of job db has max_loss set" in refusal(set_default(cluster, default_ms))
    assert cluster.state.settings.volumes.standby_ms == 60_000
    cluster.submit(database(options=Options()))
    assert refusal(set_default(cluster, default_ms)) == ""
    assert message in refusal(cluster.do(c.RollBackJob("db", 1)))


@pytest.mark.parametrize("changes", [{"advertise": "host-a"}, {"drivers": {}}])
def test_standby_needs_a_second_host_with_docker(changes: dict[str, object]) -> None:
    cluster = Cluster("a", facts("b", **changes))
    assert "data.standby: needs a second host" in refusal(cluster.submit(database(options=MANUAL)))
    assert "volume_standby: needs a second host" in refusal(set_default(cluster, 60_000))
    assert (dict(cluster.state.jobs), cluster.state.settings.volumes.standby_ms) == ({}, 0)


def test_accepted_job_can_be_updated_without_its_second_host() -> None:
    cluster = Cluster("a", "b")
    cluster.do(c.SetNodeStatus(cluster.term, cluster.node("b"), NodeStatus.DOWN))
    assert refusal(cluster.submit(database())) == ""
    assert "no second host" not in str(warnings(cluster.state, database(), Spelling()))
    assert refusal(cluster.do(c.RemoveNode(cluster.node("b")))) == ""
    assert refusal(cluster.submit(database(image="newer"))) == ""
    assert "no second host" in str(warnings(cluster.state, database(), Spelling()))


def test_constraints_that_leave_one_host_cause_a_warning() -> None:
    placement = replace(
        database().groups["g"].placement, constraints=(Constraint("node.name", value="a"),)
    )
    spec = database(options=MANUAL, placement=placement)
    assert warnings(Cluster("a", "b").state, spec, Spelling()) == [
        "volumes.data.standby: no second host can run g, so there is no standby yet"
    ]


def test_cron_run_inherits_the_lease() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(replace(database(), type=JobType.CRON, cron=CronSpec("0 3 * * *")))
    cluster.do(c.TriggerJob("db"))
    [run] = [job for job in cluster.state.jobs.values() if job.parent]
    assert run.spec.groups["g"].is_leased


async def test_plan_and_run_print_the_lease_and_the_bound(tmp_path: Path) -> None:
    (path := tmp_path / "shop.toml").write_text(JOB_FILE)
    async with served() as api:
        for line in (f"plan {path}", f"run {path} --detach"):
            _, out, err = await cube(api, line)
            text = " ".join((out + err).split())
            assert "the cluster has no leader for 20s" in text
            # 30s + 20s + 10s, plus 1 % of the lease and 2s, rounded up
            assert "at most 63s of writes (max_loss 30s + lost_after 20s + stop_timeout 10s" in text


@pytest.mark.parametrize("value", ["0", "9s", "-1m", "2d", "on", "", "9" * 40])
async def test_bad_volume_standby_changes_nothing(value: str) -> None:
    async with served() as api:
        before = api.world.state.index
        code, _, err = await cube(api, f"cluster settings volume_standby={value}")
        assert (bool(code), "volume_standby" in err, api.world.state.index) == (True, True, before)


async def test_volume_standby_is_shown_and_can_be_turned_off() -> None:
    async with served() as api:
        for value, shown, standby_ms in (("60", "1m", 60_000), ("off", "off", 0)):
            out = (await cube(api, f"cluster settings volume_standby={value}")).out
            assert out.startswith("volume_standby: ") and out.endswith(f" → {shown}\n")
            assert api.world.state.settings.volumes.standby_ms == standby_ms
