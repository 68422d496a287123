"""Tests that a node copies a volume only if the volume's job is allowed to mount it."""

import msgspec
import pytest

from cube.model.security.apps import App
from cube.model.storage.operations import FailureCode
from cube.volumes.core.owners import access_failure
from tests.support.volume_operations import complete
from tests.support.volumes.backup_status import A, running, spec

OWNED = ("job=web", "volume=data")
CLAIMED, ASSIGNED, RELEASED = App(OWNED, claimed=("volume=data",)), App(OWNED), App(("job=web",))


@pytest.mark.parametrize("is_restored", [False, True])
@pytest.mark.parametrize(
    ("shop", "is_own", "app_label", "allows_foreign", "expected"),
    [
        (App(), True, "", False, None),
        (App(), False, "", False, FailureCode.FOREIGN),
        (App(), False, "", True, None),
        (CLAIMED, True, "shop", False, None),
        (CLAIMED, True, "", False, FailureCode.NOT_ASSIGNED),
        (CLAIMED, True, "blog", False, FailureCode.NOT_ASSIGNED),
        (CLAIMED, False, "shop", True, FailureCode.NOT_ASSIGNED),
        (ASSIGNED, True, "blog", False, None),
        (ASSIGNED, False, "", False, FailureCode.FOREIGN),
        (ASSIGNED, False, "", True, None),
        (RELEASED, True, "", False, FailureCode.NOT_ASSIGNED),
        (RELEASED, True, "shop", False, None),
    ],
)
def test_volume_is_read_only_if_its_job_could_mount_it(
    shop: App,
    is_own: bool,
    app_label: str,
    allows_foreign: bool,
    expected: FailureCode | None,
    is_restored: bool,
) -> None:
    cluster = running(spec("data"))
    if is_restored:
        complete(cluster, "restore", "a", "a")
    state = msgspec.structs.replace(cluster.state, apps={"shop": shop})
    failure = access_failure(
        state,
        A,
        "data.cube-first1" if is_restored else "data",
        cluster_label=state.cluster_id if is_own else "another",
        app_label=app_label,
        allows_foreign=allows_foreign,
    )
    assert (failure and failure.code) == expected
