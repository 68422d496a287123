"""Tests of the copies for `cube exec --at`, `cube cp --at` and `cube volume verify --keep`."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from cube.data.explain.verifications import describe_test_failure, summarize_tests
from cube.data.recovery.isolated_specs import isolated
from cube.model import commands as c
from cube.model.errors import VolumeFailed
from cube.model.outcome import Done, Rejected
from cube.model.security.apps import AppAction, ChangeApp
from cube.model.security.trust import TokenRole, secret_hash
from cube.model.storage.operations import FailureCode, VolumeFailure, data_key
from cube.model.storage.verifications import (
    CHOSEN_MAX,
    CopyChoice,
    EndVerification,
    OpenTestCopy,
    RestoreTest,
    StartTestCopy,
    StartVerification,
    VerifyResult,
)
from cube.volumes import verify_loop
from cube.volumes.core import copy_plans, verification
from tests.fakes.served import served
from tests.support.api.auth import SECRET
from tests.support.command_line import cube
from tests.support.compose_cluster import ComposeCluster, service
from tests.support.volume_operations import advance, data_on, start
from tests.support.volumes import project_backups
from tests.support.volumes.project_backups import DB, FILES, Shop
from tests.support.volumes.restore_tests import WEB, Verifying

COPY = "cube-verify-0123abcd"
MARIADB = service("mariadb:11", "db:/var/lib/mysql")


def begin(cluster: Verifying, node: str = "a", **choice) -> RestoreTest:
    id_ = f"{cluster.state.index:08x}"
    request = StartVerification("shop", id_, cluster.node(node), CopyChoice(**choice))
    assert cluster.do(request) == Done()
    return cluster.state.storage.verification_of("shop").chosen[-1]


def fill_and_start(cluster: Verifying, test: RestoreTest) -> copy_plans.Restore:
    restore = copy_plans.plan_restore(cluster.state, cluster.shop, test, cluster.backups)
    assert cluster.do(restore.command) == Done()
    for part in cluster.state.storage.active():
        advance(cluster, "done", part.id)
    assert cluster.do(StartTestCopy("shop", test.id, restore.version.version)) == Done()
    cluster.settle()
    return restore


def plan_for(cluster: Shop, **choice) -> dict[str, tuple[str, int]]:
    """Return each volume's snapshot, and the second up to which its WAL is replayed."""
    storage = cluster.state.storage
    data = replace(data_on(cluster, "a", DB), timeline="first")
    storage = replace(storage, data=storage.data | {data_key(data.node_id, DB): data})
    state = replace(cluster.state, storage=storage)
    if "at_ms" in choice:
        choice["at_ms"] += cluster.origin_ms
    test = RestoreTest(
        id="0123abcd", node_id=cluster.node("b"), started_at_ms=0, choice=CopyChoice(**choice)
    )
    job = state.jobs[state.job_names["shop"]]
    parts = copy_plans.plan_restore(state, job, test, cluster.backups).command.parts
    return {
        name: (id_[0], part.until_ms and (part.until_ms - cluster.origin_ms) // 1000)
        for part in parts
        for name, id_ in part.snapshots
    }


@pytest.fixture
def shop() -> Shop:
    """Return a project with a base backup at 10 s, WAL before 50 s, and files from 20 s and 40 s."""
    spec = project_backups.shop()
    database = replace(spec.groups["db"], image="postgres:17", command=())
    cluster = Shop(replace(spec, groups=spec.groups | {"db": database}))
    cluster.backups.append(cluster.backup("e", FILES, 40))
    return cluster


@pytest.mark.parametrize(
    ("choice", "expected"),
    [
        ({"service": "db", "at_ms": 33_000}, {DB: ("d", 33)}),
        ({"service": "db", "at_ms": 15_000}, {DB: ("d", 15)}),
        ({"service": "db"}, {DB: ("d", 49)}),
        ({"service": "db", "snapshot": "dddd"}, {DB: ("d", 0)}),
        ({"service": "db", "snapshot": "ffff"}, {DB: ("d", 20)}),
        ({"service": "web", "at_ms": 33_000}, {DB: ("d", 20), FILES: ("f", 0)}),
        ({"at_ms": 45_000}, {DB: ("d", 40), FILES: ("e", 0)}),
    ],
)
def test_database_goes_to_the_second_and_files_take_it_back_to_their_backup(
    shop: Shop, choice: dict, expected: dict
) -> None:
    assert plan_for(shop, **choice) == expected


@pytest.mark.parametrize(
    "choice", [{"service": "db", "at_ms": 5_000}, {"at_ms": 15_000}, {"snapshot": "abcd"}]
)
def test_time_or_id_without_a_backup_is_refused(shop: Shop, choice: dict) -> None:
    with pytest.raises(VolumeFailed, match="no_such_backup"):
        plan_for(shop, **choice)


def test_time_finds_the_files_of_an_emptied_volume_but_not_those_of_another_owner(
    shop: Shop,
) -> None:
    base, older, newer = shop.backups
    shop.backups = [base, replace(older, series={FILES: "before it was emptied"}), newer]
    assert plan_for(shop, at_ms=33_000)[FILES] == ("f", 0)
    shop.backups = [base, replace(older, apps={FILES: "blog"}), newer]
    with pytest.raises(VolumeFailed, match="no_such_backup"):
        plan_for(shop, at_ms=33_000)


@pytest.mark.parametrize(
    ("name", "database", "expected"),
    [
        ("db", MARIADB, {"db"}),
        ("db", MARIADB | {"depends_on": ["web"]}, {"db", "web"}),
        ("web", MARIADB, {"db", "web"}),
        ("", MARIADB, {"db", "web"}),
    ],
)
def test_only_a_database_runs_without_the_rest(name: str, database: dict, expected: set) -> None:
    cluster = ComposeCluster()
    spec = cluster.command({"db": database, "web": WEB}, volumes={"db": {}, "uploads": {}}).spec
    assert set(isolated(spec, COPY, cluster.node("a"), name).groups) == expected


def test_database_gets_the_volumes_of_the_services_that_it_needed_at_the_time() -> None:
    top = {"volumes": {"db": {}, "uploads": {}}, "x-cube": {}}
    cluster = Verifying({"db": MARIADB | {"depends_on": ["web"]}, "web": WEB}, **top)
    [files] = cluster.backups
    series = {"shop_db": files.series["shop_uploads"]}
    cluster.backups.append(replace(files, id="d" * 64, series=series))
    cluster.now_ms += 60_000
    cluster.deploy({"db": MARIADB, "web": WEB}, **top)
    test = begin(cluster, service="db")
    restore = copy_plans.plan_restore(cluster.state, cluster.shop, test, cluster.backups)
    assert restore.version.version == 1
    assert {name for part in restore.command.parts for name in part.names} == {
        "shop_db",
        "shop_uploads",
    }


def test_set_aside_data_is_copied_on_its_own_node_and_stays_set_aside() -> None:
    cluster = Verifying(nodes="abc")
    cluster.fill_standbys()
    [home] = cluster.hosts()
    [standby] = cluster.state.storage.standbys
    target = cluster.state.name_of_node(standby.target)
    start(cluster, "move", home, target, ("shop_uploads",), id_="moved1")
    for step in "holding", "done":
        advance(cluster, step, "moved1")
    cluster.roll()
    [aside] = cluster.state.storage.set_aside
    test = begin(cluster, home, set_aside=aside.engine_name, service="web")
    [clone] = fill_and_start(cluster, test).command.parts
    assert (clone.set_aside, clone.source) == (aside.engine_name, cluster.node(home))
    [task] = cluster.state.tasks_of_job(test.copy_id)
    assert task.node_id == cluster.node(home)
    assert data_on(cluster, home, f"{test.copy}_uploads").must_exist
    cluster.do(EndVerification("shop", test.id, VerifyResult()))
    assert cluster.state.storage.set_aside == (aside,)
    assert test.copy not in cluster.state.job_names


def test_chosen_copy_neither_delays_a_test_nor_changes_its_verdict() -> None:
    cluster = Verifying()
    test = begin(cluster, keep_ms=3_600_000)
    cluster.begin()
    cluster.end()
    assert test.copy in summarize_tests(cluster.state, cluster.shop, cluster.now_ms)
    cluster.do(OpenTestCopy("shop", test.id, VerifyResult()))
    [(_, opened)] = cluster.state.storage.running_tests()
    summary = summarize_tests(cluster.state, cluster.shop, opened.opened_at_ms + 600_000)
    assert f"{test.copy} for another 50m" in summary
    damaged = VerifyResult(failure=VolumeFailure(FailureCode.DAMAGED))
    assert cluster.do(EndVerification("shop", test.id, damaged)) == Done()
    assert not cluster.state.storage.verification_of("shop").has_failed
    assert not cluster.state.storage.running_tests()


def test_number_of_copies_and_of_their_records_is_limited() -> None:
    cluster = Verifying()
    for _ in range(3):
        tests = [begin(cluster) for _ in range(CHOSEN_MAX)]
        one_more = StartVerification("shop", "0123abcd", cluster.node("a"), CopyChoice())
        assert f"cube rm {tests[0].copy}" in cluster.do(one_more).message
        for test in tests:
            cluster.do(EndVerification("shop", test.id, VerifyResult()))
    assert len(cluster.state.storage.verification_of("shop").chosen) == CHOSEN_MAX


def test_application_cannot_choose_the_data_of_a_copy() -> None:
    cluster = Verifying()
    cluster.do(c.CreateToken("0000000a", secret_hash(SECRET), TokenRole.DEPLOYER, app="shop"))
    cluster.do(ChangeApp("shop", AppAction.ASSIGN, ("job=shop",)))
    request = StartVerification("shop", "0123abcd", cluster.node("a"), CopyChoice(snapshot="f"))
    assert isinstance(cluster.do(request, actor="token:0000000a"), Rejected)
    assert cluster.do(replace(request, choice=None), actor="token:0000000a") == Done()


def test_service_that_runs_is_usable_whatever_became_of_the_others() -> None:
    cluster = Verifying()
    test = begin(cluster, service="web")
    fill_and_start(cluster, test)
    state, copy = cluster.state, cluster.state.jobs[test.copy_id]
    failed = VerifyResult(failure=VolumeFailure(FailureCode.SERVICE_FAILED), service="mailer")
    assert verification.servers_awaited(state, copy, "web") == []
    assert verification.result_for_service(state, copy, "web", failed) == VerifyResult()
    assert verification.result_for_service(state, copy, "mailer", failed) == failed


class Keeping:
    """The loop of a node whose agent has restarted while a copy was open for a minute."""

    def __init__(self) -> None:
        self.cluster = cluster = Verifying()
        test = begin(cluster, keep_ms=60_000)
        fill_and_start(cluster, test)
        cluster.do(OpenTestCopy("shop", test.id, VerifyResult(backup_at_ms=1)))
        [(_, self.test)] = cluster.state.storage.running_tests()
        self.is_in_use = False
        self.clock = SimpleNamespace(now_ms=self._read_clock)
        self._polled = asyncio.Event()

    def _read_clock(self) -> int:
        self._polled.set()
        return self.cluster.now_ms

    @property
    def state(self):
        return self.cluster.state

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[asyncio.Task]:
        loop = SimpleNamespace(node=self, is_in_use=lambda _: self.is_in_use)
        task = asyncio.create_task(verify_loop._Run(loop, "shop", self.test).run())
        yield task
        assert await task == self.test.result

    async def poll_twice(self) -> None:
        for _ in range(2):
            self._polled.clear()
            await self._polled.wait()


@pytest.mark.parametrize("end", ["its time", "the command", "shop", "the copy"])
async def test_open_copy_is_kept_until(end: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(verify_loop, "POLL_S", 0)
    node = Keeping()
    async with node.running() as task:
        node.is_in_use = end == "the command"
        node.cluster.now_ms += 120_000 if node.is_in_use else 30_000
        await node.poll_twice()
        assert not task.done()
        node.is_in_use = False
        if end == "its time":
            node.cluster.now_ms += 31_000
        elif end != "the command":
            node.cluster.do(c.DeleteJob("shop" if end == "shop" else node.test.copy))


async def test_stopped_copy_keeps_its_data_and_can_start_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(verify_loop, "POLL_S", 0)
    node = Keeping()
    async with node.running() as task, asyncio.timeout(10):
        node.cluster.do(c.StopJob(node.test.copy))
        await node.poll_twice()
        assert not task.done()
        node.cluster.do(c.StartJob(node.test.copy))
        assert not node.state.jobs[node.test.copy_id].stopped
        node.cluster.now_ms += 61_000


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("exec --at 2100-01-01 shop/web true", "is in the future"),
        ("exec --at yesterday shop/web true", "neither a time nor a backup id"),
        ("exec --at shop_uploads.cube-original shop/web true", "cube volume history shop"),
        ("cp --at 1h shop/web:/uploads /no/such/directory", "no such local directory"),
        ("exec --at 1h shop/wbe true", "did you mean web?"),
        ("cp --at 1h page.html shop.web.0:/srv", "copies from a backup to this machine"),
        ("volume verify shop --keep 90d", "at most 30d"),
        ("volume verify shop --keep soon", "keep:"),
    ],
)
async def test_bad_request_starts_no_copy(line: str, message: str) -> None:
    cluster = Verifying()
    async with served(cluster, "a") as api:
        result = await cube(api, line)
    assert result.code and message in result.err
    assert not cluster.state.storage.verifications


def test_missing_backup_is_reported_with_the_time_that_was_assumed() -> None:
    cluster = Verifying()
    test = begin(cluster, service="web", at_ms=86_400_000)
    failed = replace(test, result=VerifyResult(failure=VolumeFailure(FailureCode.NO_SUCH_BACKUP)))
    assert (
        "from 1970-01-02 00:00:00 UTC" in describe_test_failure(cluster.state, "shop", failed).why
    )


async def test_history_leaves_out_the_restores_of_copies() -> None:
    cluster = Verifying()
    fill_and_start(cluster, begin(cluster))
    async with served(cluster, "a") as api:
        for name in "shop", "shop_uploads":
            history = await api.get(f"/v1/volumes/{name}/history")
            assert [one["kind"] for one in history["operations"]] == ["backup"]


async def test_client_that_gives_up_deletes_its_copy() -> None:
    cluster = Verifying()
    async with served(cluster, "a") as api:
        result = await cube(api, "exec --timeout 1s --at 1s shop/web true")
    assert "timed out" in result.err
    [test] = cluster.state.storage.verification_of("shop").chosen
    assert test.service == "web" and test.result.failure.code is FailureCode.CANCELLED
