"""The suites that scripts/test runs, and the tests that are quarantined."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

TESTS = Path(__file__).parents[1]


@dataclass(frozen=True)
class Suite:
    """A selection of tests and the options to run them with.

    By default, there is one pytest process per core. `extra_workers` adds more processes, which
    helps when the tests spend most of their time waiting.
    """

    summary: str
    paths: tuple[str, ...]
    extra_workers: int = 0
    options: tuple[str, ...] = ()
    environment: Mapping[str, str] = field(default_factory=dict)


# Files run in the order given. Slow files come first so that the workers finish at about the same
# time.
QUICK = Suite(
    "the quick suite (about 3 minutes on two cores)",
    (
        "tests/e2e/test_walkthroughs.py::test_cli_can_inspect_and_scale_the_example_job_through_any_node",
        "tests/e2e/test_walkthroughs.py::test_killing_the_leader_leaves_tasks_on_other_nodes_running",
        "tests/e2e/test_service.py",
        "tests/contract/docker/test_docker_compose_options.py",
        "tests/contract/process/test_process_driver_contract.py",
        "tests/contract/process/test_process_supervisor_start.py",
        "tests/contract/test_fake_driver_contract.py",
        "tests/contract/test_http_peers.py",
        "tests/property",
        "tests/tidy",
        "tests/releases",
        "tests/unit",
    ),
    extra_workers=1,
    environment={"CUBE_TEST_EXAMPLES": "0.2"},
)

_SLOW_FIRST = (
    "application",
    "faults",
    "e2e",
    "security",
    "raft",
    "network",
    "dashboard",
    "simulation",
    "contract",
)
_OTHERS = sorted({path.relative_to(TESTS).parts[0] for path in TESTS.rglob("test_*.py")})
ALL = Suite(
    "every test that this machine can run (about 20 minutes on two cores)",
    tuple(f"tests/{name}" for name in dict.fromkeys([*_SLOW_FIRST, *_OTHERS])),
    extra_workers=2,
    environment={"CUBE_TEST_EXAMPLES": "0.2"},
)

CAMPAIGNS = {
    "planted-bugs": Suite(
        "a search for each bug planted in the cluster simulator and in the Raft simulation",
        ("tests/simulation", "tests/raft/test_raft_simulation.py"),
        options=("-m", "campaign", "--dist=load"),
    ),
    "properties": Suite(
        "the property tests with new seeds and 25 times as many examples",
        ("tests/property", "tests/unit", "tests/faults/test_lincheck.py"),
        options=("--timeout=3600",),
        environment={"CUBE_TEST_EXAMPLES": "5", "CUBE_TEST_SEEDS": "random"},
    ),
}

# Maps the pytest node id of each flaky test to the reason why it is quarantined. These tests still
# run and are reported, but their failures do not fail the run.
QUARANTINED: dict[str, str] = {
    "tests/faults/test_network_between_tasks.py::"
    "test_traffic_avoids_a_dead_host_and_that_host_can_rejoin_as_a_new_node": (
        "gossip can suspect a restarted node again after it is ready, and the new task then goes elsewhere"
    ),
}
QUARANTINED_MAX = 5
