"""Tests that every registered attack fails and leaves the cluster healthy.

The target is three real agents running as root with TLS, as in scripts/campaigns/attack.
"""

import os
from collections.abc import Iterator

import pytest

from tests.security import anonymous, tasks, users  # noqa: F401 - registers the attacks
from tests.security.rig import Target, make_target
from tests.security.table import ATTACKS, Attack

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.root,
    pytest.mark.skipif(
        os.geteuid() != 0, reason="this campaign needs root, because its agents run as root"
    ),
]


@pytest.fixture(scope="module")
def target(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Target]:
    directory = tmp_path_factory.mktemp("target")
    for parent in (directory.parent, directory.parent.parent):
        parent.chmod(0o755)  # tasks that run as other users must be able to traverse this directory
    made = make_target(directory)
    yield made
    made.cluster.stop()


@pytest.mark.parametrize("one", ATTACKS, ids=lambda one: one.name)
def test_each_simulated_attack_fails_and_leaves_the_cluster_healthy(
    target: Target, one: Attack
) -> None:
    target.bring_back()
    target.check_healthy()
    print(one.attempt(target))
    target.check_healthy()
