from collections.abc import Iterator

import pytest

from tests.faults.networks import why_no_hosts
from tests.network.lab import Lab
from tests.support.programs import why_missing


def skip_reason() -> str:
    """Return the reason why this machine cannot run the network tests, or "" if it can."""
    if reason := why_missing("wg", "iptables", "conntrack"):
        return reason
    return why_no_hosts()


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    """Yield a simulated network with three hosts, one node per host and four tasks.

    The tasks named `1t2`, `1t3` and `2t2` are in the network `shop`, and task `1t4` is in the
    network `blog`. Each module gets its own network, because some tests flush a host's firewall or
    lose its default route, and the order of the modules differs from run to run.
    """
    if reason := skip_reason():
        pytest.skip(reason)
    made = Lab(tmp_path_factory.mktemp("nodes"), {1: 1, 2: 2, 3: 3})
    try:
        made.apply()
        for node, last, network in ((1, 2, "shop"), (1, 3, "shop"), (2, 2, "shop"), (1, 4, "blog")):
            made.task(node, last, network)
        made.apply()
        yield made
    finally:
        made.close()
