"""Tests that `cube status`, `cube why`, the API and the metrics report the same problems."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from typing import Any

import immutables
import pytest
from msgspec.structs import replace

from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.cluster_warnings import Topic, WarningText
from cube.model.diagnostics.explain import Explanation
from cube.model.dns import DnsError, DnsFailure, DnsName, DnsSettings, address_record
from cube.model.finding_records import FindingCode
from cube.model.job import (
    CheckSpec,
    CheckType,
    CronSpec,
    JobType,
    MountSpec,
    MountType,
    Overlap,
    PortSpec,
    RestartCondition,
    RestartPolicy,
    UpdatePolicy,
)
from cube.model.launch import DriverInfo
from cube.model.lifecycle import Health, NodeStatus, TaskState
from cube.model.network.certificates import CertificateStage, SiteCertificate
from cube.model.network.floating import AddressReport, Hindrance
from cube.model.network.ingress import IngressSettings
from cube.model.network.lookups import Destination, Lookup
from cube.model.network.site_reports import SiteReport
from cube.model.resources import Resources
from cube.model.security.trust import TokenRole
from cube.model.storage.operations import (
    AdvanceVolumeOperation,
    FailureCode,
    OperationStep,
    VolumeFailure,
    VolumeSettings,
)
from cube.model.storage.stored_values import StoredKind
from cube.scheduler.why.explain import explain
from tests.fakes.cluster import FakeCluster
from tests.fakes.cron_cluster import HOUR_MS, MINUTE_MS, Crontab, nightly
from tests.fakes.dns_cluster import ALL
from tests.fakes.scheduler_cluster import Cluster, one, web
from tests.fakes.served import Served, served
from tests.support.builders import Machine, facts, group, job
from tests.support.command_line import cube
from tests.support.volume_operations import start
from tests.unit.api.test_metrics import sample_key, scrape
from tests.unit.cli.test_cli_failover import copy_to_n1, fail_over, mark, shop
from tests.unit.cli.test_cli_salvage import abandon_files
from tests.unit.data.test_memory_stores import with_stock_redis
from tests.unit.notify.test_outages import CHECKED
from tests.unit.volumes.test_freeze_budget import too_busy


class Explaining(FakeCluster):
    def explain(self, state: ClusterState, job: str) -> list[Explanation]:
        return explain(state, state.now_ms, job)

    def warnings_by_topic(self) -> dict[Topic, tuple[WarningText, ...]]:
        return {**super().warnings_by_topic(), Topic.VOLUME_BACKUPS: ()}


def healthy(**changes: Any) -> Cluster:
    """Return a cluster whose only task runs on n2."""
    world = Cluster("n2")
    world.submit(web(1, **changes))
    world.roll()
    world.do(c.RegisterNode(facts("n1")))
    return world


def reported(state: str, attempt: int = 0, **changes: Any) -> Cluster:
    world = healthy(**CHECKED)
    world.report(world.live("web")[0], state, attempt, **changes)
    return world


def marked(status: NodeStatus) -> Cluster:
    world = healthy()
    world.down("n2", status)
    world.now_ms += 5_000
    return world


def with_driver(**attributes: str) -> Cluster:
    world = healthy()
    known = world.state.nodes[world.node("n2")].facts
    broken = DriverInfo("process", healthy=False, reason="it broke", attributes=attributes)
    world.do(c.RegisterNode(replace(known, drivers={"process": broken})))
    return world


def updated(count: int = 1, **changes: Any) -> Cluster:
    world = healthy()
    world.submit(web(count, **changes))
    world.roll(0)
    return world


def too_large() -> Cluster:
    world = healthy()
    world.do(c.StopJob("web"))
    world.roll(0)
    world.submit(web(1, resources=Resources(100, 1 << 50, 0)))
    world.roll(0)
    return world


def upgrading() -> Cluster:
    world = healthy()
    check = CheckSpec("ready", CheckType.EXEC, command=("true",))
    data = MountSpec(MountType.BIND, "/data", "/srv/data")
    world.submit(web(1, checks=(check,), mounts=(data,), update=UpdatePolicy()))
    world.plan()
    world.advance_tasks()
    world.plan()
    world.report(world.live("web")[0], "running", health=Health.UNKNOWN)
    world.now_ms += UpdatePolicy().deadline_ms
    world.plan()
    return world


def failed_batch() -> Cluster:
    world = Cluster("n1")
    never = RestartPolicy(RestartCondition.NEVER)
    world.submit(job("web", one(command=("broken",), restart=never), type=JobType.BATCH))
    world.roll()
    return world


def waiting() -> Cluster:
    world = Cluster("n1")
    world.submit(web(1, depends_on=("other/db",)))
    world.roll()
    world.now_ms += HOUR_MS
    return world


def cron(minutes: int, overlap: Overlap = Overlap.FORBID, *, fails: bool = False) -> Crontab:
    world = Crontab("n1")
    world.submit(nightly(overlap=overlap, restart=RestartPolicy(RestartCondition.NEVER)))
    for _ in range(minutes):
        world.after(MINUTE_MS)
        world.settle()
    if fails:
        world.finish(1, exit_code=1)
    return world


def blocked_run() -> Cluster:
    world = Cluster("n1")
    world.submit(web(0, cron=CronSpec("0 0 * * *")))
    world.do(c.SetDrain(world.node("n1"), 60_000))
    world.do(c.TriggerJob("web"))
    world.settle()
    return world


def failed_certificate() -> Cluster:
    world = healthy(ingress=("a.org",))
    failed = SiteCertificate(name="a.org", stage=CertificateStage.FAILED, message="no", failures=1)
    world.state = replace(world.state, certificates=immutables.Map({"a.org": failed}))
    return world


def pointed_at_n2(then: Callable[[Cluster], object] = repr) -> Cluster:
    world = healthy(ingress=("a.org",))
    world.do(c.RecordLookups((Lookup("a.org", (Destination("192.0.2.2", world.node("n2")),)),)))
    then(world)
    return world


def failing_site() -> Cluster:
    world = healthy(ingress=("a.org",))
    report = SiteReport(world.live("web")[0].job_id, "a.org", "g", 500, tasks_at_ms=world.now_ms)
    world.do(c.RegisterNode(facts("n1", sites=(report,))))
    return world


def with_records(known: DnsName) -> Cluster:
    world = healthy(ingress=("a.org",))
    world.do(c.ChangeSettings(ingress=IngressSettings(dns=DnsSettings("rfc2136", "a.org"))))
    world.do(c.RegisterNode(facts("n1", advertise="192.0.2.1")))
    world.do(c.RegisterNode(facts("n2", advertise="192.0.2.2")))
    world.state = replace(world.state, dns_names={"a.org": known})
    return world


def without_holder() -> Cluster:
    world, address = healthy(ingress=("a.org",)), "192.0.2.50"
    world.do(c.ChangeSettings(ingress=IngressSettings(address=address)))
    for name in ("n1", "n2"):
        world.do(c.RegisterNode(facts(name, floating=AddressReport(address, Hindrance.NOT_ROOT))))
    return world


def with_standby(then: Callable[[Machine], object]) -> Machine:
    world = shop()
    copy_to_n1(world)
    then(world)
    return world


def without_backup(failure: VolumeFailure | None = None) -> Machine:
    world = shop(is_protected=False)
    world.do(c.ChangeSettings(volumes=VolumeSettings(repository="s3:host/bucket")))
    if failure is not None:
        start(world, "backup", "n2", "n2")
        world.do(AdvanceVolumeOperation("first1", OperationStep.FAILED, failure=failure))
    world.now_ms += 2 * HOUR_MS
    return world


def own_certificate(left_hours: int) -> Machine:
    world = healthy(ingress=("a.org",), ports={"http": PortSpec(80)})
    world.do(c.StoreVersion(StoredKind.SECRET, "cert/a.org", b"sealed value", 5, bytes(32)))
    world.do(c.NoteExpiry(world.term, "cert/a.org", 1, world.now_ms + left_hours * HOUR_MS))
    return world


def with_token(lifetime_hours: int = 90 * 24, age_hours: int = 84 * 24) -> Machine:
    world = Cluster("n1")
    lifetime_ms = lifetime_hours * HOUR_MS
    world.do(c.CreateToken("0000abcd", b"a" * 32, TokenRole.DEPLOYER, lifetime_ms, "CI"))
    world.now_ms += age_hours * HOUR_MS
    return world


CODE = FindingCode
# a state with the problem, the job that it concerns, and the start of its line
CASES: dict[FindingCode, tuple[Callable[[], Machine], str, str]] = {
    CODE.NO_QUORUM: (healthy, "web", "no quorum, as seen from n1"),
    CODE.NODE_DOWN: (lambda: marked(NodeStatus.DOWN), "web", "n2 is down"),
    CODE.JOB_DOWN: (lambda: marked(NodeStatus.DOWN), "web", "web is down: it should be back"),
    CODE.NODE_SILENT: (lambda: marked(NodeStatus.SUSPECT), "web", "n2 is not responding"),
    CODE.FAILOVER_POSSIBLE: (
        lambda: with_standby(lambda world: mark(world, "n2")), "shop", "volume data is unavailable",
    ),
    CODE.FILES_ABANDONED: (lambda: with_standby(abandon_files), "shop", "volume data lacks 3 files"),
    CODE.FAILED_OVER: (lambda: with_standby(fail_over), "shop", "volume data failed over"),
    CODE.SITE_DOWN: (
        lambda: pointed_at_n2(lambda world: world.down("n2")), "web",
        "a.org points to a node that is down: visitors who are sent to n2 (192.0.2.2) get no response",
    ),
    CODE.SITE_FAILING: (failing_site, "web", "all requests for a.org fail: visitors get status 500"),
    CODE.SITE_AT_RISK: (
        lambda: pointed_at_n2(lambda world: world.do(c.SetDrain(world.node("n2"), 60_000))), "web",
        "a.org points to a node that is out of service: n2 (192.0.2.2) is drained",
    ),
    CODE.SITE_ON_ONE_NODE: (pointed_at_n2, "web", "a.org points to only one node"),
    CODE.ENGINE_DOWN: (with_driver, "web", "n2 cannot run tasks: it broke; this affects web"),
    CODE.DISK_FULL: (lambda: with_driver(disk="short"), "web", "the disk on n2 is nearly full"),
    CODE.TASKS_DOWN: (
        lambda: reported("starting", 2), "web", "web.g.0 is not serving: starting on n2",
    ),
    CODE.TASKS_FAILING: (
        lambda: reported("pending", 2, reason="exited"), "web", "web.g.0 keeps failing",
    ),
    CODE.JOB_FAILED: (failed_batch, "web", "web failed"),
    CODE.ROLLOUT_FAILED: (lambda: updated(command=("broken",)), "web", "web v2 failed"),
    CODE.ROLLOUT_PAUSED: (upgrading, "web", "web v2 is paused: no new task became healthy"),
    CODE.RUN_FAILED: (lambda: cron(1, fails=True), "nightly", "run 1 of nightly failed"),
    CODE.RUN_BLOCKED: (blocked_run, "web", "run 1 of web/g cannot start: no available node"),
    CODE.RUN_STUCK: (
        lambda: cron(3), "nightly",
        "run 1 of nightly has not finished: it has been running for 2m, and later runs are skipped",
    ),
    CODE.TASKS_UNPLACED: (
        too_large, "web", "web.g.0 cannot be placed",
    ),
    CODE.TASKS_UNHEALTHY: (
        lambda: reported("running", health=Health.UNHEALTHY), "web", "web.g.0 is unhealthy",
    ),
    CODE.TASKS_WAITING: (waiting, "web", "web.g.0 is waiting to start"),
    CODE.OUT_OF_MEMORY: (
        lambda: reported("running", oom_kills=3), "web", "web.g.0 ran out of memory: 3 processes",
    ),
    CODE.UNPROTECTED: (with_stock_redis, "shop", "shop is not protected: queue may keep"),
    CODE.STANDBY_BEHIND: (shop, "shop", "the standby of volume data has a problem"),
    CODE.MAX_LOSS_UNMET: (too_busy, "db", "db cannot keep its max_loss: each copy freezes"),
    CODE.BACKUP_FAILED: (
        lambda: without_backup(VolumeFailure(FailureCode.TRANSFER)), "shop",
        "the backup of volume data failed",
    ),
    CODE.BACKUP_LATE: (without_backup, "shop", "the backup of volume data is late"),
    CODE.FLOATING_ADDRESS: (without_holder, "web", "no node can hold the floating address"),
    CODE.DNS_FAILED: (
        lambda: with_records(DnsName(failure=DnsFailure(DnsError.DENIED))), "web",
        "the DNS records of a.org cannot be updated",
    ),
    CODE.DNS_FOREIGN: (
        lambda: with_records(DnsName(seen=tuple(map(address_record, ALL[:2])))), "web",
        "a.org has DNS records that Cube does not manage",
    ),
    CODE.CERTIFICATE: (failed_certificate, "web", "cannot get a new certificate for a.org"),
    CODE.CERTIFICATE_EXPIRING: (
        lambda: own_certificate(13 * 24), "web", "your certificate for a.org is about to expire",
    ),
    CODE.CERTIFICATE_EXPIRED: (
        lambda: own_certificate(-1), "web", "your certificate for a.org has expired",
    ),
    CODE.TOKEN_EXPIRING: (with_token, "", "token 0000abcd (CI) is about to expire"),
    CODE.WARNING: (healthy, "", "it broke; mend it"),
    CODE.AWAITS_PROMOTION: (
        lambda: updated(2, command=("new",), update=UpdatePolicy(min_healthy_ms=0, canaries=1)),
        "web", "web v2 awaits promotion",
    ),
}  # fmt: skip


async def lines(api: Served, words: str, mark: str = "! ") -> list[str]:
    done = await cube(api, words)
    assert done.code == 0, done.err
    return [line.removeprefix(mark) for line in done.out.splitlines() if line.startswith(mark)]


@pytest.mark.parametrize("code", FindingCode)
async def test_every_kind_of_problem_is_in_every_report(code: FindingCode) -> None:
    make, job_name, text = CASES[code]
    mark = "note: " if code is CODE.SITE_ON_ONE_NODE else "! "
    world = make()
    node = min(world.state.node_names)
    async with served(world, node, cluster_type=Explaining) as api:
        api.cluster.leader = None if code is CODE.NO_QUORUM else node
        if code is CODE.WARNING:
            api.cluster.warning_messages = (WarningText("it broke", "mend it"),)
        for words in {"why", f"why {job_name}"}:
            # `cube why JOB` may give the cause further down, with the tasks.
            start = text.partition(": ")[0] if words == f"why {job_name}" else text
            assert any(line.startswith(start) for line in await lines(api, words, mark)), words
        listed: Any = await api.get("/v1/attention")
        assert len(await lines(api, "status", mark)) == len(listed["problems"])
        [item] = [item for item in listed["items"] if item["code"] == code]
        for words in ("status", f"status {job_name}"):
            status = (await cube(api, words)).out
            assert text in status or f"\n    {item['detail']}\n" in status
            shown = json.loads((await cube(api, f"{words} -o json")).out)
            assert item in shown["attention"]["items"]
        metric = sample_key("cube_problems", code=code.value, subject=item["subject"])
        assert (metric in await scrape(api)) == (
            code not in (CODE.NO_QUORUM, CODE.SITE_ON_ONE_NODE)
        )


async def test_healthy_cluster_that_is_starting_a_job_has_no_problems() -> None:
    world = healthy()
    world.submit(job("blog"))
    world.plan()
    async with served(world, cluster_type=Explaining) as api:
        assert await lines(api, "status") == []
        assert (await cube(api, "why")).out == "nothing needs attention\n"


@pytest.mark.parametrize("overlap", Overlap)
async def test_cron_job_whose_runs_never_end_is_reported(overlap: Overlap) -> None:
    for minutes, count in ((2, 0), (4, 1)):
        async with served(cron(minutes, overlap)) as api:
            assert len(await lines(api, "status")) == count


async def test_job_with_a_service_that_has_exited_is_not_called_running() -> None:
    world = Cluster("n1")
    db = group(ports={"sql": PortSpec()}, restart=RestartPolicy(RestartCondition.NEVER))
    world.submit(job("shop", {"web": group(), "db": db}))
    world.roll()
    world.report(world.live("shop", "db")[0], "completed", exit_code=0, released=True)
    async with served(world) as api:
        out = (await cube(api, "status")).out
    assert "degraded" in out
    assert "! shop.db.0 is not serving: it exited with code 0" in out


@pytest.mark.parametrize("node", ["n2", "n1"], ids=["own task", "task on a dead node"])
async def test_node_without_a_quorum_corrects_what_it_knows(node: str) -> None:
    world = healthy()
    other, task = {"n1": "n2", "n2": "n1"}[node], world.live("web")[0]
    async with served(world, node) as api:
        api.cluster.leader, api.cluster.silent = None, {world.node(other)}
        if node == "n2":
            api.cluster.reports = (
                c.TaskReport(task.id, 1, TaskState.FAILED, reason="partitioned"),
            )
        before = world.state
        status = (await cube(api, "status")).out
        assert "1 of 2 hosts up" in status and "may be out of date" in status
        assert ("! web.g.0 is not serving" if node == "n2" else "web is down") in status
        assert "unknown  0 of 1" in status
        assert ("failed" if node == "n2" else "lost") in (await cube(api, "ps")).out
        assert "down" in (await cube(api, "node ls")).out
        assert "is running" not in (await cube(api, "why web")).out
        assert world.state is before
        api.cluster.leader = "n1"
        assert "1 of 1" in (await cube(api, "status")).out


@pytest.mark.parametrize(
    ("lifetime_hours", "age_hours", "start"),
    [
        (90 * 24, 82 * 24, "nothing needs attention"),
        (90 * 24, 91 * 24, "! token 0000abcd (CI) has expired"),
        (90 * 24, 98 * 24, "nothing needs attention"),
        (7 * 24, 1, "nothing needs attention"),
        (12, 11, "note: token 0000abcd (CI) is about to expire"),
        (12, 13, "nothing needs attention"),
    ],
)
async def test_only_long_lived_token_near_its_expiry_is_a_problem(
    lifetime_hours: int, age_hours: int, start: str
) -> None:
    async with served(with_token(lifetime_hours, age_hours)) as api:
        assert (await cube(api, "why")).out.startswith(start)


@pytest.mark.parametrize("age_days", [84, 91])
async def test_suggested_commands_replace_an_expiring_token(age_days: int) -> None:
    async with served(with_token(age_hours=age_days * 24)) as api:
        create, remove = re.findall("cube (token .*)", (await cube(api, "why")).out)
        assert create == "token create --role deployer --lifetime 90d"
        assert (await cube(api, create)).code == 0
        assert (await cube(api, f"{remove} --yes")).code == 0
        assert (await cube(api, "why")).out == "nothing needs attention\n"


@pytest.mark.parametrize(("left_days", "word"), [(15, "up"), (13, "up"), (-1, "down")])
async def test_own_certificate_is_a_problem_from_two_weeks_before_its_expiry(
    left_days: int, word: str
) -> None:
    async with served(own_certificate(left_days * 24)) as api:
        status = (await cube(api, "status")).out
    assert ("your certificate" in status) is (left_days < 14)
    assert re.search(rf"(?m)^web +{word} ", status), status
