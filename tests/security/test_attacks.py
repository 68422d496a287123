"""Each attack of the table does not get what it wants, and the cluster bears it. Three real agents as root,
with TLS; the same as scripts/campaigns/attack."""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

from tests.security import strangers, tasks, users  # noqa: F401 - they fill the table
from tests.security.rig import Target, make_target
from tests.security.table import ATTACKS, Attack

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.root,
    pytest.mark.skipif(os.geteuid() != 0, reason="agents that are root need root"),
]


@pytest.fixture(scope="module")
def target(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Target]:
    directory = tmp_path_factory.mktemp("target")
    for parent in (directory.parent, directory.parent.parent):
        parent.chmod(0o755)  # tasks of other accounts come through here
    made = make_target(directory)
    yield made
    made.cluster.stop()


@pytest.mark.parametrize("one", ATTACKS, ids=lambda one: one.name)
def test_it_does_not_get_what_it_wants(target: Target, one: Attack) -> None:
    target.bring_back()
    target.check_well()
    print(one.attempt(target))
    target.check_well()
