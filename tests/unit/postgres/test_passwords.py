"""Tests for which password a server gets, who may log in meanwhile, and what waits for that."""

import pytest
from msgspec.structs import replace

from cube.api.server_findings import server_findings
from cube.data.deploys.database_accounts import rotated_logins
from cube.manager.host_loss import HostLoss
from cube.model import commands as c
from cube.model.deployment import DeploymentStatus
from cube.model.levels import LEVEL_0_7
from cube.model.servers import PasswordStatus, RecordServer
from cube.postgres.core.passwords import Wanted, wanted_accounts
from tests.support.compose_cluster import VOTERS, ComposeCluster, Tree, service
from tests.support.volumes.database_servers import (
    client,
    replace_server,
    services,
    with_data,
    with_password,
)


def wanted(cluster: ComposeCluster) -> Wanted:
    [account] = wanted_accounts(cluster.state, cluster.tasks_of("db")[0], lambda *_: "")
    return account


def guests(cluster: ComposeCluster) -> set[str]:
    return {cluster.state.tasks[one.task_id].group for one in wanted(cluster).clients}


def test_password_that_no_deploy_has_changed_is_left_alone() -> None:
    cluster = with_data(services("first"))
    changed = services("first")
    changed["db"]["environment"]["TZ"] = "UTC"
    assert not rotated_logins(cluster.state, replace_server(cluster, changed))


def test_plan_of_a_rotation_expects_the_password_to_be_set() -> None:
    cluster = with_data(services("first"))
    simulation = HostLoss(cluster.state, cluster.now_ms, VOTERS)
    simulation.do(cluster.command(services("second")))
    simulation.run([cluster.shop.id], to_completion=True)
    tasks = simulation.state.tasks_of_job(cluster.shop.id)
    assert {task.group: task.version for task in tasks if task.live} == {"db": 2, "web": 2}


def test_password_is_left_alone_below_its_feature_level() -> None:
    cluster = with_data(services("first"))
    cluster.state = replace(cluster.state, level=LEVEL_0_7)
    server = replace_server(cluster, services("second"))
    assert not rotated_logins(cluster.state, server)


def test_old_clients_are_admitted_until_they_have_ended() -> None:
    cluster = with_data(services("first"))
    server = replace_server(cluster, services("second"))
    assert (wanted(cluster).password, guests(cluster)) == ("second", {"web"})
    assert wanted(cluster).logins == (("keeper", "second"), ("keeper", "first"))
    cluster.do(RecordServer(server.id, PasswordStatus.SET))
    cluster.roll()
    assert (wanted(cluster).password, guests(cluster)) == ("second", set())


def test_only_tasks_that_were_given_the_password_are_admitted() -> None:
    def with_others(password: str, encoded: str) -> Tree:
        return services(
            password,
            web=client(encoded),
            unrelated=service("a", environment={"HINT": "p@ss"}, depends_on=["db"]),
            changed=service("b", environment={"N": str(len(password))}, depends_on=["db"]),
        )

    cluster = with_data(with_others("p@ss", "p%40ss"))
    replace_server(cluster, with_others("second", "second"))
    assert guests(cluster) == {"web"}


def test_address_that_others_can_connect_from_is_not_admitted() -> None:
    def with_others(password: str) -> Tree:
        return services(
            password,
            relay=client(password, ports=["5432:5432"]),
            tunnel=client(password, ports=["15432:7000"]),
            direct=client(password, ports=["8081:8000"]),
            shared=client(password),
            sidecar=service("vpn", network_mode="service:shared"),
        )

    cluster = with_data(with_others("first"))
    replace_server(cluster, with_others("second"))
    tasks = {id_: replace(task, number=9) for id_, task in cluster.state.tasks.items()}
    nodes = {id_: replace(node, number=1) for id_, node in cluster.state.nodes.items()}
    network = replace(cluster.state.settings.network, range="10.212.0.0/14")
    state = replace(cluster.state, settings=replace(cluster.state.settings, network=network))
    cluster.state = replace(state, tasks=state.tasks.update(tasks), nodes=state.nodes.update(nodes))
    assert {tasks[one.task_id].group for one in wanted(cluster).clients if one.host} == {
        "web",
        "direct",
    }


def test_server_keeps_the_password_that_all_its_clients_still_have() -> None:
    cluster = with_data(services("first"))
    replace_server(cluster, services("second", web=client("first")))
    assert (wanted(cluster).password, wanted(cluster).is_in_use) == ("first", True)


def test_password_in_the_url_of_another_user_does_not_count_as_in_use() -> None:
    web = service("web", environment={"URL": "postgres://app:xyz@db", "ENGINE": "postgres"})
    cluster = with_data(services("postgres", web=web))
    replace_server(cluster, services("second", web=web))
    assert wanted(cluster).password == "second"


@pytest.mark.parametrize("status", [PasswordStatus.SET, PasswordStatus.NO_ANSWER])
def test_dependents_wait_until_the_node_has_tried_to_set_the_password(
    status: PasswordStatus,
) -> None:
    cluster = with_data(services("first"))
    server = replace_server(cluster, services("second"))
    assert (server.version, cluster.tasks_of("web")[0].version) == (2, 1)
    cluster.do(RecordServer(server.id, status))
    cluster.roll()
    assert cluster.tasks_of("web")[0].version == 2


@pytest.mark.parametrize("status", [PasswordStatus.NO_LOGIN, PasswordStatus.REFUSED])
def test_deploy_is_rolled_back_with_its_old_clients_if_the_password_is_refused(
    status: PasswordStatus,
) -> None:
    cluster = with_data(services("first"))
    [web] = cluster.tasks_of("web")
    cluster.do(RecordServer(replace_server(cluster, services("second")).id, status))
    cluster.roll(30_000)
    failed = cluster.shop.deployments[1]
    assert failed.status in (DeploymentStatus.FAILED, DeploymentStatus.ROLLED_BACK)
    assert "the password of shop.db.0 could not be set" in failed.message
    assert (wanted(cluster).password, cluster.tasks_of("web")[0].id) == ("first", web.id)


def test_later_deploy_succeeds_although_the_password_cannot_be_checked() -> None:
    cluster = with_password(PasswordStatus.SET)
    changed = services("second", web=client("second", command="new"))
    changed["db"]["environment"]["TZ"] = "UTC"
    cluster.do(RecordServer(replace_server(cluster, changed).id, PasswordStatus.NO_LOGIN))
    cluster.roll()
    assert (cluster.shop.version, cluster.deployment("shop").status) == (3, "successful")


def test_password_is_still_set_after_the_project_was_removed() -> None:
    cluster = with_password(PasswordStatus.SET)
    cluster.do(c.DeleteJob("shop"))
    cluster.roll()
    replace_server(cluster, services("second"))
    assert wanted(cluster).password == "second"


@pytest.mark.promise("P4")
@pytest.mark.parametrize("status", sorted(set(PasswordStatus) - {PasswordStatus.SET}))
def test_finding_names_neither_user_nor_password(status: PasswordStatus) -> None:
    [finding] = server_findings(with_password(status).state)
    assert not any(value in repr(finding) for value in ("keeper", "first", "second"))
