"""Tests that one line protects real products. scripts/campaigns/products is the long version."""

from pathlib import Path

import pytest

from tests.application.products.scenario import new_scenario
from tests.support.programs import PREFIXES

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.root,
    pytest.mark.docker,
    pytest.mark.needs("apt-get", "docker", "restic", "git", "ssh"),
    pytest.mark.timeout(1800),
    pytest.mark.skipif(
        not (PREFIXES / "gitea").exists(), reason="needs scripts/tools/conda-programs"
    ),
]


@pytest.mark.variation
def test_rows_and_files_agree_after_a_power_cut_and_after_a_restore(tmp_path: Path) -> None:
    with new_scenario(["gitea", "mediawiki"], tmp_path) as scenario:
        scenario.deploy(max_loss="3m")  # on a busy machine, freezes are too long for less
        scenario.cut_power(1)
        scenario.salvage()
        scenario.back_up_and_restore()
    assert not scenario.failures
