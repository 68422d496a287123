"""Tests for connectivity and isolation of tasks on three hosts, using the real adapter."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from cube.model.network.addressing import gateway, service_address, task_address
from cube.network.core.host_interface import Network
from cube.network.core.values import Endpoint
from tests.fakes.network import FakeNetwork
from tests.network.lab import PORT, RANGE, Lab

pytestmark = pytest.mark.root

WEB, DB1, DB2, BLOG = (task_address(RANGE, *one) for one in ((1, 2), (1, 3), (2, 2), (1, 4)))
TASKS = {"1t2": WEB, "1t3": DB1, "2t2": DB2, "1t4": BLOG}
GATE = gateway(RANGE, 1)
WEB_SERVICE, DB_SERVICE, EMPTY_SERVICE = (service_address(RANGE, n) for n in (1, 2, 3))


@pytest.fixture(autouse=True, scope="module")
def services(lab: Lab) -> None:
    """Define three services.

    The `db` service has tasks on two hosts, and the third service has no tasks.
    """
    lab.cluster.services = {1: (Endpoint(WEB),), 2: (Endpoint(DB1), Endpoint(DB2)), 3: ()}
    lab.apply()


def test_service_balances_connections_across_hosts_and_preserves_the_client_address(
    lab: Lab,
) -> None:
    replies = lab.ask("1t2", DB_SERVICE, times=24)
    assert set(replies) == {f"1t3 saw {WEB}", f"2t2 saw {WEB}"}


def test_task_reaches_itself_through_its_own_service(lab: Lab) -> None:
    assert set(lab.ask("1t2", WEB_SERVICE)) == {f"1t2 saw {GATE}"}


def test_host_process_reaches_services_on_other_hosts(lab: Lab) -> None:
    gate = gateway(RANGE, 3)
    assert set(lab.ask(3, DB_SERVICE, times=24)) == {f"1t3 saw {gate}", f"2t2 saw {gate}"}


def test_tasks_without_a_shared_network_cannot_connect_regardless_of_host(lab: Lab) -> None:
    replies = lab.ask("1t4", DB1) + lab.ask("1t4", DB2) + lab.ask("1t4", DB_SERVICE, times=4)
    assert set(replies) == {"ConnectionRefusedError"}


def test_first_connection_of_new_task_succeeds_even_if_target_host_is_updated_late(
    lab: Lab,
) -> None:
    """The target host may learn about the new task a few milliseconds late.

    That host must not refuse the task's first connection in the meantime.
    """
    lab.task(1, 5, "shop")
    lab.apply(1)
    with ThreadPoolExecutor(1) as executor:
        replies = executor.submit(lab.ask, "1t5", DB2)
        lab.apply(2)
        assert set(replies.result()) == {f"2t2 saw {task_address(RANGE, 1, 5)}"}


def test_service_without_tasks_refuses_connections_immediately(lab: Lab) -> None:
    replies = lab.ask("1t4", EMPTY_SERVICE) + lab.ask(1, EMPTY_SERVICE)
    assert set(replies) == {"ConnectionRefusedError"}


def test_dns_queries_fall_back_to_other_hosts_when_local_resolver_is_down(lab: Lab) -> None:
    """The remote resolver must see the client's address, because the answer depends on which task
    is asking.
    """
    with (
        lab.resolving(2, "resolver 2", gateway(RANGE, 2)),
        lab.resolving(3, "resolver 3", gateway(RANGE, 3)),
    ):
        with lab.resolving(1, "resolver 1", GATE):
            assert lab.ask_udp("1t2", GATE, 53) == f"resolver 1 saw {WEB}"
        replies = {lab.ask_udp("1t2", GATE, 53) for _ in range(12)}
        assert replies <= {f"resolver 2 saw {WEB}", f"resolver 3 saw {WEB}"}
        replies = set(lab.ask("1t2", GATE, 53, times=30))
        assert replies == {f"resolver 2 saw {WEB}", f"resolver 3 saw {WEB}"}


def test_one_running_resolver_serves_tasks_on_all_hosts(lab: Lab) -> None:
    """A query must never be forwarded to a node whose agent is also down, because the query would
    be lost.
    """
    with lab.resolving(3, "resolver 3", gateway(RANGE, 3)):
        for task, node, address in (("1t2", 1, WEB), ("2t2", 2, DB2)):
            replies = {lab.ask_udp(task, gateway(RANGE, node), 53) for _ in range(12)}
            assert replies == {f"resolver 3 saw {address}"}


async def test_fake_network_routes_to_the_same_tasks_as_the_real_network(lab: Lab) -> None:
    fake: Network = (fake_network := FakeNetwork())
    await fake.apply(lab.cluster.plan(1))
    for space, source in (("1t2", WEB), ("1t4", BLOG)):
        for address in (WEB_SERVICE, DB_SERVICE, EMPTY_SERVICE, WEB, DB1, DB2):
            replies = lab.ask(space, address, times=30 if address == DB_SERVICE else 1)
            names = {one.split()[0] for one in replies} - {"ConnectionRefusedError"}
            addresses = {TASKS[name] for name in names}
            assert addresses == fake_network.where(source, address, PORT), (space, address)
