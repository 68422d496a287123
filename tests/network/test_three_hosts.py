"""Tasks of three hosts find and reach each other; strangers do not. The real adapter, a strict host."""

from __future__ import annotations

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
    """`db` has a task on each of two hosts; the third service has none."""
    lab.cluster.services = {1: (Endpoint(WEB),), 2: (Endpoint(DB1), Endpoint(DB2)), 3: ()}
    lab.apply()


def test_a_service_leads_to_tasks_here_and_elsewhere_who_see_the_asker(lab: Lab) -> None:
    said = lab.ask("1t2", DB_SERVICE, times=24)
    assert set(said) == {f"1t3 saw {WEB}", f"2t2 saw {WEB}"}


def test_a_task_reaches_itself_by_its_service(lab: Lab) -> None:
    assert set(lab.ask("1t2", WEB_SERVICE)) == {f"1t2 saw {GATE}"}


def test_a_process_of_a_host_reaches_services(lab: Lab) -> None:
    gate = gateway(RANGE, 3)
    assert set(lab.ask(3, DB_SERVICE, times=24)) == {f"1t3 saw {gate}", f"2t2 saw {gate}"}


def test_tasks_without_a_common_network_are_refused_here_and_elsewhere(lab: Lab) -> None:
    said = lab.ask("1t4", DB1) + lab.ask("1t4", DB2) + lab.ask("1t4", DB_SERVICE, times=4)
    assert set(said) == {"ConnectionRefusedError"}


def test_a_task_that_is_news_to_another_host_is_heard_as_soon_as_it_is_known(lab: Lab) -> None:
    """Its first connection is not refused: the other host may hear of it some ms later."""
    lab.task(1, 5, "shop")
    lab.apply(1)
    with ThreadPoolExecutor(1) as beside:
        said = beside.submit(lab.ask, "1t5", DB2)
        lab.apply(2)
        assert set(said.result()) == {f"2t2 saw {task_address(RANGE, 1, 5)}"}


def test_a_service_without_tasks_refuses_at_once(lab: Lab) -> None:
    said = lab.ask("1t4", EMPTY_SERVICE) + lab.ask(1, EMPTY_SERVICE)
    assert set(said) == {"ConnectionRefusedError"}


def test_names_are_asked_here_and_while_nobody_listens_elsewhere(lab: Lab) -> None:
    """The other resolver sees who asks, since what a name means depends on it."""
    with (
        lab.listening(2, "resolver 2", gateway(RANGE, 2), 53),
        lab.listening(3, "resolver 3", gateway(RANGE, 3), 53),
    ):
        with lab.listening(1, "resolver 1", GATE, 53):
            assert lab.ask_udp("1t2", GATE, 53) == f"resolver 1 saw {WEB}"
        said = {lab.ask_udp("1t2", GATE, 53) for _ in range(12)}
        assert said <= {f"resolver 2 saw {WEB}", f"resolver 3 saw {WEB}"}
        said = set(lab.ask("1t2", GATE, 53, times=12))
        assert said == {f"resolver 2 saw {WEB}", f"resolver 3 saw {WEB}"}


def test_one_resolver_is_enough_for_tasks_of_all_hosts(lab: Lab) -> None:
    """No question is lost to a node whose agent is away as well."""
    with lab.listening(3, "resolver 3", gateway(RANGE, 3), 53):
        for task, node, address in (("1t2", 1, WEB), ("2t2", 2, DB2)):
            said = {lab.ask_udp(task, gateway(RANGE, node), 53) for _ in range(12)}
            assert said == {f"resolver 3 saw {address}"}


async def test_the_fake_network_leads_to_the_same_tasks(lab: Lab) -> None:
    fake: Network = (made := FakeNetwork())
    await fake.apply(lab.cluster.plan(1))
    for space, source in (("1t2", WEB), ("1t4", BLOG)):
        for address in (WEB_SERVICE, DB_SERVICE, EMPTY_SERVICE, WEB, DB1, DB2):
            said = lab.ask(space, address, times=12 if address == DB_SERVICE else 1)
            names = {one.split()[0] for one in said} - {"ConnectionRefusedError"}
            there = {TASKS[name] for name in names}
            assert there == made.where(source, address, PORT), (space, address)
