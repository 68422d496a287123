"""Tests for handing a running job over to an application, and for the rules of previews."""

import json
from collections.abc import AsyncIterator

import msgspec
import pytest

from cube.api.security.app_scope import may_delete_volume
from cube.api.security.auth import Access
from cube.data.deploys.handover import plan_handover
from cube.data.recovery.volume_options import backup_options
from cube.data.volumes.claims import records_named
from cube.data.volumes.sets import set_or_alone
from cube.model import commands as c
from cube.model.job import MountSpec, MountType
from cube.model.outcome import Rejected
from cube.model.security.apps import App, AppAction, ChangeApp, name_error
from cube.model.security.trust import TokenRole, secret_hash
from tests.fakes.served import Served, served
from tests.property.histories import TRUST
from tests.support.builders import Machine, World
from tests.support.cli.apps import JOB, TOKEN, as_operator, as_shop
from tests.support.scheduler.apps import SHOP, config, push, submit

GRANT = "previews=shop-pr-*.example.com"


def volume(name: str, target: str = "/data") -> MountSpec:
    return MountSpec(MountType.VOLUME, target, name)


@pytest.mark.parametrize(
    ("name", "is_allowed"),
    [
        ("site=shop-pr-12.example.com", True),
        ("site=shop-pr-12-api.example.com/v1", True),
        ("site=shop.example.com", False),
        ("site=shop.example.com/shop-pr-1.example.com", False),
        ("site=shop-prod.example.com", False),
        ("site=*.example.com", False),
        ("site=shop-pr-1.bank.example.com", False),
        ("site=shop-pr-1.example.com.evil.org", False),
        ("secret=shop-pr-1.example.com", False),
    ],
)
def test_previews_grant_covers_only_matching_sites(name: str, is_allowed: bool) -> None:
    assert App(granted=(GRANT,)).may_use(name) == is_allowed


@pytest.mark.parametrize("value", ["*.example.com", "example.com", "a-*", "a-*.*.com", "a-*.b/c"])
def test_previews_grant_needs_a_prefix_and_a_domain(value: str) -> None:
    assert name_error(f"previews={value}", AppAction.GRANT)


@pytest.mark.parametrize(
    ("is_preview", "is_assigned", "is_disposable"),
    [(True, False, True), (True, True, False), (False, False, False)],
)
def test_only_a_volume_that_a_preview_created_is_disposable(
    is_preview: bool, is_assigned: bool, is_disposable: bool
) -> None:
    world = World()
    name = "shop-pr-1_db"
    if is_preview:
        world.do(ChangeApp("shop-pr", AppAction.GRANT, (GRANT,)))
    world.do(ChangeApp("shop-pr", AppAction.ASSIGN, ("job=shop-pr-1",)))
    if is_assigned:
        world.do(ChangeApp("shop-pr", AppAction.ASSIGN, (f"volume={name}",)))
    world.running(submit("shop-pr-1", mounts=(volume(name),)).spec, "n1")
    state = world.state
    options = backup_options(state, set_or_alone(state, state.node_names["n1"], name))
    assert (options.backup_ms == 0) == is_disposable
    assert may_delete_volume(state, "shop-pr", name) == is_disposable


def test_purged_previews_give_up_their_names_and_open_ones_keep_them() -> None:
    machine = Machine()
    create_token(machine, "shop-pr", GRANT)
    machine.do(submit("shop-pr-open"), actor=SHOP)
    for name in ("shop-pr-1", "shop-pr-2"):
        machine.do(submit(name), actor=SHOP)
        machine.do(c.PurgeJob(name, 1, ()), actor=SHOP)
    owned = machine.state.apps["shop-pr"].owned
    assert {name.partition("=")[2] for name in owned} == {"shop-pr-open", "shop-pr-2"}


@pytest.fixture
async def api() -> AsyncIterator[Served]:
    async with served(access=Access(tokens=True)) as api:
        api.world.do(TRUST)
        for body in (push("shop-web"), push("base"), config("shop.conf"), config("common")):
            api.world.do(body)
        api.world.do(submit("bank", image="base:1", mounts=(volume("archive"),)))
        yield api


@pytest.mark.usefixtures("unowned_volumes")
async def test_pipeline_owns_the_projects_names_and_only_uses_shared_ones(api: Served) -> None:
    configs = (MountSpec(MountType.CONFIG, f"/{name}", name) for name in ("shop.conf", "common"))
    mounts = (volume("shop_db"), volume("archive", "/archive"), *configs)
    api.world.do(submit("shop", image="shop-web:1"))
    api.world.do(submit("shop", image="base:1", mounts=mounts, networks=("shop", "metrics")))
    for is_repeated in (False, True):
        done = await as_operator(api, "app pipeline shop --previews example.com -o json")
        assert done.code == 0, done.err
        apps = api.world.state.apps
        assert " ".join(apps["shop"].owned) == (
            "config=shop.conf image=shop-web job=shop network=shop volume=shop_db"
        )
        assert " ".join(apps["shop"].granted) == (
            "config=common image=base network=metrics volume=archive"
        )
        assert apps["shop-pr"] == App(granted=(GRANT,))
        assert {"CUBE_TOKEN", "CUBE_PREVIEW_TOKEN"} < json.loads(done.out).keys()
        assert ("cube token rm" in done.err) == is_repeated


async def test_assigned_job_takes_its_image_along(api: Served) -> None:
    api.world.do(submit("shop", image="shop-web:1"))
    done = await as_operator(api, "app assign shop job=shop")
    assert done.code == 0 and "image=shop-web" in done.err


@pytest.mark.parametrize(
    ("changes", "options", "code", "reason"),
    [
        ({"image": "private:1"}, "", 2, "registry=local"),
        ({"mounts": (MountSpec(MountType.BIND, "/host", "/"),)}, "", 2, "allow=bind"),
        ({"mounts": (volume("a"), volume("b", "/data/b"))}, "--yes", 5, "inside another"),
        ({"mounts": (volume("a", "/var/run/db"),)}, "--yes", 5, "link to /run"),
        ({}, "--previews https://example.com", 2, "must be a domain"),
    ],
)
async def test_pipeline_changes_nothing_if_it_must_ask_or_refuse(
    api: Served, changes: dict[str, object], options: str, code: int, reason: str
) -> None:
    api.world.do(submit("shop", **{"image": "shop-web:1", **changes}))
    done = await as_operator(api, f"app pipeline shop {options}")
    assert done.code == code and reason in done.err, done.err
    assert not api.world.state.apps


def test_second_handover_does_not_bring_back_a_revoked_grant() -> None:
    world = World()
    world.do(submit("shop", networks=("shop_back", "metrics")))
    world.do(ChangeApp("shop", AppAction.GRANT, ("network=metrics",)))
    world.do(ChangeApp("shop", AppAction.ASSIGN, ("job=shop",)))
    world.do(ChangeApp("shop", AppAction.REVOKE, ("network=metrics",)))
    [job] = world.state.jobs.values()
    assert plan_handover(world.state, "shop", job) == ((), ())


def create_token(world: Machine, app: str, *grants: str) -> None:
    world.do(c.CreateToken(TOKEN.id, secret_hash(TOKEN.secret), TokenRole.DEPLOYER, app=app))
    world.do(ChangeApp(app, AppAction.GRANT, grants))


async def test_pipeline_deploys_from_a_checkout_with_another_name(api: Served) -> None:
    api.world.do(msgspec.structs.replace(submit("shop"), origin="command"))
    api.world.do(ChangeApp("shop", AppAction.ASSIGN, ("job=shop",)))
    create_token(api.world, "shop")
    done = await as_shop(api, "run --detach -", JOB)
    assert done.code == 0, done.err


async def test_purge_deletes_the_image_of_a_preview_that_was_refused(api: Served) -> None:
    create_token(api.world, "shop-pr", GRANT)
    for name in ("shop-pr-1-web", "shop-pr-12-web"):
        api.world.do(push(name))
        api.world.do(ChangeApp("shop-pr", AppAction.ASSIGN, (f"image={name}",)))
    assert (await as_shop(api, "rm shop --purge --yes")).code == 4
    done = await as_shop(api, "rm shop-pr-1 --purge --yes")
    assert done.code == 0, done.err
    assert sorted(api.world.state.repositories) == ["base", "shop-pr-12-web", "shop-web"]


@pytest.mark.parametrize(
    "body",
    [
        push("shop-web"),
        submit("shop"),
        submit("shop-pr-1", mounts=(volume("shop_db"),)),
        submit("shop-pr-1", mounts=(MountSpec(MountType.SECRET, "/key", "shop_key"),)),
    ],
)
def test_refused_preview_is_not_told_to_ask_for_productions_names(body: c.Body) -> None:
    machine = Machine()
    create_token(machine, "shop-pr", GRANT)
    outcome = machine.do(body, actor=SHOP)
    assert isinstance(outcome, Rejected) and "cube app" not in outcome.message


@pytest.mark.parametrize(
    "command", [f"app grant shop-pr {GRANT}", "app pipeline shop --previews example.com"]
)
async def test_application_in_use_cannot_be_given_to_previews(api: Served, command: str) -> None:
    api.world.do(submit("shop", image="shop-web:1"))
    api.world.do(ChangeApp("shop-pr", AppAction.ASSIGN, ("job=shop-pr", "volume=shop-pr_db")))
    refused = await as_operator(api, command)
    assert refused.code == 5 and not api.world.state.apps["shop-pr"].previews

    release = "app release shop-pr job=shop-pr volume=shop-pr_db"
    assert release in refused.err
    assert (await as_operator(api, release)).code == 0
    assert (await as_operator(api, command)).code == 0


def test_state_machine_refuses_previews_for_an_application_in_use_with_a_short_hint() -> None:
    machine = Machine()
    names = tuple(f"job=shop-{number}" for number in range(10, 60))
    machine.do(ChangeApp("shop", AppAction.ASSIGN, names))
    outcome = machine.do(ChangeApp("shop", AppAction.GRANT, ("port=80", GRANT)))
    assert isinstance(outcome, Rejected) and outcome.message.count("job=") == 5


@pytest.mark.parametrize("name", ["job=shop", "volume=shop_db"])
@pytest.mark.parametrize("fate", [c.Noop(), c.StopJob("shop"), c.DeleteJob("shop")])
def test_production_cannot_be_assigned_to_previews(name: str, fate: c.Body) -> None:
    world = World()
    world.running(submit("shop", mounts=(volume("shop_db"),)).spec, "n1")
    world.do(fate)
    world.do(ChangeApp("shop-pr", AppAction.GRANT, (GRANT, "network=shop", "volume=shop_db")))
    outcome = world.do(ChangeApp("shop-pr", AppAction.ASSIGN, (name,)))
    assert isinstance(outcome, Rejected) and "only for previews" in outcome.message


async def test_previews_token_deletes_only_volumes_that_were_created_for_it(api: Served) -> None:
    create_token(api.world, "shop-pr", GRANT)
    mounts = (volume("shop-pr-1_new"), volume("shop-pr-1_old", "/old"))
    api.world.do(submit("shop-pr-1", mounts=mounts), actor=SHOP)
    (task,) = api.world.assign("shop-pr-1", "web", [0], "n1")
    api.world.report(task, "rejected", released=True)
    api.local_tasks.volumes |= {"shop-pr-1_new": True, "shop-pr-1_old": True}
    api.local_tasks.volume_apps["shop-pr-1_new"] = "shop-pr"
    done = await as_shop(api, "rm shop-pr-1 --purge --yes")
    assert done.code == 0, done.err
    assert list(api.local_tasks.volumes) == ["shop-pr-1_old"]
    assert not records_named(api.world.state, "shop-pr-1_old")


async def test_previews_grant_stays_until_the_token_and_the_previews_are_gone(api: Served) -> None:
    create_token(api.world, "shop-pr", GRANT)
    api.world.do(submit("shop-pr-1"), actor=SHOP)
    revoke = f"app revoke shop-pr {GRANT}"
    for remedy in (f"token rm {TOKEN.id}", "rm shop-pr-1 --purge"):
        refused = await as_operator(api, revoke)
        assert refused.code == 5 and f"`cube {remedy}`" in refused.err
        done = await as_operator(api, f"{remedy} --yes")
        assert done.code == 0, done.err
    assert (await as_operator(api, revoke)).code == 0


def test_previews_can_change_their_domain_but_not_lose_all_domains() -> None:
    machine = Machine()
    other = "previews=shop-pr-*.example.org"
    create_token(machine, "shop-pr", GRANT, other, "port=80")
    assert isinstance(machine.do(ChangeApp("shop-pr", AppAction.REVOKE, (GRANT, other))), Rejected)
    machine.do(ChangeApp("shop-pr", AppAction.REVOKE, (GRANT, "port=80")))
    assert machine.state.apps["shop-pr"].granted == (other,)


async def test_preview_deploys_productions_file_without_its_protection(api: Served) -> None:
    create_token(api.world, "shop-pr", GRANT)
    text = """
        name = "shop-pr-1"
        type = "service"
        priority = 90
        volumes.shop-pr-1_db = {max_loss = "1m"}
        [groups.db]
        image = "postgres:17"
        mounts = [{type = "volume", source = "shop-pr-1_db", target = "/var/lib/postgresql/data"}]
    """
    for _ in range(2):  # two nodes would be too few for the standby
        done = await as_shop(api, "run --detach -", text)
        assert done.code == 0, done.err
    job = api.world.state.job_named("shop-pr-1")
    assert job is not None and job.version == 1 and not job.spec.has_max_loss
