"""Tests for finding the volumes that are frozen, copied and moved together."""

import pytest

from cube.data.volumes.sets import jobs_of_set, set_of, sets_on, tasks_of_set
from cube.model import commands as c
from cube.model.job import DockerOptions, MountSpec, MountType
from tests.support.builders import Machine, group, job
from tests.support.volume_operations import node_id, volumes


def names_on(machine: Machine, node: str) -> list[tuple[str, ...]]:
    return [found.names for found in sets_on(machine.state, node_id(machine, node))]


@pytest.mark.usefixtures("unowned_volumes")
def test_volumes_form_one_set_when_slots_of_any_job_link_them() -> None:
    machine = Machine("a", "b")
    groups = {"g": group(mounts=volumes("u", "v")), "h": group(mounts=volumes("x"))}
    machine.running(job("one", groups), "a")
    machine.running(job("two", {"g": group(mounts=volumes("v", "w"))}), "a")
    machine.running(job("far", {"g": group(mounts=volumes("w", "x"))}), "b")
    assert names_on(machine, "a") == [("u", "v", "w"), ("x",)]
    assert names_on(machine, "b") == [("w", "x")]
    found = set_of(machine.state, node_id(machine, "a"), "w")
    assert found is not None
    assert [one.name for one in jobs_of_set(machine.state, found)] == ["one", "two"]
    assert sorted(one.name for one in tasks_of_set(machine.state, found)) == ["one.g.0", "two.g.0"]
    assert set_of(machine.state, node_id(machine, "b"), "u") is None


def test_set_includes_the_slots_that_share_a_network_even_without_volumes() -> None:
    machine = Machine("a")
    follows = DockerOptions(network_mode="group:vpn")
    groups = {
        "vpn": group(),
        "g": group(mounts=volumes("u"), docker=follows),
        "h": group(mounts=volumes("v"), docker=follows),
        "other": group(),
    }
    assert groups["g"].partner == "vpn"
    machine.running(job("web", groups))
    [found] = sets_on(machine.state, node_id(machine, "a"))
    assert found.names == ("u", "v")
    assert sorted(task.group for task in tasks_of_set(machine.state, found)) == ["g", "h", "vpn"]


def test_host_directory_belongs_to_the_set_but_is_no_named_volume() -> None:
    machine = Machine("a")
    directory = MountSpec(MountType.BIND, "/srv", "/srv", create=True)
    machine.running(job("web", {"g": group(mounts=(directory, *volumes("u")))}))
    [found] = sets_on(machine.state, node_id(machine, "a"))
    assert (found.names, found.named_volumes) == (("/srv", "u"), ("u",))


def test_set_outlives_its_job() -> None:
    machine = Machine("a")
    [task] = machine.running(job("web", {"g": group(mounts=volumes("u", "v", shared=True))}))
    machine.do(c.DeleteJob("web"))
    machine.report(task, "completed", released=True)
    [found] = sets_on(machine.state, node_id(machine, "a"))
    assert (found.names, len(found.records)) == (("u", "v"), 4)
    assert (jobs_of_set(machine.state, found), tasks_of_set(machine.state, found)) == ([], [])
