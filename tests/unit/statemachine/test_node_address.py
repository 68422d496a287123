"""A node registers with another address: where its tasks are, and which are started again."""

from __future__ import annotations

import msgspec
import pytest

from cube.model import commands as c
from cube.model.cluster import port_key
from cube.model.job import DriverName, GroupSpec, JobType, PortSpec
from cube.model.outcome import NodeRegistered, Rejected
from tests.support.builders import Machine, facts, group, job
from tests.support.invariants import violations

OLD, NEW = facts("n1").advertise, "10.9.9.9"


def moved(spec: GroupSpec, type_: JobType = JobType.SERVICE) -> Machine:
    """n1 has moved, with a running task of the group at port 80."""
    machine = Machine("n1", "n2")
    machine.submit(job("web", {"g": spec}, type=type_))
    machine.place("web", "g", (0, "n1", (80,) if spec.ports else ()))
    (task,) = machine.state.tasks.values()
    machine.report(task.id, "running")
    machine.do(c.RegisterNode(facts("n1", advertise=NEW)))
    assert violations(machine.state) == []
    return machine


PORT = {"http": PortSpec(host=80)}


@pytest.mark.parametrize(
    ("changes", "type_", "is_restarted"),
    [
        ({"driver": DriverName.DOCKER, "ports": PORT}, JobType.SERVICE, True),
        ({"driver": DriverName.DOCKER, "ports": PORT}, JobType.BATCH, False),
        ({"driver": DriverName.DOCKER, "ports": {"http": PortSpec(host=80, address="127.0.0.1")}},
         JobType.SERVICE, False),
        ({"driver": DriverName.DOCKER}, JobType.SERVICE, False),
        ({"ports": PORT}, JobType.SERVICE, False),
    ],
)  # fmt: skip
def test_only_what_nobody_would_reach_is_started_again(
    changes: dict[str, object], type_: JobType, is_restarted: bool
) -> None:
    (task,) = moved(group(**changes), type_).state.tasks.values()
    assert task.address == NEW
    assert task.restart_after == (task.attempt if is_restarted else 0)


def test_its_ports_are_taken_there_and_free_where_it_was() -> None:
    machine = moved(group(driver=DriverName.DOCKER, ports=PORT))
    (task,) = machine.state.tasks.values()
    (port,) = task.ports
    held = {at: dict(ports) for at, ports in machine.state.ports.items()}
    assert held == {NEW: {port_key(port.host, port.protocol): task.id}}


def test_a_port_that_is_anothers_there_is_left_to_it() -> None:
    machine = moved(group(count=2, driver=DriverName.DOCKER, ports=PORT))
    machine.place("web", "g", (1, "n2", (80,)))
    machine.do(c.RegisterNode(facts("n2", advertise=NEW)))
    assert violations(machine.state) == []
    assert sorted(task.address for task in machine.state.tasks.values()) == sorted(
        [NEW, facts("n2").advertise]
    )


def test_two_nodes_swap_their_addresses() -> None:
    machine = Machine("n1", "n2")
    for name in ("n1", "n2"):
        machine.submit(job(name, {"g": group(ports=PORT)}))
        machine.place(name, "g", (0, name, (80,)))
    for name, other in (("n1", "n2"), ("n2", "n1")):
        machine.do(c.RegisterNode(facts(name, advertise=facts(other).advertise)))
        assert violations(machine.state) == []
    at = {task.job: task.address for task in machine.state.tasks.values()}
    assert at == {"n1": facts("n2").advertise, "n2": facts("n1").advertise}


def test_nobody_is_called_as_one_that_has_moved_away() -> None:
    """Both would vote as one."""
    machine = Machine("n1", "n2")
    began = facts("n1").raft_address
    machine.do(c.RegisterNode(facts("n1", raft_address="there:1", raft_name=began)))
    late = facts("late", raft_address=began)
    assert isinstance(machine.do(c.RegisterNode(late)), Rejected)
    named = msgspec.structs.replace(late, raft_name=f"{began}#late")
    assert isinstance(machine.do(c.RegisterNode(named)), NodeRegistered)
    assert isinstance(machine.do(c.RegisterNode(facts("n1"))), NodeRegistered)  # it is back
