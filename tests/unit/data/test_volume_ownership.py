"""Tests that a volume has one owner, and a database's directory one server."""

import itertools
from typing import Any

import pytest
from msgspec.structs import replace

from cube.data.deploys.handover import plan_handover
from cube.data.protection.set_plans import protecting_jobs
from cube.data.recovery.project_backups import project_records
from cube.data.specs.database_servers import server_of
from cube.data.volumes import owners as volume_owners
from cube.data.volumes import ownership
from cube.data.volumes.sets import sets_on
from cube.model import commands as c
from cube.model.levels import OLDEST_LEVEL
from cube.model.outcome import JobAccepted, Outcome, PlanApplied, Rejected
from cube.model.security.apps import AppAction, ChangeApp
from cube.model.spelling import COMPOSE_FILE
from cube.scheduler.why.explain import explain
from tests.support.compose_cluster import LINE, ComposeCluster, Tree, service
from tests.unit.compose.composing import around, composed

PGDATA = "/var/lib/postgresql/data"
WEB = service("web", "uploads:/uploads")
POSTGRES = service("postgres:17", f"uploads:{PGDATA}")
NAMED = {"uploads": {"name": "files"}}
EXTERNAL = {"uploads": {"name": "files", "external": True}}
START_FIRST = {"deploy": {"update_config": {"order": "start-first"}}}


def submit(cluster: ComposeCluster, name: str, services: Tree, volumes: Tree = NAMED) -> Outcome:
    outcome = cluster.do(cluster.command(services, name=name, volumes=volumes))
    cluster.roll()
    return outcome


def homes(cluster: ComposeCluster, job: str, group: str) -> list[str]:
    return [cluster.state.name_of_node(task.node_id) for task in cluster.live(job, group).values()]


def message(outcome: Outcome) -> str:
    assert isinstance(outcome, Rejected), outcome
    return outcome.message


@pytest.mark.parametrize("command", [c.Noop(), c.StopJob("shop"), c.DeleteJob("shop")])
def test_second_project_is_refused_a_volume_that_it_does_not_declare_external(
    command: c.Body,
) -> None:
    cluster = ComposeCluster()
    submit(cluster, "shop", {"web": WEB})
    cluster.do(command)
    cluster.roll()
    assert "volume files belongs to" in message(submit(cluster, "staging", {"web": WEB}))
    assert isinstance(submit(cluster, "shop", {"web": WEB}), JobAccepted)


def test_volume_belongs_to_a_project_before_its_first_task_is_placed() -> None:
    cluster = ComposeCluster()
    cluster.do(cluster.command({"web": WEB}, volumes=NAMED))
    assert "belongs to project shop" in message(submit(cluster, "staging", {"web": WEB}))


@pytest.mark.parametrize("name", ["files", "shop_files", "shop-files"])
def test_advised_edit_renames_the_volume_only_for_the_second_project(name: str) -> None:
    cluster = ComposeCluster()
    volumes = {"uploads": {"name": name}}
    submit(cluster, "shop", {"web": WEB}, volumes)
    spec = cluster.command({"web": WEB}, name="staging", volumes=volumes).spec
    found = volume_owners.refusal(cluster.state, spec, COMPOSE_FILE)
    assert found is not None
    edited = found.hint.partition("write name: ")[2].split()[0].rstrip(",")

    def volume_of(project: str, **variables: str) -> str:
        tree = {"name": project, "services": {"web": WEB}, "volumes": {"uploads": {"name": edited}}}
        return composed(tree, around(variables)).spec.groups["web"].mounts[0].source

    assert volume_of("shop") == name
    assert volume_of("staging", VOLUME_PREFIX="staging_").startswith("staging")


@pytest.mark.parametrize("home", "abc")
@pytest.mark.parametrize("is_removed", [False, True])
def test_external_volume_is_the_real_one_on_any_host(home: str, is_removed: bool) -> None:
    cluster = ComposeCluster()
    pinned = {"deploy": {"placement": {"constraints": [f"node.hostname == {home}"]}}}
    submit(cluster, "shop", {"web": WEB | pinned})
    if is_removed:
        cluster.do(c.DeleteJob("shop"))
    submit(cluster, "report", {"web": WEB | {"deploy": {"replicas": 2}}}, EXTERNAL)
    assert homes(cluster, "report", "web") == [home, home]


def test_guest_waits_for_a_volume_that_was_lost_with_its_host() -> None:
    cluster = ComposeCluster()
    submit(cluster, "shop", {"web": WEB})
    [home] = homes(cluster, "shop", "web")
    cluster.down(home)
    cluster.do(c.RemoveNode(cluster.node(home)))
    submit(cluster, "report", {"web": WEB}, EXTERNAL)
    assert homes(cluster, "report", "web") == []


def restored_with(cluster: ComposeCluster, project: str) -> set[str]:
    return {record.name for record in project_records(cluster.state, project)}


@pytest.mark.parametrize("name", ["files", "shop_files"])
@pytest.mark.parametrize("redeployed", [(), ("shop",), ("report",), ("shop", "report")])
def test_shared_volume_is_restored_only_with_its_owner(
    name: str, redeployed: tuple[str, ...]
) -> None:
    cluster = ComposeCluster()
    volumes = {"shop": {"name": name}, "report": {"name": name, "external": True}}
    for project in volumes:
        submit(cluster, project, {"web": WEB}, {"uploads": volumes[project]})
    for project in redeployed:
        submit(cluster, project, {"web": WEB | {"user": "1"}}, {"uploads": volumes[project]})
    assert restored_with(cluster, "shop") == {name}
    assert restored_with(cluster, "report") == set()


@pytest.mark.parametrize("order", list(itertools.permutations(["audit", "report", "shop"])))
def test_owner_protects_and_restores_a_volume_that_two_guests_mount(order: tuple[str, ...]) -> None:
    cluster = ComposeCluster()
    submit(cluster, "shop", {"web": WEB})
    for project in order:
        top = {"volumes": NAMED, **LINE} if project == "shop" else {"volumes": EXTERNAL}
        cluster.do(cluster.command({"web": WEB | {"user": "1"}}, name=project, **top))
        cluster.roll()
    assert [found.members for found in cluster.state.storage.protected] == [("files",)]
    assert [project for project in order if restored_with(cluster, project)] == ["shop"]


def test_owner_still_protects_a_shared_volume_after_a_redeploy() -> None:
    cluster = ComposeCluster("a")
    cluster.do(cluster.command({"web": WEB}, volumes=NAMED, **LINE))
    submit(cluster, "report", {"web": WEB}, EXTERNAL)
    cluster.do(cluster.command({"web": WEB | {"user": "1"}}, volumes=NAMED, **LINE))
    cluster.roll()
    [volume_set] = sets_on(cluster.state, cluster.node("a"))
    assert [job.name for job in protecting_jobs(cluster.state, volume_set)] == ["shop"]


@pytest.mark.parametrize("is_removed", [False, True])
def test_former_guest_does_not_restore_the_volume(is_removed: bool) -> None:
    cluster = ComposeCluster()
    submit(cluster, "shop", {"web": WEB})
    submit(cluster, "shop", {"web": WEB | {"user": "1"}})
    submit(cluster, "report", {"web": WEB}, EXTERNAL)
    submit(cluster, "report", {"web": service("web")}, {})
    if is_removed:
        cluster.do(c.DeleteJob("report"))
        cluster.roll()
    assert restored_with(cluster, "report") == set()


def test_project_cannot_restore_a_volume_after_losing_its_grant() -> None:
    cluster = ComposeCluster()
    submit(cluster, "shop", {"web": WEB})
    cluster.do(c.DeleteJob("shop"))
    cluster.do(ChangeApp("report", AppAction.ASSIGN, ("job=report",)))
    cluster.do(ChangeApp("report", AppAction.GRANT, ("volume=files",)))
    submit(cluster, "report", {"web": WEB}, EXTERNAL)
    assert restored_with(cluster, "report") == {"files"}
    cluster.do(ChangeApp("report", AppAction.REVOKE, ("volume=files",)))
    assert restored_with(cluster, "report") == set()


def test_guest_cannot_become_an_owner_by_dropping_external() -> None:
    cluster = ComposeCluster()
    submit(cluster, "shop", {"web": WEB})
    submit(cluster, "report", {"web": WEB}, EXTERNAL)
    assert "belongs to" in message(submit(cluster, "report", {"web": WEB}))
    for removed in ("report", "shop"):
        cluster.do(c.DeleteJob(removed))
        assert "project shop" in message(submit(cluster, "report", {"web": WEB}))
    assert isinstance(submit(cluster, "shop", {"web": WEB}), JobAccepted)


def test_projects_that_shared_a_volume_before_the_upgrade_can_still_be_deployed() -> None:
    cluster = ComposeCluster("a")
    level = cluster.state.level
    cluster.state = replace(cluster.state, level=OLDEST_LEVEL)
    for name in ("shop", "staging"):
        submit(cluster, name, {"web": WEB})
    cluster.state = replace(cluster.state, level=level)
    for name in ("shop", "staging"):
        assert isinstance(submit(cluster, name, {"web": WEB | {"image": "web:2"}}), JobAccepted)
        assert homes(cluster, name, "web") == ["a"]
    assert restored_with(cluster, "shop") == restored_with(cluster, "staging") == {"files"}


SERVERS: list[Tree] = [
    POSTGRES,
    POSTGRES | {"command": "postgres -c work_mem=8MB"},
    POSTGRES | {"image": "timescale/timescaledb:2.17-pg16", "command": "-c work_mem=8MB"},
    POSTGRES | {"entrypoint": ["sh", "-c", "prepare && exec docker-entrypoint.sh postgres"]},
    POSTGRES | {"image": "shop-db", "environment": {"POSTGRES_PASSWORD": "x"}},
    service("postgres", "uploads:/pg") | {"environment": {"PGDATA": "/pg/17"}},
    service("mariadb:11", "uploads:/var/lib/mysql"),
    service("mysql:8", "uploads:/db") | {"command": "--datadir=/db"},
    service("mongo:7", "uploads:/data/db"),
    service("redis:7", "uploads:/data"),
]
BYSTANDERS: list[Tree] = [
    POSTGRES | {"command": "pg_dump -U postgres"},
    POSTGRES | {"command": ["sh", "-c", "while sleep 9; do pg_dumpall -U postgres; done"]},
    POSTGRES | {"entrypoint": "/backup.sh"},
    POSTGRES | {"image": "pgbackrest"},
    service("postgres:17", f"uploads:{PGDATA}:ro"),
    service("postgres:17", "uploads:/backups"),
    service("busybox", "uploads:/data"),
]


@pytest.mark.parametrize("server", SERVERS)
def test_second_database_server_is_refused_even_on_an_external_volume(server: Tree) -> None:
    cluster = ComposeCluster()
    submit(cluster, "shop", {"db": server})
    assert "a second server" in message(submit(cluster, "staging", {"db": server}, EXTERNAL))


@pytest.mark.parametrize("other", BYSTANDERS)
def test_other_programs_may_mount_the_volume_of_a_database(other: Tree) -> None:
    cluster = ComposeCluster()
    submit(cluster, "shop", {"db": POSTGRES, "tool": other})
    submit(cluster, "report", {"db": other}, EXTERNAL)
    assert homes(cluster, "report", "db") == homes(cluster, "shop", "tool") != []


def test_two_services_may_share_a_volume_only_with_separate_directories() -> None:
    cluster = ComposeCluster()
    assert "a second server" in message(submit(cluster, "shop", {"a": POSTGRES, "b": POSTGRES}))
    apart = {name: POSTGRES | {"environment": {"PGDATA": f"{PGDATA}/{name}"}} for name in "ab"}
    submit(cluster, "shop", apart)
    assert homes(cluster, "shop", "a") == homes(cluster, "shop", "b") != []


@pytest.mark.parametrize("nodes", ["a", "ab"])
@pytest.mark.parametrize("is_one_job", [False, True])
def test_servers_on_one_host_directory_never_share_a_host(nodes: str, is_one_job: bool) -> None:
    cluster = ComposeCluster(nodes)
    db = service("postgres:17", f"/srv/pg:{PGDATA}")
    names = ["shop"] if is_one_job else ["shop", "staging"]
    submit(cluster, "shop", {"db": db})
    cluster.do(
        cluster.command({"db": db | {"deploy": {"replicas": 1 + is_one_job}}}, name=names[-1])
    )
    [home] = homes(cluster, "shop", "db")
    outdated_plan = cluster.place(names[-1], "db", (int(is_one_job), home, ()))
    assert isinstance(outdated_plan, PlanApplied) and not outdated_plan.placed
    cluster.settle()
    assert sorted(host for name in names for host in homes(cluster, name, "db")) == list(nodes)
    if nodes == "a":
        reasons = [
            str(one) for name in names for one in explain(cluster.state, cluster.now_ms, name)
        ]
        assert "already runs a database server in directory /srv/pg" in "".join(reasons)


def test_database_can_be_updated_and_renamed() -> None:
    cluster = ComposeCluster("a")
    for name, image in ("db", "postgres:17.1"), ("db", "postgres:17.2"), ("main", "postgres:17.2"):
        submit(cluster, "shop", {name: POSTGRES | {"image": image}})
        [task] = cluster.live("shop", name).values()
        assert task.version == cluster.shop.version


def overlaps(cluster: ComposeCluster, first: Tree, **top: Any) -> bool:
    """Update the only replica of a service, and return True if its two tasks ever run together."""
    cluster.deploy({"web": first}, **top)
    cluster.do(cluster.command({"web": first | {"labels": {"version": "2"}}}, **top))
    nodes = []
    for _ in range(10):
        cluster.plan()
        nodes.append([task.node_id for task in cluster.state.tasks.values() if task.live])
        cluster.advance_tasks()
    cluster.roll()
    assert [task.version for task in cluster.tasks_of()] == [2]
    assert all(len(set(found)) <= 1 for found in nodes)
    return any(len(found) == 2 for found in nodes)


@pytest.mark.parametrize("top", [{}, {"x-cube": {"max_loss": "1m"}}])
def test_one_replica_with_a_volume_starts_first_only_on_request(top: Tree) -> None:
    assert overlaps(ComposeCluster(), WEB | START_FIRST, **top)
    assert not overlaps(ComposeCluster(), WEB, **top)


@pytest.mark.parametrize("server", SERVERS)
def test_start_first_is_refused_for_a_database_and_ignored_if_it_was_deployed(server: Tree) -> None:
    cluster = ComposeCluster()
    spec = cluster.command({"web": server | START_FIRST}).spec
    assert server_of(spec.groups["web"]) is not None
    assert volume_owners.overlap_refusal(cluster.state, spec, COMPOSE_FILE) is not None
    assert not overlaps(cluster, server | START_FIRST)
    assert volume_owners.overlap_refusal(cluster.state, spec, COMPOSE_FILE) is None
    assert list(volume_owners.overlap_warnings(spec, COMPOSE_FILE))


def mounting(cluster: ComposeCluster, project: str, volume: str, *, is_external: bool) -> None:
    volumes = {"uploads": {"name": volume, "external": is_external}}
    assert isinstance(submit(cluster, project, {"web": WEB}, volumes), JobAccepted)


@pytest.mark.parametrize(
    ("volume", "users", "owner"),
    [
        # Each user is a project, in the order of their deploys. A star declares the volume external.
        ("shop_files", "shop", "shop"),
        ("files", "shop*", "shop"),
        ("shop_files", "shop blog*", "shop"),
        ("files", "shop blog*", "shop"),
        ("blog_files", "shop blog*", "shop"),
        ("shop_files", "shop blog* wiki*", "shop"),
    ],
)
def test_backups_protection_placement_and_handover_agree_on_the_owner(
    volume: str, users: str, owner: str
) -> None:
    cluster = ComposeCluster()
    for user in users.split():
        mounting(cluster, user.rstrip("*"), volume, is_external=user.endswith("*"))
    state = cluster.state
    [volume_set] = (found for node_id in state.nodes for found in sets_on(state, node_id))
    for job in state.jobs.values():
        is_owner = job.name == owner
        assert bool(project_records(state, job.name)) == is_owner
        assert (job.id not in ownership.guests_of(state, volume_set)) == is_owner
        if not is_owner:
            assert {one.job for one in ownership.shared_records(state, job, volume)} == {owner}
            assert f"volume={volume}" not in plan_handover(state, job.name, job).assign
    late = submit(cluster, "late", {"web": WEB}, {"uploads": {"name": volume}})
    assert f"belongs to project {owner}" in message(late)
