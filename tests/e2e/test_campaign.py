"""A smoke test for scripts/campaigns/random-faults. Long campaigns are run manually."""

import pytest

from tests.e2e.campaign import NODES, Campaign
from tests.e2e.harness import TestCluster

pytestmark = pytest.mark.e2e


@pytest.mark.variation
def test_cluster_converges_to_desired_state_after_random_faults(cluster: TestCluster) -> None:
    cluster.form(NODES)
    campaign = Campaign(cluster, seed=1)
    try:
        campaign.run(rounds=5)
    finally:
        print("\n".join(campaign.story))
