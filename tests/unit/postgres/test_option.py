"""Tests for `standby = "postgres"` in job files, and for the clusters that accept it."""

from __future__ import annotations

import pytest

from cube.jobfile.read import parse_toml, parse_tree
from cube.jobfile.render import render
from cube.jobfile.toml import job_toml
from cube.model.errors import BadConfig
from cube.model.job import VolumeOptions
from cube.model.lifecycle import NodeStatus
from cube.model.outcome import Rejected
from tests.fakes.scheduler_cluster import Cluster
from tests.support.failovers import database
from tests.support.postgres import POSTGRES
from tests.unit.jobfile.test_standby_options import DATA, HOST_DIRECTORY, LOGS, other, parsed

OPTION = 'standby = "postgres"'


@pytest.mark.parametrize(
    ("line", "after_ms"),
    [
        ("", 5_000),
        ('failover_after = "5s"', 5_000),
        ('failover_after = "30s"', 30_000),
        ('failover_after = "2m"', 120_000),  # the default of other standbys
    ],
)
def test_option_needs_no_lease_and_survives_rendering(line: str, after_ms: int) -> None:
    job = parsed(f"{OPTION}\n{line}")
    expected = VolumeOptions(standby_ms=10_000, failover_after_ms=after_ms, is_postgres=True)
    assert job.volumes["data"] == expected
    assert not job.groups["db"].is_leased
    assert parse_tree(render(job)) == job
    assert parse_toml(job_toml(job).encode()) == job


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        ({"options": f'{OPTION}\nmax_loss = "1m"'}, "never loses commits"),
        ({"options": f'{OPTION}\nfailover_after = "4s"'}, "at least 5s"),
        ({"options": 'standby = "10s"\nmax_loss = "1m"\nfailover_after = "5s"'}, "at least 10s"),
        ({"options": 'standby = "postgresql"'}, "volumes.data.standby"),
        ({"mounts": f"{DATA}, {LOGS}"}, "would not copy logs"),
        ({"mounts": f"{DATA}, {HOST_DIRECTORY}"}, "/srv/db"),
        ({"db": other("web", f"mounts = [{DATA}]")}, "only one group"),
        ({"top": 'type = "batch"'}, "to be a service"),
        ({"db": 'docker.network_mode = "host"'}, "sets network_mode"),
        ({"db": 'command = ["postgres", "-c", "fsync=off"]'}, "fsync=off"),
        ({"db": 'command = ["postgres", "--synchronous-commit=local"]'}, "commit=local"),
        ({"db": 'command = ["postgres", "-c", "wal_level=minimal"]'}, "wal_level=minimal"),
        ({"db": 'command = ["postgres", "-c", "synchronous_standby_names=a"]'}, "standby_names"),
    ],
)
def test_job_that_cannot_keep_the_promise_is_refused(changes: dict[str, str], problem: str) -> None:
    with pytest.raises(BadConfig, match=problem):
        parsed(**({"options": OPTION} | changes))


def test_harmless_settings_in_the_command_are_accepted() -> None:
    parsed(OPTION, 'command = ["postgres", "-c", "fsync=on", "-c", "max_connections=0200"]')


@pytest.mark.parametrize("nodes", ["a", "ab"])
def test_option_is_refused_with_fewer_than_three_nodes(nodes: str) -> None:
    cluster = Cluster(*nodes)
    outcome = cluster.submit(database(options=POSTGRES))
    assert isinstance(outcome, Rejected)
    assert f"but the cluster has {len(nodes)}" in outcome.message
    assert not cluster.state.jobs


def test_job_with_the_option_can_be_updated_after_a_node_has_left() -> None:
    cluster = Cluster(*"abc")
    assert not isinstance(cluster.submit(database(options=POSTGRES)), Rejected)
    cluster.down("c", NodeStatus.LEFT)
    assert not isinstance(cluster.submit(database(options=POSTGRES, image="db:2")), Rejected)
