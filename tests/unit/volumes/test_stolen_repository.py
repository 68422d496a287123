"""Tests that new cluster keys are never backed up to a repository that an attacker can read."""

from collections.abc import Callable

import msgspec
import pytest

from cube.data.explain.backups import backup_warnings
from cube.model import commands as c
from cube.model.outcome import Rejected
from cube.model.security.trust import GossipKey
from cube.model.storage.operations import RecordNewRepository, VolumeSettings
from cube.model.storage.repository import PASSWORD_SECRET
from cube.volumes.core.cluster_backups import INTERVAL_MS
from tests.support.scheduler.ca_commands import BEGIN, HASH, OLD, secret
from tests.support.volumes.cluster_backups import Saver

THEFTS: dict[str, Callable[[Saver], c.Body]] = {
    "node rm": lambda saver: c.RemoveNode(saver.machine.state.node_names["b"], compromised=True),
    "rotate-ca": lambda _: msgspec.structs.replace(BEGIN, compromised=True),
}


def do(saver: Saver, command: c.Body) -> None:
    assert not isinstance(outcome := saver.machine.do(command), Rejected), outcome


def use(saver: Saver, address: str, id_: str) -> None:
    do(saver, c.ChangeSettings(volumes=VolumeSettings(repository=address, repository_id=id_)))


def set_password(saver: Saver, fingerprint: bytes) -> None:
    do(saver, secret(OLD, fingerprint, PASSWORD_SECRET))


def initialise(saver: Saver, id_: str, password: bytes) -> None:
    do(saver, RecordNewRepository(id_, secret(OLD, password, PASSWORD_SECRET).fingerprint))


def warned(saver: Saver) -> str:
    return "\n".join(map(str, backup_warnings(saver.machine.state, 0)))


@pytest.fixture
def saver() -> Saver:
    saver = Saver()
    do(saver, c.InitTrust("old ca", b"sealed", HASH, GossipKey("11111111", b"sealed")))
    set_password(saver, b"1")
    use(saver, "s3:one", "old")
    return saver


@pytest.mark.parametrize("theft", THEFTS)
async def test_cluster_is_not_saved_after_a_theft_until_repository_and_password_are_new(
    saver: Saver, theft: str
) -> None:
    do(saver, THEFTS[theft](saver))
    assert not await saver.saves_after(INTERVAL_MS)
    assert "cube secret set backup/password" in warned(saver)
    assert "cube cluster settings volume_repository=" in warned(saver)
    set_password(saver, b"2")
    initialise(saver, "new", b"2")
    use(saver, "s3:two", "new")
    assert await saver.saves_after(INTERVAL_MS)
    assert not warned(saver)


@pytest.mark.parametrize(
    ("password", "address", "id_"),
    [
        (b"2", "s3:one", "old"),  # a new password does not change restic's master key
        (b"2", "s3:copy", "old"),
        (b"1", "s3:two", "new"),
    ],
)
async def test_cluster_is_not_saved_while_the_stolen_repository_or_password_is_in_use(
    saver: Saver, password: bytes, address: str, id_: str
) -> None:
    do(saver, THEFTS["node rm"](saver))
    use(saver, "", "")
    set_password(saver, password)
    use(saver, address, id_)
    assert not await saver.saves_after(INTERVAL_MS)
    assert warned(saver)


async def test_routine_rotation_does_not_stop_the_saving(saver: Saver) -> None:
    do(saver, BEGIN)
    assert await saver.saves_after(0)


@pytest.mark.parametrize(
    "steps",
    [
        "theft init-1 use password-2",
        "theft password-2 init-1 use",  # the password changed during the initialisation
        "init-1 use off theft password-2 use",
        "theft password-2 use",  # nothing is known about a repository that someone else made
        "theft password-2 password-1 init-1 use",
        "theft password-2 init-2 use password-1 password-3",
        "theft password-2 init-2 use off theft password-3 use",
    ],
)
async def test_cluster_is_not_saved_in_a_repository_that_a_stolen_password_ever_opened(
    saver: Saver, steps: str
) -> None:
    thefts = iter(THEFTS.values())
    actions: dict[str, Callable[[bytes], None]] = {
        "theft": lambda _: do(saver, next(thefts)(saver)),
        "init": lambda password: initialise(saver, "new", password),
        "password": lambda password: set_password(saver, password),
        "use": lambda _: use(saver, "s3:two", "new"),
        "off": lambda _: use(saver, "", ""),
    }
    for step in steps.split():
        action, _, password = step.partition("-")
        actions[action](password.encode())
    assert not await saver.saves_after(INTERVAL_MS)
    assert "an attacker may be able to read" in warned(saver)
