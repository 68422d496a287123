"""Tests for setting the backup repository and its secrets, through the API and the command line."""

import re
from collections.abc import AsyncIterator
from typing import cast

import pytest

from cube.cli.exits import USAGE
from cube.model import commands as c
from cube.model.errors import OutcomeUnknown, VolumeFailed
from cube.model.job import SecretRef
from cube.model.outcome import Rejected
from cube.model.security.trust import TokenRole
from cube.model.stolen_credentials import exposed
from cube.model.storage.operations import FailureCode, VolumeSettings
from cube.model.storage.repository import BACKUP_SECRETS, PASSWORD_SECRET
from cube.model.storage.stored_values import StoredKind
from cube.ports.volumes import LocalVolumes
from tests.fakes.served import Served, served
from tests.support.builders import group, job
from tests.support.command_line import cube
from tests.unit.api.passing import create_token

ADDRESS = "s3:https://s3.example.com/bucket"
SET_REPOSITORY = f"cluster settings volume_repository={ADDRESS}"
SET_PASSWORD = f"secret set {PASSWORD_SECRET}"
GENERATED = re.compile(r"\b[0-9a-f]{40}\b")


class Repository:
    """A LocalVolumes stub whose only method, check_repository(), raises `error` if it is set."""

    def __init__(self, error: Exception | None = None) -> None:
        self.error = error

    async def check_repository(self, address: str) -> str:
        assert address == ADDRESS
        if self.error is not None:
            raise self.error
        return "1d"


def check_with(api: Served, error: Exception | None) -> None:
    api.shared.volumes = cast("LocalVolumes", Repository(error))


@pytest.fixture
async def api() -> AsyncIterator[Served]:
    async with served() as found:
        check_with(found, None)
        yield found


def store(api: Served, name: str) -> c.StoreVersion:
    data, fingerprint = api.shared.seal(name, b"value")
    return c.StoreVersion(StoredKind.SECRET, name, data, 5, fingerprint)


async def test_generated_password_is_shown_once_and_unsaved_until_confirmed(api: Served) -> None:
    [password] = GENERATED.findall((await cube(api, SET_REPOSITORY)).err)
    assert api.world.state.settings.volumes == VolumeSettings(
        repository=ADDRESS, repository_id="1d", is_password_unsaved=True
    )
    async with api.client.post(
        "/v1/secrets/backup%2Fpassword/compare", json={"value": password}
    ) as response:
        assert (await response.json())["same"]
    again = await cube(api, SET_REPOSITORY)
    assert again.code == 0 and not GENERATED.search(again.err)
    assert api.world.state.settings.volumes.is_password_unsaved
    await cube(api, "cluster settings volume_password_saved=on volume_bandwidth=50M")
    assert api.world.state.settings.volumes == VolumeSettings(
        repository=ADDRESS, repository_id="1d", bandwidth_bytes_per_s=50 << 20
    )


async def test_password_set_by_the_user_counts_as_saved(api: Served) -> None:
    await cube(api, SET_PASSWORD, stdin="hunter2\n")
    done = await cube(api, SET_REPOSITORY)
    assert not GENERATED.search(done.err)
    assert api.world.state.settings.volumes == VolumeSettings(
        repository=ADDRESS, repository_id="1d"
    )


@pytest.mark.parametrize(
    ("code", "text"),
    [(FailureCode.UNREACHABLE, "cannot be reached"), (FailureCode.WRONG_PASSWORD, SET_PASSWORD)],
)
async def test_failed_check_changes_no_setting_and_leaves_no_password(
    api: Served, code: FailureCode, text: str
) -> None:
    check_with(api, VolumeFailed(code))
    before = api.world.state
    done = await cube(api, f"{SET_REPOSITORY} preemption=on")
    assert done.code != 0 and text in done.err and not GENERATED.search(done.err)
    assert (api.world.state.settings, api.world.state.stored) == (before.settings, before.stored)


async def test_generated_password_is_stored_and_printed_after_a_leader_change(api: Served) -> None:
    check_with(api, OutcomeUnknown("the leader changed"))
    done = await cube(api, SET_REPOSITORY)
    assert done.code != 0 and GENERATED.search(done.err)
    assert api.world.state.stored and api.world.state.settings.volumes.is_password_unsaved


async def test_repository_is_refused_without_a_password_or_with_a_login(api: Served) -> None:
    path = "/v1/cluster/settings"
    problem = await api.problem("PUT", path, 409, json={"volume_repository": ADDRESS})
    assert problem["hint"] == f"cube {SET_PASSWORD}"
    problem = await api.problem(
        "PUT", path, 422, json={"volume_repository": "rest:http://a:hunter2@h"}
    )
    assert "hunter2" not in str(problem)


async def test_backups_can_be_turned_off_while_the_repository_is_unreachable(api: Served) -> None:
    await cube(api, SET_REPOSITORY)
    check_with(api, VolumeFailed(FailureCode.UNREACHABLE))
    assert (await cube(api, "cluster settings volume_repository=off")).code == 0
    assert api.world.state.settings.volumes.repository == ""


async def test_replacing_or_removing_the_password_in_use_asks_first(api: Served) -> None:
    await cube(api, SET_PASSWORD, stdin="typo")
    assert (await cube(api, SET_PASSWORD, stdin="hunter2")).code == 0
    await cube(api, SET_REPOSITORY)
    before = api.world.state.stored
    for command in (SET_PASSWORD, f"secret rm {PASSWORD_SECRET}"):
        done = await cube(api, command, stdin="other")
        assert done.code == USAGE and ADDRESS in done.err
    assert (await cube(api, SET_PASSWORD, stdin="hunter2")).code == 0
    assert api.world.state.stored == before
    assert (await cube(api, f"{SET_PASSWORD} --yes", stdin="other")).code == 0
    assert api.world.state.stored != before


async def test_credentials_that_would_run_a_program_are_not_stored(api: Served) -> None:
    done = await cube(api, "secret set backup/credentials", stdin="RESTIC_PASSWORD_COMMAND=id")
    assert done.code != 0 and "line 1" in done.err
    assert not api.world.state.stored


@pytest.mark.parametrize("name", BACKUP_SECRETS)
async def test_backup_secret_is_closed_to_deployers_and_jobs(api: Served, name: str) -> None:
    world = api.world
    world.do(create_token(TokenRole.DEPLOYER, id_="0000000a"))
    assert "0000000a" in world.state.trust.tokens
    assert not isinstance(world.do(store(api, name)), Rejected)
    for command in (store(api, name), c.RemoveStored(StoredKind.SECRET, name)):
        outcome = world.do(command, actor="token:0000000a")
        assert isinstance(outcome, Rejected) and "only an operator" in outcome.message
    thief = job(groups={"g": group(env={"X": SecretRef(name)})})
    assert isinstance(world.submit(thief), Rejected)


async def test_backup_password_is_reported_as_exposed_by_a_compromised_node(api: Served) -> None:
    await cube(api, SET_REPOSITORY)
    assert exposed(api.world.state).backup_secrets == (PASSWORD_SECRET,)


async def test_only_resuming_paused_backups_counts_as_taking_over(api: Served) -> None:
    await cube(api, "cluster settings volume_backups=on")
    assert api.world.state.settings.volumes.resumed_at_ms == 0
    await cube(api, "cluster settings volume_backups=off")
    paused_at_ms = api.world.state.now_ms
    await cube(api, "cluster settings volume_backups=on")
    assert api.world.state.settings.volumes.resumed_at_ms >= paused_at_ms > 0
