"""Tests of restore tests: the copy's isolation, the verdict, the schedule and the clean-up."""

import asyncio
import contextlib
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from cube.api.security.auth import Access
from cube.data.explain.verifications import summarize_tests
from cube.data.recovery.isolated_specs import isolated
from cube.model import commands as c
from cube.model.errors import VolumeFailed
from cube.model.events import ClusterEvent
from cube.model.outcome import Done, Rejected
from cube.model.security.apps import AppAction, ChangeApp
from cube.model.security.privileges import required_privileges
from cube.model.security.trust import TokenRole, secret_hash
from cube.model.storage.operations import FailureCode, VolumeFailure, data_key
from cube.model.storage.verifications import (
    EndVerification,
    Excuse,
    RestoreTest,
    StartVerification,
    VerifyResult,
)
from cube.network.core.plan import Planner
from cube.volumes import verify_loop
from cube.volumes.core import backup_schedule, copy_plans, verification
from tests.fakes.served import served
from tests.support.api.auth import SECRET, bearer
from tests.support.command_line import cube
from tests.support.compose_cluster import LINE, ComposeCluster, Tree, service
from tests.support.virtual_time import run_virtual
from tests.support.volume_operations import data_on, start
from tests.support.volumes.project_backups import DB, Shop
from tests.support.volumes.restore_tests import WEB, Verifying

HOUR_MS = 3_600_000
COPY = "cube-verify-0123abcd"
DAY_MS = 24 * HOUR_MS


@pytest.mark.parametrize(
    "extra",
    [
        {"ports": ["80:80"], "x-cube": {"ingress": "shop.example.com"}},
        {"network_mode": "host"},
        {"network_mode": "bridge"},
        {"privileged": True, "pid": "host"},
        {"cap_add": ["NET_ADMIN"], "devices": ["/dev/net/tun"]},
        {"volumes": ["/var/run/docker.sock:/var/run/docker.sock", "uploads:/uploads"]},
        {"labels": {"traefik.enable": "true"}, "deploy": {"replicas": 3}},
        {"networks": ["proxy"]},
    ],
    ids=lambda extra: next(iter(extra)),
)
def test_copy_keeps_nothing_that_leads_out_of_it(extra: Tree) -> None:
    cluster = ComposeCluster()
    top = {"networks": {"proxy": {"external": True}}}
    spec = cluster.command({"web": WEB | extra}, **top).spec
    [web] = isolated(spec, COPY, cluster.node("a")).groups.values()
    assert (web.internal, web.count, web.networks, web.ingress) == (True, 1, (), ())
    assert (web.docker.network_mode, web.docker.labels) == ("", {})
    assert not required_privileges(web.docker, web.mounts)
    assert not any(port.publish or port.host for port in web.ports.values())
    assert [mount.source for mount in web.mounts] == [f"{COPY}_uploads"]


def test_copy_has_neither_migrations_nor_schedules_but_keeps_their_order() -> None:
    cluster = ComposeCluster()
    services = {
        "db": service("db"),
        "migrate": service("web", depends_on=["db"]),
        "web": WEB | {"depends_on": {"migrate": {"condition": "service_completed_successfully"}}},
        "mails": service("web") | {"x-cube": {"cron": {"schedule": "0 * * * *"}}},
    }
    spec = isolated(cluster.command(services, **LINE).spec, COPY, cluster.node("a"))
    assert set(spec.groups) == {"db", "web"}
    assert spec.groups["web"].depends_on == (f"{COPY}/db",)
    assert not spec.has_max_loss


def test_copy_runs_the_version_of_its_backup_and_leaves_nothing_behind() -> None:
    cluster = Verifying()
    cluster.now_ms += HOUR_MS
    cluster.deploy({"web": service("newer", "uploads:/uploads")}, **LINE)
    production, data = cluster.tasks_of(), cluster.state.storage.data
    cluster.start_copy()
    assert cluster.copy.spec.groups["web"].image == "web"
    assert cluster.live(cluster.copy.name, "web")
    cluster.end()
    cluster.roll()
    state = cluster.state
    assert (cluster.tasks_of(), state.storage.data) == (production, data)
    assert list(state.jobs) == list(state.volumes) == [cluster.shop.id]
    assert [one.name for one in state.storage.discarded] == [f"{cluster.test.copy}_uploads"]


def test_verifying_a_backup_announces_no_restore() -> None:
    cluster = Verifying()
    earlier = len(cluster.steps)
    cluster.start_copy()
    cluster.end()
    events = (event for step in cluster.steps[earlier:] for event in step.events)
    kinds = [event.kind for event in events if isinstance(event, ClusterEvent)]
    assert kinds == ["restore_test_started", "restore_test_passed"]


def test_only_the_copy_is_sealed_off_from_process_tasks() -> None:
    cluster = Verifying()
    cluster.start_copy()
    plan = Planner(cluster.node("a")).plan(cluster.state)
    assert plan is not None
    is_sealed = {client.job_id: client.is_sealed for client in plan.clients.values()}
    assert is_sealed == {cluster.shop.id: False, cluster.copy.id: True}


def test_copy_keeps_volumes_apart_whose_names_differ_only_in_the_projects_prefix() -> None:
    cluster = ComposeCluster()
    web = service("web", "uploads:/uploads", "fixed:/fixed")
    spec = cluster.command({"web": web}, volumes={"uploads": {}, "fixed": {"name": "uploads"}}).spec
    [copy] = isolated(spec, COPY, cluster.node("a")).groups.values()
    assert len({mount.source for mount in copy.mounts}) == 2


def verdict_on(cluster: Verifying, *callers: str) -> VerifyResult | None:
    cluster.start_copy()
    later_ms = cluster.now_ms + verification.PATIENCE_MS + 1_000
    return verification.judge(cluster.state, cluster.copy, cluster.shop.spec, callers, later_ms)


class BrokenInCopy(Verifying):
    def is_broken(self, task: object) -> bool:
        return getattr(task, "group", "") == "extra" and getattr(task, "job", "") != "shop"


@pytest.mark.parametrize(
    ("extra", "callers", "excuse"),
    [
        (service("worker"), (), None),
        (service("worker"), ("extra",), Excuse.NETWORK),
        (service("worker", environment={"SMTP": "192.0.2.9"}), (), Excuse.NETWORK),
        (service("worker", environment={"BIND": "0.0.0.0"}), (), None),
        (service("worker", privileged=True), (), Excuse.HOST),
        (service("mariadb:11", "uploads:/var/lib/mysql"), ("extra",), None),
    ],
)
def test_failing_service_fails_the_test_unless_the_isolation_explains_it(
    extra: Tree, callers: tuple[str, ...], excuse: Excuse | None
) -> None:
    result = verdict_on(BrokenInCopy({"web": WEB, "extra": extra}), *callers)
    assert result is not None
    assert result.excuses.get("extra") == excuse
    assert result.service == ("" if excuse else "extra")


def test_backup_does_not_pass_if_only_services_without_data_have_started() -> None:
    cluster = BrokenInCopy({"web": service("web"), "extra": WEB})
    result = verdict_on(cluster, "extra")
    assert result is not None and result.failure and not result.is_conclusive


def test_status_names_whatever_a_passed_test_has_left_out() -> None:
    cluster = Verifying()
    cluster.begin()
    result = VerifyResult(excuses={"mail": Excuse.NETWORK}, unchecked=("db",), omitted=("new",))
    cluster.do(EndVerification("shop", cluster.test.id, result))
    shown = summarize_tests(cluster.state, cluster.shop, cluster.now_ms)
    assert shown.endswith("except mail, db, new")


def test_volume_that_is_newer_than_the_backup_is_named() -> None:
    cluster = Verifying()
    cluster.now_ms += HOUR_MS
    cluster.deploy({"web": service("web", "uploads:/uploads", "tables:/new")}, **LINE)
    cluster.begin()
    restore = copy_plans.plan_restore(cluster.state, cluster.shop, cluster.test, cluster.backups)
    assert restore.omitted == ("shop_tables",)


@pytest.mark.parametrize(
    ("image", "path", "is_checked"),
    [("mariadb:11", "/var/lib/mysql", True), ("redis:7", "/data", False), ("web", "/data", False)],
)
def test_database_without_a_check_is_reported(image: str, path: str, is_checked: bool) -> None:
    cluster = Verifying({"web": service(image, f"uploads:{path}")})
    assert verification.should_be_checked(cluster.state, cluster.tasks_of()[0]) == is_checked


def test_service_must_stay_up_for_a_while() -> None:
    cluster = Verifying()
    assert verdict_on(cluster) == VerifyResult()
    now_ms = cluster.now_ms
    assert verification.judge(cluster.state, cluster.copy, cluster.shop.spec, (), now_ms) is None


def test_backup_that_has_vanished_from_the_repository_fails_the_test() -> None:
    cluster = Verifying()
    cluster.begin()
    with pytest.raises(VolumeFailed) as raised:
        copy_plans.plan_restore(cluster.state, cluster.shop, cluster.test, [])
    assert VerifyResult(failure=raised.value.failure).is_conclusive


@pytest.mark.parametrize("is_restored", [False, True])
async def test_cut_archive_fails_the_test_unless_a_restore_has_just_cut_it(
    is_restored: bool,
) -> None:
    cluster = Shop()
    if is_restored:
        await cluster.begin("restore shop -y")
        cluster.finish()
    storage = cluster.state.storage
    data = replace(data_on(cluster, "a", DB), timeline="first")
    storage = replace(storage, data=storage.data | {data_key(data.node_id, DB): data})
    state = replace(cluster.state, storage=storage)
    base, files = cluster.backups
    backups = [replace(base, wal=replace(base.wal, is_cut=True)), files]
    test = RestoreTest(id="0123abcd", node_id=cluster.node("b"), started_at_ms=0)
    with contextlib.nullcontext() if is_restored else pytest.raises(VolumeFailed, match="wal_gap"):
        copy_plans.plan_restore(state, state.jobs[state.job_names["shop"]], test, backups)


def is_due(cluster: Verifying, in_ms: int) -> bool:
    now_ms = cluster.now_ms + in_ms
    return verification.next_test(cluster.state, cluster.node("a"), now_ms, "0123abcd") is not None


@pytest.mark.parametrize(
    ("code", "wait_ms", "summary"),
    [
        (None, 7 * DAY_MS, "restore tested 2d ago, in 4m"),
        (FailureCode.DAMAGED, 6 * HOUR_MS, "restore test failed 2d ago"),
        (FailureCode.NO_MEMORY, 6 * HOUR_MS, "restore not tested: a has too little free memory"),
    ],
)
def test_result_is_shown_and_decides_when_the_next_test_is_due(
    code: FailureCode | None, wait_ms: int, summary: str
) -> None:
    cluster = Verifying()
    assert not is_due(cluster, HOUR_MS) and is_due(cluster, 6 * HOUR_MS)
    cluster.begin()
    assert not is_due(cluster, 6 * HOUR_MS)
    cluster.now_ms += 240_000
    cluster.end(code)
    assert not is_due(cluster, wait_ms - 60_000) and is_due(cluster, wait_ms)
    shown = summarize_tests(cluster.state, cluster.shop, cluster.now_ms + 2 * DAY_MS)
    assert shown.startswith(summary)
    assert bool(backup_schedule.tested_volumes(cluster.state)) == (
        wait_ms > DAY_MS or "failed" in shown
    )


def test_skipped_test_does_not_hide_a_failure() -> None:
    cluster = Verifying()
    for code in FailureCode.DAMAGED, FailureCode.GAVE_WAY:
        cluster.begin()
        cluster.end(code)
    assert cluster.state.storage.verification_of("shop").has_failed


def test_copy_runs_beside_the_standby_and_gives_way_to_a_failover() -> None:
    cluster = Verifying(nodes="abc")
    cluster.fill_standbys()
    cluster.begin()
    [standby] = cluster.state.storage.standbys
    assert cluster.test.node_id == standby.target
    assert not verification.must_give_way(cluster.state, cluster.test)
    [home] = cluster.hosts()
    cluster.down(home)
    start(
        cluster,
        "failover",
        home,
        cluster.state.name_of_node(standby.target),
        standby.names,
        id_="second",
    )
    assert verification.must_give_way(cluster.state, cluster.test)


def test_deploy_under_the_name_of_a_copy_is_rejected() -> None:
    cluster = Verifying()
    command = cluster.command({"web": service("web")})
    assert isinstance(cluster.do(replace(command, spec=replace(command.spec, name=COPY))), Rejected)


async def test_app_token_tests_only_its_own_project() -> None:
    cluster = Verifying()
    for id_, app in ("0000000a", "shop"), ("0000000b", "blog"):
        cluster.do(c.CreateToken(id_, secret_hash(SECRET), TokenRole.DEPLOYER, app=app))
    cluster.do(ChangeApp("shop", AppAction.ASSIGN, ("job=shop",)))
    own, other = bearer("0000000a"), bearer("0000000b")
    path = "/v1/volumes/shop/verify"
    async with served(cluster, "a", access=Access(tokens=True)) as api:
        await api.problem("POST", path, 404, headers=other)
        assert not cluster.state.storage.running_tests()
        async with api.client.post(path, headers=own) as response:
            assert response.status == 202
        await api.get(path, 200, **own)
        await api.problem("GET", path, 404, headers=other)


def test_project_cannot_take_another_projects_copy_by_repeating_its_id() -> None:
    cluster = Verifying(nodes="ab")
    cluster.do(cluster.command({"web": WEB}, name="blog"))
    cluster.roll()
    cluster.begin()
    [idle] = set(cluster.state.nodes) - {cluster.test.node_id}
    assert isinstance(cluster.do(StartVerification("blog", cluster.test.id, idle)), Rejected)
    assert cluster.do(StartVerification("blog", "0123abcd", idle)) == Done()


async def test_cluster_that_cannot_isolate_a_copy_refuses_the_test() -> None:
    cluster = Verifying()
    cluster.do(c.ChangeSettings(network=replace(cluster.state.settings.network, enabled=False)))
    async with served(cluster, "a") as api:
        result = await cube(api, "volume verify shop")
    assert result.code and "no node can isolate a copy" in result.err


@pytest.mark.parametrize(
    ("deployed_ago_ms", "saved_after_s", "code"),
    [
        (0, 60, None),
        (0, 600, FailureCode.BEING_SAVED),
        (2 * HOUR_MS, 600, FailureCode.NOT_SAVED),
    ],
)
def test_image_that_is_not_saved_fails_the_test_unless_it_was_just_deployed(
    deployed_ago_ms: int, saved_after_s: int, code: FailureCode | None
) -> None:
    cluster = Verifying()
    cluster.begin()

    async def run() -> VolumeFailure | None:
        elapsed_s = asyncio.get_running_loop().time
        began_s = elapsed_s()

        async def check_rebuild(*_: object) -> None:
            if elapsed_s() < began_s + saved_after_s:
                raise VolumeFailed(FailureCode.NOT_SAVED, "image shop-web")

        loop = Mock(check_rebuild=check_rebuild, node=Mock(state=cluster.state))
        loop.node.clock.monotonic_ms = lambda: elapsed_s() * 1000
        loop.node.clock.now_ms = lambda: cluster.now_ms + deployed_ago_ms
        try:
            await verify_loop._Run(loop, "shop", cluster.test)._check_rebuild(Mock())
        except VolumeFailed as error:
            return error.failure
        return None

    failure = run_virtual(run())
    assert failure == (code and VolumeFailure(code, "image shop-web"))
    assert VerifyResult(failure=failure).is_conclusive == (code is not FailureCode.BEING_SAVED)
