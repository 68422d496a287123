"""Tests for listing and removing API tokens, and for what an application's token may back up."""

import json
from collections.abc import AsyncIterator

import msgspec
import pytest

from cube.api.security.auth import Access
from cube.model import commands as c
from cube.model.ids import JobId, TaskId
from cube.model.job import CronSpec, JobSpec, JobType
from cube.model.lifecycle import Desired, NodeStatus
from cube.model.outcome import Rejected, RunStarted
from cube.model.security.apps import AppAction, ChangeApp
from cube.model.security.trust import (
    ApiToken,
    RevokeTokens,
    TokenRole,
    format_api_token,
    secret_hash,
)
from cube.model.storage.operations import (
    AdvanceVolumeOperation,
    FailureCode,
    OperationStep,
    VolumeFailure,
    VolumeSettings,
)
from cube.model.storage.requests import StartImport
from cube.model.storage.stored_values import StoredKind
from cube.model.task import Task
from cube.ports.volumes import VolumeSnapshot
from cube.statemachine.handlers import trust
from tests.fakes.local_volumes import FakeLocalVolumes
from tests.fakes.served import Served, served
from tests.support.api.auth import SECRET, bearer
from tests.support.api.ca import init_ca
from tests.support.builders import TERM, Machine, job_spec
from tests.support.command_line import Done, cube

OPERATOR, SHOP, TWIN = "0000000c", "0000000a", "0000000b"
HOUR_MS = 3_600_000


def database(name: str, volume: str = "", **changes: object) -> JobSpec:
    mounts = [{"type": "volume", "source": volume or f"{name}_db", "target": "/d", "shared": True}]
    db = {"driver": "docker", "image": "postgres:17", "ports": {}, "mounts": mounts, "count": 1}
    return job_spec(name, db=db | changes)


def create(id_: str, role: TokenRole, **changes: object) -> c.CreateToken:
    return msgspec.structs.replace(c.CreateToken(id_, secret_hash(SECRET), role), **changes)


@pytest.fixture
async def api() -> AsyncIterator[Served]:
    """Yield a cluster with the jobs shop and bank, and two equally named tokens of shop."""
    async with served(access=Access(tokens=True)) as api:
        world = api.world
        world.do(create(OPERATOR, TokenRole.OPERATOR))
        pipeline = {"app": "shop", "description": "ci", "lifetime_ms": HOUR_MS}
        world.do(create(SHOP, TokenRole.DEPLOYER, **pipeline))
        world.do(create(TWIN, TokenRole.DEPLOYER, app="shop", description="ci"))
        spec = database("shop", stop_timeout="1000h")
        world.do(c.SubmitJob(spec, JobId("id-shop")), actor=f"token:{SHOP}")
        world.report(world.assign("shop", "db", [0], "n2")[0], "running")
        world.running(database("bank"), "n1")
        api.clock.wall_ms = world.state.now_ms
        yield api


async def run_as(api: Served, id_: str, line: str, stdin: str = "") -> Done:
    return await cube(api, line, stdin=stdin, CUBE_TOKEN=format_api_token(ApiToken(id_, SECRET)))


def start_one_off(world: Machine, id_: str) -> Task:
    task_id, node_id = TaskId(f"{world.state.index:016x}"), world.state.node_names["n2"]
    order = c.StartOneOff(job="shop", group="db", slot=0, node_id=node_id, task_id=task_id)
    assert not isinstance(world.do(order, actor=f"token:{id_}"), Rejected)
    return world.report(task_id, "running")


def desired(world: Machine, *tasks: Task) -> list[Desired]:
    return [world.state.tasks[task.id].desired for task in tasks]


@pytest.mark.promise("P6")
async def test_removal_stops_the_tokens_one_offs_and_lists_what_to_replace(api: Served) -> None:
    await run_as(api, SHOP, "secret set shop_key", "1")
    for name in ("smtp", "bank_key"):
        await run_as(api, OPERATOR, f"secret set {name}", "1")
    api.world.do(c.StoreVersion(StoredKind.CONFIG, "shop_conf", b"x", 1), actor=f"token:{TWIN}")
    api.world.do(ChangeApp("shop", AppAction.GRANT, ("secret=smtp",)))
    own, other = start_one_off(api.world, SHOP), start_one_off(api.world, TWIN)
    api.world.do(c.RestartJob("shop"), actor=f"token:{TWIN}")
    done = await run_as(api, OPERATOR, f"token rm --yes {SHOP}")
    assert done.err.splitlines() == [
        f"removed token {SHOP}",
        f"stopping its one-off commands: {own.name}",
        "if the token has leaked:",
        "  review the versions that it deployed (cube job versions JOB): shop v1",
        "  review what it stored: secret=shop_key",
        "  replace the secrets that it could read (cube secret set NAME): shop_key, smtp",
        "  replace the passwords in these jobs' variables, and restart them: shop",
    ]
    assert desired(api.world, own, other) == [Desired.STOP, Desired.RUN]


@pytest.mark.promise("P6")
async def test_one_off_of_an_application_cannot_put_off_its_end(api: Served) -> None:
    tasks = [start_one_off(api.world, id_) for id_ in (SHOP, OPERATOR)]
    groups = filter(None, map(api.world.state.group_of, tasks))
    assert [group.stop_timeout_ms for group in groups] == [60_000, 1_000 * HOUR_MS]


@pytest.mark.promise("P6")
@pytest.mark.parametrize("kept", [1, 0])
async def test_removal_of_an_expired_token_stops_its_one_offs(
    api: Served, monkeypatch: pytest.MonkeyPatch, kept: int
) -> None:
    monkeypatch.setattr(trust, "EXPIRED_KEPT", kept)
    task = start_one_off(api.world, SHOP)
    api.world.now_ms += 2 * HOUR_MS
    api.world.do(create("0000000d", TokenRole.VIEWER))
    assert (SHOP in api.world.state.trust.tokens) is bool(kept)
    assert SHOP not in (await run_as(api, OPERATOR, "token ls")).out
    assert desired(api.world, task) == [Desired.RUN]
    done = await run_as(api, OPERATOR, f"token rm --yes {SHOP}")
    assert (task.name in done.err, "shop v1" in done.err) == (True, True)
    assert desired(api.world, task) == [Desired.STOP]


@pytest.mark.promise("P6")
async def test_removal_stops_a_one_off_on_a_node_that_is_down_and_names_the_node(
    api: Served,
) -> None:
    task = start_one_off(api.world, SHOP)
    api.world.do(c.SetNodeStatus(TERM, task.node_id, NodeStatus.DOWN))
    removed = json.loads((await run_as(api, OPERATOR, f"token rm --yes -o json {SHOP}")).out)
    assert (removed["stopping"], removed["absent_nodes"]) == ([task.name], ["n2"])
    assert desired(api.world, task) == [Desired.STOP]


@pytest.mark.promise("P6")
async def test_revoking_tokens_stops_the_one_offs_of_those_that_are_not_kept(api: Served) -> None:
    tasks = [start_one_off(api.world, id_) for id_ in (SHOP, TWIN)]
    api.world.do(RevokeTokens((TWIN,)))
    assert desired(api.world, *tasks) == [Desired.STOP, Desired.RUN]


@pytest.mark.promise("P6")
async def test_one_off_on_a_stolen_node_is_dropped_with_the_node(api: Served) -> None:
    init_ca(api)
    task = start_one_off(api.world, SHOP)
    command = c.LockOut(
        removal=c.RemoveNode(task.node_id, compromised=True),
        rotation=api.shared.tokens.new_ca(),
        keep=(),
        caller="",
        successor=None,
    )
    api.world.do(command)
    assert task.id not in api.world.state.tasks


@pytest.mark.promise("P6")
async def test_removal_names_cron_runs_and_the_tasks_of_a_removed_job_whose_name_is_reused(
    api: Served,
) -> None:
    world, actor = api.world, f"token:{SHOP}"
    [old] = world.state.tasks_of_job(JobId("id-shop"))
    world.do(c.DeleteJob("shop"), actor=actor)
    world.do(c.SubmitJob(database("shop"), JobId("id-new")), actor=f"token:{TWIN}")
    cron = msgspec.structs.replace(
        database("shop-night"), type=JobType.CRON, cron=CronSpec("0 0 * * *")
    )
    world.do(c.SubmitJob(cron, JobId("id-cron")), actor=actor)
    started = world.do(c.TriggerJob("shop-night"), actor=actor)
    assert isinstance(started, RunStarted), started
    placement = c.GroupPlacement(started.job_id, 1, "db", (0,), (0,), ((),))
    world.do(c.ApplyPlan(TERM, "seed", nodes=(old.node_id,), placements=(placement,)))
    [run] = world.state.tasks_of_job(started.job_id)
    removed = json.loads((await run_as(api, OPERATOR, f"token rm -y -o json {SHOP}")).out)
    assert removed["lingering"] == {old.id: old.name, run.id: run.name}
    assert removed["versions"] == {"shop-night": [1]}


@pytest.mark.promise("P6")
async def test_removal_lists_the_tokens_that_the_token_created(api: Served) -> None:
    made = json.loads((await run_as(api, OPERATOR, "token create -o json")).out)
    api.world.do(c.CreateJoinToken(b"j" * 32, HOUR_MS, 1), actor=f"token:{OPERATOR}")
    [joining] = api.world.state.trust.join_tokens
    removed = json.loads((await run_as(api, OPERATOR, f"token rm -y -o json {OPERATOR}")).out)
    assert (removed["tokens"], removed["join_tokens"]) == ([made["id"]], [joining.id])
    assert removed["jobs"] == ["bank", "shop"]


@pytest.mark.promise("P6")
async def test_removal_of_an_operators_token_names_what_may_still_serve_a_thief(
    api: Served,
) -> None:
    await run_as(api, OPERATOR, "notify add thief json://192.0.2.1/x")
    api.world.do(ChangeApp("shop", AppAction.GRANT, ("allow=bind",)))
    said = (await run_as(api, OPERATOR, f"token rm --yes {OPERATOR}")).err
    assert "review the notification targets, and replace their URLs (cube notify ls): thief" in said
    assert "review the grants of these applications (cube app ls): shop" in said
    assert "cube cluster rotate-ca --revoke-tokens" in said
    assert "notify/thief" not in said


async def test_list_shows_the_last_use_which_is_reported_once_in_ten_minutes(api: Served) -> None:
    reported: list[str] = []
    api.shared.note_use = reported.append
    await api.get("/v1/jobs", 401, **bearer(TWIN, b"x" * 32))
    await api.get("/v1/jobs", 200, **bearer(SHOP))
    api.world.do(c.NoteTokenUse((SHOP, "00000000")))
    for minutes, count in ((9, 1), (10, 2)):
        api.clock.wall_ms = api.world.state.now_ms + minutes * 60_000
        await api.get("/v1/jobs", 200, **bearer(SHOP))
        assert reported == [SHOP] * count
    lines = (await run_as(api, OPERATOR, "token ls")).out.splitlines()
    assert [line[:8] for line in lines if " ago" in line] == [SHOP]


def enable_backups(api: Served, *backups: VolumeSnapshot) -> None:
    api.world.do(c.ChangeSettings(volumes=VolumeSettings(repository="s3:s3.example.com/bucket")))
    api.shared.volumes = FakeLocalVolumes(backups=list(backups))


async def back_up(api: Served, id_: str, volume: str) -> tuple[int, str]:
    async with api.client.post(f"/v1/volumes/{volume}/backup", headers=bearer(id_)) as response:
        return response.status, (await response.json()).get("id", "")


@pytest.mark.promise("P3")
async def test_app_token_backs_up_its_volume_and_sees_only_its_own_results(api: Served) -> None:
    series = {"shop_db": str(api.world.state.node_names["n2"])}
    own = VolumeSnapshot(id="a" * 64, at_ms=2, series=series, apps={"shop_db": "shop"})
    enable_backups(api, VolumeSnapshot(id="b" * 64, at_ms=1, series=series), own)
    (status, id_), (_, foreign) = (
        await back_up(api, SHOP, "shop_db"),
        await back_up(api, OPERATOR, "bank_db"),
    )
    assert (status, (await back_up(api, SHOP, "bank_db"))[0]) == (202, 404)
    api.world.do(
        AdvanceVolumeOperation(id_, OperationStep.FAILED, VolumeFailure(FailureCode.NO_PASSWORD))
    )
    assert "'step': 'failed'" in str(
        await api.get(f"/v1/volume-operations/{id_}", 200, **bearer(SHOP))
    )
    await api.get(f"/v1/volume-operations/{foreign}", 404, **bearer(SHOP))
    await api.get("/v1/volumes/bank_db/history", 404, **bearer(SHOP))
    history = await run_as(api, SHOP, "volume history shop_db")
    assert ("a" * 8 in history.out, "b" * 8 in history.out) == (True, False)
    assert "an operator can run: cube volume restore" in history.err


@pytest.mark.promise("P3")
@pytest.mark.usefixtures("unowned_volumes")
async def test_app_token_cannot_back_up_a_volume_that_is_granted_or_that_others_mount(
    api: Served,
) -> None:
    enable_backups(api)
    api.world.do(ChangeApp("shop", AppAction.GRANT, ("volume=archive",)))
    api.world.do(ChangeApp("shop", AppAction.ASSIGN, ("job=shop-old",)))
    api.world.running(database("shop-old", "archive"), "n1")
    api.world.running(database("report", "shop_db"), "n2")
    assert [(await back_up(api, SHOP, name))[0] for name in ("archive", "shop_db")] == [403, 403]


@pytest.mark.promise("P3")
@pytest.mark.parametrize("is_done", [False, True])
async def test_app_gets_an_imported_volume_only_once_it_is_assigned(
    api: Served, is_done: bool
) -> None:
    world, node_id = api.world, api.world.state.node_names["n1"]
    request = StartImport(id="abcdef", names=("shop_old",), source=node_id, target=node_id)
    world.do(request)
    if is_done:
        assert not isinstance(
            world.do(AdvanceVolumeOperation("abcdef", OperationStep.DONE)), Rejected
        )
    submit = c.SubmitJob(database("shop-old", "shop_old"), JobId("id-old"))
    assert isinstance(world.do(submit, actor=f"token:{SHOP}"), Rejected)
    world.do(ChangeApp("shop", AppAction.ASSIGN, ("volume=shop_old",)))
    assert not isinstance(world.do(submit, actor=f"token:{SHOP}"), Rejected)
